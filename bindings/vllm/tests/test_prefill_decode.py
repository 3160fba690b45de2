"""A group of prefillers and a group of decoders under serry-vllm serve, with one serry proxy before their ranks.

The weights are float32, so that batching and the prefill of a continued stream change no token.
"""

import contextlib
import json
import os
import random
import signal
import socket
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from installs import package
from instances import PATIENCE, until
from loopback import free_port
from resuming import continued, pair_flags, proxy
from servers import Launcher, direct, get, needs_vllm, stream, tiny_model

pytestmark = [pytest.mark.long, needs_vllm, pytest.mark.usefixtures("eager_sampler")]

KILLS, TOKENS = 10, 48
# Without a prefix cache, each request needs a transfer. A token is a byte, so a prefill takes several steps.
FLAGS = "--dtype float32 --enforce-eager --max-model-len 1024 --kv-cache-memory-bytes 100000000 --block-size 32".split()
FLAGS += "--max-num-batched-tokens 64 --max-num-seqs 8 --no-enable-prefix-caching".split()
PROMPTS = [f"{i}: {'This prompt fills several blocks. ' * (6 + i)}" for i in range(6)]


def free_ports(count):
    """Returns the first of some free ports. They are below the ephemeral ones, which a connection could take during a restart."""
    for first in random.sample(range(20000, 30000), 100):
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            for port in range(first, first + count):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
            return first
    raise AssertionError("no free ports")


def complete(url, index):
    """Returns the text for a prompt. One of three is not streamed."""
    if index % 3:
        return stream(url, PROMPTS[index], TOKENS).text
    body = {"prompt": PROMPTS[index], "max_tokens": TOKENS, "temperature": 0, "ignore_eos": True}
    request = urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"})
    with direct.open(request, timeout=PATIENCE) as response:
        return json.load(response)["choices"][0]["text"]


def metric(url, name):
    return sum(float(line.split()[-1]) for line in get(f"{url}/metrics").splitlines() if line.startswith(name))


class Member:
    """A rank of a group, through all its restarts."""

    def __init__(self, launcher, number, port):
        self.launcher, self.number, self.url, self.killed = launcher, number, f"http://127.0.0.1:{port}", None

    def wait(self):
        """Returns the pid of the rank once it is ready, and all experts have their replicas."""
        ready = self.launcher.rank(self.number, other_than=self.killed)
        assert ready["url"] == self.url
        self.launcher.wait(lambda: self.launcher.url and not self.launcher.metric("serry_vllm_missing_replicas"))
        return ready["pid"]


