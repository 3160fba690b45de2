"""vLLM's own fault tolerance behind two proxies: the newest release's servers, engine cores and recovery, over a scripted executor."""

import contextlib
import json
import os
import random
import signal
import threading
import time
import urllib.request

import pytest
from installs import ROOT, newest_vllm
from instances import PATIENCE, PORTS, VLLM, until
from resuming import continued, proxy
from servers import direct, environment, needs_vllm, tiny_model

pytestmark = [pytest.mark.long, needs_vllm]

PROGRAMS = ROOT / "bindings/vllm/tests/recovery"
RANKS = 5
FLAGS = f"""--served-model-name m --max-model-len 512 --enforce-eager --no-async-scheduling --enable-expert-parallel
--data-parallel-size {RANKS} --data-parallel-address 127.0.0.1 --enable-fault-tolerance --cpu-distributed-timeout-seconds 5
--distributed-executor-backend scripted_executor.Scripted""".split()


def complete(url, number):
    """Returns the text of a request, which is streamed if its number is even."""
    body = {"model": "m", "prompt": f"request {number}", "max_tokens": 30, "stream": number % 2 == 0}
    request = urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"})
    with direct.open(request, timeout=PATIENCE) as response:
        answer = response.read().decode()
    parts = [json.loads(line.removeprefix("data: ")) for line in answer.splitlines() if line.startswith(("data: {", "{"))]
    assert all("choices" in part for part in parts) and parts[-1]["choices"][0]["finish_reason"] == "length", answer[-1000:]
    return "".join(part["choices"][0]["text"] for part in parts)


class Client(threading.Thread):
    """Repeats one request."""

    def __init__(self, url, number):
        super().__init__(daemon=True)
        self.url, self.number, self.answers, self.failures, self.stopping = url, number, [], [], False
        self.start()

    def run(self):
        while not self.stopping:
            try:
                self.answers.append(complete(self.url, self.number))
            except (OSError, AssertionError) as error:
                self.failures.append(f"{error} {error.read() if hasattr(error, 'read') else ''}")
                return


@contextlib.contextmanager
def group(folder):
    """Gives the URLs and the process groups of the ranks. Some abort their requests after a fault, and some keep them."""
    model, shared = tiny_model(folder / "made", "qwen3_moe"), next(PORTS)
    env = environment(newest_vllm(), PROGRAMS) | {"VLLM_PLUGINS": "serry_resume"}
    with contextlib.ExitStack() as stack:
        ranks = []
        for rank in range(RANKS):
            policy = {"request_failure_policy": "recompute" if rank % 2 else "fail"}
            flags = [*FLAGS, f"--data-parallel-rank={rank}", f"--data-parallel-rpc-port={shared}"]
            flags += ["--fault-tolerance-config", json.dumps(policy)]
            ranks.append(VLLM(model, flags, folder / f"rank{rank}.log", env, preload=["without_kernels"]))
            stack.callback(ranks[-1].kill)
        until(lambda: all([rank.healthy() for rank in ranks]), ranks[0].tail)
        yield [rank.url for rank in ranks], [rank.pid for rank in ranks]


def test_twenty_faults(tmp_path):
    with contextlib.ExitStack() as stack:
        urls, groups = stack.enter_context(group(tmp_path))
        proxies = []
        for name in "ab":
            (tmp_path / name).mkdir()
            proxies.append(stack.enter_context(proxy(tmp_path / name, "--recover-vllm", *(f"--instance={url}" for url in urls))))
        clients = [Client(proxies[number // 2 % 2], number) for number in range(8)]
        stack.callback(lambda: [setattr(client, "stopping", True) for client in clients])

        def rounds():
            return list(dict.fromkeys((tmp_path / "rounds").read_text().splitlines())) if (tmp_path / "rounds").exists() else []

        def serve_until(condition):
            until(lambda: any(client.failures for client in clients) or condition(), (tmp_path / "a/proxy.log").read_text, 300)
            assert not [client.failures for client in clients if client.failures]

        def serve_some():
            goals = [len(client.answers) + 1 for client in clients]
            serve_until(lambda: all(len(client.answers) >= goal for client, goal in zip(clients, goals, strict=True)))

        serve_some()
        chance, alive, lasting = random.Random(1), list(range(RANKS)), {4: ("kill", 4), 9: ("kill", 0), 14: ("stop", 1), 19: ("stuck", 3)}
        for number in range(20):
            fault, rank = lasting.get(number) or ("fault", chance.choice(alive))
            began = time.monotonic()
            if fault in ("kill", "stop"):
                os.killpg(groups[rank], signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
            else:
                (tmp_path / f"{fault}{rank}").touch()
            if fault != "fault":
                alive.remove(rank)
            serve_until(lambda done=number: len(rounds()) > done)
            instruction, _, *dead = rounds()[number].split()
            print(f"{fault} of rank {rank}: {instruction} after {time.monotonic() - began:.1f} s", flush=True)
            assert (instruction, dead) == ("retry" if fault == "fault" else "scale_down", [str(r) for r in range(RANKS) if r not in alive])
            assert fault in ("fault", "kill") or time.monotonic() - began > 90
            serve_some()
        for client in clients:
            client.stopping = True
            client.join(300)
        assert len(rounds()) == 20 and not [client.failures for client in clients if client.failures]
        assert all(len(set(client.answers)) == 1 for client in clients)
        assert not [rank for rank in range(RANKS) if "Not all engines joined" in (tmp_path / f"rank{rank}.log").read_text()]
        print(f"{sum(len(client.answers) for client in clients)} requests, {sum(map(continued, proxies))} continuations")
