"""Real SGLang servers with HiCache on serry's store: whose blocks they load, and where those are put."""

import collections
import contextlib
import hashlib
import json
import os
import shutil
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest
from conversations import ADMIN_KEY, Pool, converse, fetch, tokens, usable_after_a_loss
from installs import copy_model, missing
from instances import SGLang, until
from safetensors.numpy import load_file, save_file
from sglang_servers import EXAMPLE, environment

pytestmark = pytest.mark.long

PAGE = 16
KEYS = 2  # of a page: K and V
FLAGS = f"""--enable-hierarchical-cache --hicache-storage-backend mooncake --hicache-io-backend direct
--hicache-ratio 2 --hicache-mem-layout page_first_direct --hicache-storage-prefetch-policy wait_complete
--skip-server-warmup --max-total-tokens 16384 --admin-api-key {ADMIN_KEY}""".split()


def hashes(ids):
    """Returns SGLang's hash of each whole page."""
    found, digest = [], b""
    for end in range(PAGE, len(ids) + 1, PAGE):
        digest = hashlib.sha256(digest + struct.pack(f"{PAGE}I", *ids[end - PAGE : end])).digest()
        found.append(digest.hex())
    return found


def generate(server, prompt, count=8):
    """Returns the new tokens, and how many of the prompt's were not computed."""
    sampling = {"temperature": 0, "max_new_tokens": count, "ignore_eos": True}
    answer = json.loads(fetch(f"{server.url}/generate", {"input_ids": prompt, "sampling_params": sampling}))
    return answer["output_ids"], answer["meta_info"]["cached_tokens"]


def flush(server):
    """SGLang refuses until its saves have ended."""

    def flushed():
        with contextlib.suppress(OSError):
            return fetch(f"{server.url}/flush_cache", {})

    until(flushed, server.tail, 300)


def from_the_store(server, prompt):
    flush(server)
    answer = generate(server, prompt)
    flush(server)
    return answer


class Fleet(Pool):
    def start(self, folder):
        self.prepare(folder)
        return super().start(folder)

    def prepare(self, folder):
        if not os.path.exists("/usr/include/openssl/sha.h"):  # for SGLang's extension that hashes pages
            missing("OpenSSL's headers are missing: install libssl-dev")
        self.folder = folder
        self.model = copy_model("sglang", folder, EXAMPLE / "make_model.py") / "llama"

    def serve(self, name, model=None, *flags):
        env = environment() | {"MOONCAKE_MASTER": self.address, "MOONCAKE_GLOBAL_SEGMENT_SIZE": "0"}
        env |= {"MOONCAKE_LOCAL_HOSTNAME": "127.0.0.1", "MOONCAKE_PROTOCOL": "tcp"}
        env |= {"SGLANG_NCCL_SO_PATH": "absent"}  # two ranks would use it on CPUs too
        return SGLang(model or self.model, [*FLAGS, *flags], self.folder / f"{name}.log", env)

    def tuned(self, name, factor):
        """Returns a copy of the model with a multiple of its weights."""
        file = shutil.copytree(self.model, self.folder / name) / "model.safetensors"
        save_file({n: factor * tensor for n, tensor in load_file(file).items()}, file, {"format": "pt"})
        return file.parent


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with Fleet() as fleet:
        yield fleet.start(tmp_path_factory.mktemp("fleet"))


@pytest.fixture(scope="module")
def server(fleet):
    with fleet.serve("first") as server:
        generate(server.wait(), probe := tokens("probe", 2 * PAGE), 1)
        server.page_bytes = fleet.block_bytes(hashes(probe)[0], KEYS)
        yield server


def test_a_lost_owner_leaves_most_conversations_whole(fleet, server):
    flush(server)
    fleet.renew(2 * 24 * 40 * server.page_bytes)  # they fill half of it
    chats = converse(lambda prompt, count: generate(server, prompt, count)[0], PAGE)
    assert usable_after_a_loss([fleet.owners(hashes(chat), KEYS) for chat in chats]) >= 0.8


def test_a_live_conversation_keeps_its_head(fleet, server):
    flush(server)
    fleet.renew(1000 * server.page_bytes)
    chat = tokens("live", 20 * PAGE + 1)
    for turn in range(12):
        for other in range(5):  # these fill the pool one and a half times
            generate(server, tokens(f"other {turn} {other}", 25 * PAGE + 1), 1)
        chat += tokens(f"live {turn}", 2 * PAGE)
        generate(server, chat, 1)
        fleet.await_blocks(hashes(chat)[-1:], KEYS)
    assert hashes(tokens("other 0 0", 25 * PAGE + 1))[0] not in fleet.keys(), "the pool has evicted nothing"
    loaded = from_the_store(server, chat)[1]
    print(f"\n{loaded} of {len(chat) - 1} tokens were loaded")
    assert loaded == len(chat) - 1