class Load:
    """Requests through the proxy, each of which must get the undisturbed text."""

    def __init__(self, url, pool):
        self.url, self._pool, self._sent = url, pool, []
        self.undisturbed = [complete(url, index) for index in range(len(PROMPTS))]

    def _send(self, index):
        self._sent.append((index, future := self._pool.submit(complete, self.url, index)))
        return future

    def burst(self):
        return [self._send(index) for index in range(len(PROMPTS))]

    @contextlib.contextmanager
    def trickle(self):
        """Sends few requests, which leave the cores to the ranks that start."""
        stop = threading.Event()

        def send():
            while not stop.wait(3):
                self._send(len(self._sent) % len(PROMPTS)).exception()

        thread = threading.Thread(target=send, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join(PATIENCE)

    def check(self):
        """Waits for all requests so far, and returns their number."""
        for index, future in self._sent:
            assert future.result(PATIENCE) == self.undisturbed[index]
        return len(self._sent)

    def status(self, member):
        return next(i for i in json.loads(get(f"{self.url}/instances")) if i["url"] == member.url)

    def kill(self, member, pid, busy):
        """Kills a rank in a burst of requests, at a moment when busy accepts its row of /instances."""
        deadline, burst = time.monotonic() + 300, self.burst()
        while not busy(self.status(member)):
            assert time.monotonic() < deadline, self.status(member)
            if all(future.done() for future in burst):
                burst = self.burst()
            time.sleep(0.01)
        os.kill(pid, signal.SIGKILL)
        member.killed = pid


def in_a_prefill(row):
    return row["queued"] > 0


def after_a_prefill(row):
    """The proxy has just passed a request on to a decoder, which fetches its blocks."""
    return row["requests"] > row["queued"]


def start_groups(stack, folder, model):
    """Returns the prefillers, the decoders and the proxy's flags. Each decoder has a launcher of its own, as on two hosts."""
    port = free_ports(6)
    env = {"GLOO_SOCKET_IFNAME": "lo", "SERRY_SOCKET_IFNAME": "lo", "VLLM_MOONCAKE_BOOTSTRAP_PORT": str(port + 4)}

    def launch(name, role, *flags):
        options = {"env": env, "path": [package("mooncake")], "forked": True}
        return stack.enter_context(Launcher(folder / name, model, *FLAGS, *pair_flags(role), *flags, **options))

    group = launch("prefill", "kv_producer", "--ranks", 2, "--rank-port", port)
    prefillers = [Member(group, rank, port + rank) for rank in range(2)]
    decoders, nodes = [], ["--ranks", 1, "--nnodes", 2, "--rdzv", f"127.0.0.1:{free_port()}"]
    for node in range(2):
        launcher = launch(f"decode{node}", "kv_consumer", *nodes, "--node-rank", node, "--rank-port", port + 2 + node)
        decoders.append(Member(launcher, node, port + 2 + node))
    flags = [word for member in prefillers for word in ("--prefill", member.url, str(port + 4 + member.number))]
    return prefillers, decoders, flags + [f"--decode={member.url}" for member in decoders]


def test_kills_in_both_groups(tmp_path):
    """In each turn a prefiller dies, and a decoder dies before that is back. The turns alternate between the ranks."""
    with contextlib.ExitStack() as stack:
        pool = ThreadPoolExecutor(16)
        stack.callback(pool.shutdown, wait=False, cancel_futures=True)
        prefillers, decoders, flags = start_groups(stack, tmp_path, tiny_model(tmp_path, "qwen3_moe"))
        members = prefillers + decoders
        for member in members:
            member.wait()
        url = stack.enter_context(proxy(tmp_path, *flags, "--policy=round-robin"))
        load = Load(url, pool)
        assert load.undisturbed == [complete(decoders[0].url, index) for index in range(len(PROMPTS))], "without a transfer"
        assert len(set(load.undisturbed)) == len(PROMPTS)

        def all_ranks_transfer():
            """Checks that each rank takes part again, and that the decoders get every prompt from a prefiller."""
            counters = [(m.url, "vllm:request_success_total") for m in prefillers]
            counters += [(m.url, "vllm:external_prefix_cache_hits_total") for m in decoders]
            until(lambda: all(load.status(m)["ready"] for m in members), (tmp_path / "proxy.log").read_text, 120)
            before = [metric(*counter) for counter in counters]
            load.burst()
            load.check()

            def done():
                gains = [metric(*counter) - old for counter, old in zip(counters, before, strict=True)]
                return all(gains) and sum(gains[2:]) >= sum(len(prompt) - 1 for prompt in PROMPTS)

            until(done, lambda: (before, [metric(*counter) for counter in counters]), 30)

        for turn in range(KILLS // 2):
            all_ranks_transfer()
            # Round-robin pairs equal ranks. So the decoder that lives on knows the old engine id of the prefiller that dies.
            prefiller, decoder, began = prefillers[turn % 2], decoders[1 - turn % 2], time.monotonic()
            load.kill(prefiller, prefiller.wait(), after_a_prefill if turn % 2 else in_a_prefill)
            load.check()
            load.kill(decoder, decoder.wait(), lambda row: row["decoding"] >= 2)
            load.check()
            print(f"turn {turn}: both bursts were answered after {time.monotonic() - began:.1f} s")
            with load.trickle():
                prefiller.wait()
                decoder.wait()
            load.check()
        all_ranks_transfer()

        print(f"{KILLS} kills, {load.check()} requests with the undisturbed text, {continued(url)} streams continued")
        print(*(line for line in get(f"{url}/metrics").splitlines() if line.startswith("serry_proxy_failed_attempts_total")), sep="\n")
        assert continued(url) > 0
        assert "GET /query" not in prefillers[0].launcher.log()
        assert [group[0].launcher.metric("serry_vllm_rank_failures_total") for group in (prefillers, decoders)] == [KILLS // 2] * 2
        launchers = [prefillers[0].launcher, *(member.launcher for member in decoders)]
        for launcher in launchers:
            launcher.process.terminate()
        assert [launcher.end() for launcher in launchers] == [(0, None)] * 3
