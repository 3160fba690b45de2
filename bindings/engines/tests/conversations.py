"""Conversations with a real engine, and where a pool of eight owners has put their KV blocks."""

import collections
import contextlib
import json
import random
import re
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from instances import PATIENCE, until
from loopback import free_port

OWNERS = 8
ADMIN_KEY = "for-the-tests"
_direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(url, body=None):
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {ADMIN_KEY}"}
    request = urllib.request.Request(url, data, headers)
    with _direct.open(request, timeout=PATIENCE) as answer:
        return answer.read().decode()


def tokens(seed, count):
    return random.Random(seed).choices(range(3, 259), k=count)


class Pool(contextlib.ExitStack):
    """A master, with its owners in this process. It begins with one owner."""

    def __init__(self):
        super().__init__()
        self.address, self._web = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"

    def start(self, folder):
        flags = f"--listen={self.address}", f"--http={self._web}", f"--dir={folder}/master"
        command = [sys.executable, "-m", "_serry_command", "master", *flags, "--lease-time=100ms"]
        self.callback(self.enter_context(subprocess.Popen(command)).kill)
        self.client = self._join(0)
        self._owners = [self._join(64 << 20)]
        return self

    def _join(self, memory):
        from mooncake.store import MooncakeDistributedStore

        store = MooncakeDistributedStore()
        assert store.setup("127.0.0.1", "P2PHANDSHAKE", memory, 16 << 20, "tcp", "", self.address) == 0
        self.callback(store.close)
        return store

    def renew(self, memory):
        """Replaces the owners by empty ones, which have so many bytes together."""
        for owner in self._owners:
            owner.close()
        self._owners = [self._join(memory // OWNERS) for _ in range(OWNERS)]

    def keys(self):
        """Returns the stored keys of each block, by its hash."""
        found = collections.defaultdict(list)
        for key in fetch(f"http://{self._web}/get_all_keys").splitlines():
            if block := re.search("[0-9a-f]{64}", key):
                found[block[0]].append(key)
        return found

    def await_blocks(self, blocks, keys_each):
        """Returns the keys of some blocks. Engines save them in the background."""

        def stored():
            keys = self.keys()
            return all(len(keys[block]) >= keys_each for block in blocks) and [keys[b] for b in blocks]

        return until(stored, lambda: "some blocks have not been saved", 300)

    def owners(self, blocks, keys_each):
        """Returns the set of owners of each block."""

        def owner(key):
            (replica,) = self.client.get_replica_desc(key)
            return replica.get_memory_descriptor().buffer_descriptor.transport_endpoint

        return [set(map(owner, keys)) for keys in self.await_blocks(blocks, keys_each)]

    def block_bytes(self, block, keys_each):
        (keys,) = self.await_blocks([block], keys_each)
        return sum(map(self.client.get_size, keys))


def converse(generate, block, chats=24, turns=10):
    """Returns the tokens of conversations, of which eight have a request running at any time.

    A turn adds two blocks to the prompt, and generate(prompt, count) answers with two more.
    """
    histories = [[] for _ in range(chats)]

    def turn(chat):
        history = histories[chat]
        history += tokens(f"{chat} {len(history)}", 2 * block)
        history += generate(history, 2 * block)

    with ThreadPoolExecutor(8) as clients:
        for n in range(turns):
            list(clients.map(turn, random.Random(n).sample(range(chats), chats)))
    return [history[:-1] for history in histories]  # the last token has no KV yet


def usable_after_a_loss(chats):
    """Takes Pool.owners of each conversation. Returns the mean over the losses of all owners."""
    lost = 0
    for blocks in chats:
        for owner in set().union(*blocks):
            lost += len(blocks) - next(i for i, owners in enumerate(blocks) if owner in owners)
    usable = 1 - lost / OWNERS / sum(map(len, chats))
    spread = sum(len(set().union(*blocks)) for blocks in chats) / len(chats)
    print(f"\na conversation has {spread:.2f} owners; the loss of one leaves {usable:.1%} usable")
    return usable