def test_eight_instances_with_one_system_prompt_use_all_owners(fleet, server):
    flush(server)
    fleet.renew(1 << 30)  # so large that no owner gets too far ahead of its share
    prompts = [tokens("system", 16 * PAGE) + tokens(chat, 8 * PAGE + 1) for chat in range(240)]
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(8) as clients:
        servers = [server, *(stack.enter_context(fleet.serve(f"other-{n}")) for n in range(7))]
        for one in servers:
            one.wait()
        list(clients.map(lambda n: [generate(servers[n], prompt, 1) for prompt in prompts[n::8]], range(8)))
        blocks = fleet.owners(list({block for prompt in prompts for block in hashes(prompt)}), KEYS)
    shares = sorted(collections.Counter(owner for owners in blocks for owner in owners).values())
    print(f"\nthe owners hold {shares} blocks; the largest share is {shares[-1] / sum(shares):.1%}")
    assert shares[-1] <= 0.3 * sum(shares)


def update(server, model, **more):
    body = {"model_path": str(model)} | more
    assert json.loads(fetch(f"{server.url}/update_weights_from_disk", body))["success"]


def test_only_the_same_weights_share_blocks(fleet):
    fleet.renew(128 << 20)
    prompt, tuned, whole = tokens("weights", 20 * PAGE + 1), fleet.tuned("tuned", 1.5), 20 * PAGE
    with contextlib.ExitStack() as stack:
        models = {"original": fleet.model, "copy": fleet.tuned("copy", 1), "tuned": tuned}
        server, copy, other = (stack.enter_context(fleet.serve(*named)) for named in models.items())
        old, loaded = from_the_store(server.wait(), prompt)
        assert loaded == 0 and from_the_store(copy.wait(), prompt) == (old, whole)
        new, loaded = from_the_store(other.wait(), prompt)
        assert loaded == 0 and new != old

        # Without a flush, one server goes on from its own old blocks, and saves what follows them.
        longer = prompt + tokens("more", 20 * PAGE)
        wanted, _ = from_the_store(other, longer)
        generate(server, prompt)
        update(server, tuned, flush_cache=False)
        stale, cached = generate(server, longer)
        assert cached == whole and stale != wanted
        flush(server)
        assert server.logged("shares no KV blocks until /flush_cache")
        update(copy, tuned)
        assert from_the_store(copy, prompt) == (new, 0)
        assert from_the_store(copy, longer) == (wanted, whole)
        assert from_the_store(server, longer) == (wanted, 2 * whole)  # the same update, and now flushed


def test_other_parallel_sizes_share_no_blocks(fleet, server):
    """Their keys of rank 0 would be equal, but not their heads."""
    prompt = tokens("ranks", 20 * PAGE + 1)
    wanted, _ = from_the_store(server, prompt)
    with fleet.serve("two-ranks", None, "--tp-size", "2") as two:
        assert from_the_store(two.wait(), prompt) == (wanted, 0)
        assert from_the_store(two, prompt) == (wanted, 20 * PAGE)


def test_a_tag_of_the_user_keeps_sglangs_keys(fleet):
    prefixes = {"mine": "mine_tiny-", None: "tiny-"}
    for tag, prefix in prefixes.items():
        config = "--hicache-storage-backend-extra-config", json.dumps({"extra_backend_tag": tag})
        prompt = tokens(f"tag {tag}", 20 * PAGE + 1)
        with fleet.serve(f"tag-{tag}", None, *config) as tagged:
            from_the_store(tagged.wait(), prompt)
            assert all(key.startswith(prefix) for key in fleet.await_blocks(hashes(prompt), KEYS)[0])
            assert from_the_store(tagged, prompt)[1] == 20 * PAGE
            update(tagged, fleet.tuned(f"after-{tag}", 2))
            assert from_the_store(tagged, prompt)[1] == 0


def test_an_instance_starts_without_the_master(tmp_path):
    prompt = tokens("late", 20 * PAGE + 1)
    with Fleet() as fleet:
        fleet.prepare(tmp_path)
        server = fleet.enter_context(fleet.serve("late")).wait()
        wanted, cached = from_the_store(server, prompt)
        assert cached == 0 and server.logged("starting without the store")
        Pool.start(fleet, tmp_path)
        until(lambda: server.logged("the store is in use now"), server.tail, 300)
        generate(server, prompt)
        fleet.await_blocks(hashes(prompt), KEYS)
        assert from_the_store(server, prompt) == (wanted, 20 * PAGE)


def test_an_instance_starts_with_an_empty_pool(tmp_path):
    with Fleet() as fleet:
        fleet.start(tmp_path)._owners[0].close()
        server = fleet.enter_context(fleet.serve("early")).wait()
        assert server.logged("the store takes no objects yet")
        fleet.renew(1 << 30)
        generate(server, prompt := tokens("early", 20 * PAGE + 1))
        fleet.await_blocks(hashes(prompt), KEYS)
        assert from_the_store(server, prompt)[1] == 20 * PAGE
