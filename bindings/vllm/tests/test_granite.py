"""serry-vllm serve with Granite, under kills and beside one plain instance. Run with -s to see the pauses, the speed and the idle CPU."""

import contextlib
import itertools
import json
import math
import os
import signal
import statistics
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from servers import ADMIN_TOKEN, CORES, GRANITE, PROMPTS, ROOT, VENV, Launcher, get, needs_vllm, plain_server, processes, stream

pytestmark = [pytest.mark.long, needs_vllm]

FLAGS = "--enforce-eager --max-model-len 512 --kv-cache-memory-bytes 268435456".split()
KILLS, STREAMS, TOKENS = int(os.environ.get("KILLS", 10)), 6, 64


@contextlib.contextmanager
def load(urls):
    """Keeps STREAMS streams open, half of them chats, and gives the list of their answers. No request may fail."""
    answers, stop, running = [], threading.Event(), set()

    def client(i):
        while not stop.is_set():
            answers.append(stream(urls[i % len(urls)], PROMPTS[i], TOKENS, chat=i % 4 > 1, begun=lambda: running.add(i)))
            running.discard(i)

    def wait_for_all():
        """Returns when no stream is in its prefill."""
        while len(running) < STREAMS:
            for future in futures:
                assert not future.done(), future.result()
            time.sleep(0.01)

    with ThreadPoolExecutor(STREAMS) as pool:
        futures = [pool.submit(client, i) for i in range(STREAMS)]
        try:
            yield answers, wait_for_all
        finally:
            stop.set()
        for future in futures:
            future.result()


def quiet_run(urls):
    with load(urls) as (answers, wait_for_all):
        wait_for_all()
    return answers


def distance(answers, reference):
    """Returns the mean difference of log-probabilities over the tokens that answers share with the reference, and their share."""
    by_prompt, differences = {a.prompt: a for a in reference}, []
    for a in answers:
        pairs = itertools.takewhile(lambda pair: pair[0][0] == pair[1][0], zip(a.tokens, by_prompt[a.prompt].tokens, strict=True))
        differences += [abs(p - q) for (_, p), (_, q) in pairs]
    return statistics.mean(differences), len(differences) / (len(answers) * TOKENS)


def pause(answers, kill):
    """Returns the longest wait for a token that began before the kill, or in the step after it."""
    waits = [[gap for start, gap in a.gaps() if start + gap > kill][:2] for a in answers if a.times[0] < kill]
    return max(itertools.chain.from_iterable(waits), default=math.nan)  # all streams may just have ended


def kill_in_turn(launchers, ranks):
    urls = [launcher.url for launcher in launchers]
    reference, repeated = quiet_run(urls), quiet_run(urls)
    kills, answers, pid = [], [], None
    order = [(launchers[rank // ranks], rank) for rank in range(ranks * len(launchers))]
    for turn in range(KILLS + 1):
        launcher, rank = order[(turn - 1) % len(order)]
        if pid:  # the streams pause while the replacement imports vLLM, which would take far longer beside them
            launcher.wait(lambda at=launcher, rank=rank, pid=pid: at.last("stage", rank=rank)["pid"] != pid)
        with load(urls) as (batch, wait_for_all):
            launcher.rank(rank, other_than=pid)
            launcher.wait(lambda launcher=launcher: not launcher.metric("serry_vllm_missing_replicas"))
            wait_for_all()
            if turn < KILLS:
                time.sleep(1)
                wait_for_all()
                launcher, rank = order[turn % len(order)]
                pid = launcher.rank(rank)["pid"]
                kills.append(time.monotonic())
                os.kill(pid, signal.SIGKILL)
        answers += batch

    def attempts(answer):
        return len(json.loads(next(filter(None, (get(f"{url}/decisions/{answer.id}") for url in urls))))["attempts"])

    others = [a for a in answers if attempts(a) == 1]
    continued = sum(launcher.metric('serry_proxy_interrupted_streams_total{outcome="continued"}') for launcher in launchers)
    own, found = distance(repeated, reference), distance(others, reference)
    print(f"{len(kills)} kills, {len(answers)} requests, none failed, {continued:.0f} streams continued")
    print(f"(mean difference of log-probabilities, share of equal tokens): {own} between two runs without kills, {found} on other ranks")
    print(f"of the streams that were moved: {distance([a for a in answers if a not in others], reference)}")
    print(f"a normal step takes {statistics.median(gap for a in repeated for _, gap in a.gaps()):.3f} s")
    print(f"the prefill of all {STREAMS} prompts takes {max(a.times[0] - a.begun for a in repeated):.2f} s")
    for kill in kills:
        moved = [a for a in answers if a not in others and a.times[0] < kill < a.times[-1]]
        length = sum(a.usage["prompt_tokens"] + sum(t < kill for t in a.times) for a in moved)
        alone = stream(urls[0], [1000 + len(kills) + i + int(kill) % 9999 for i in range(min(length, 500))], 1) if length else None
        prefill = f", whose {length} tokens take {alone.times[0] - alone.begun:.2f} s to prefill" if alone else ""
        print(f"pause {pause(answers, kill):.2f} s with {len(moved)} streams on the killed rank{prefill}")
    assert continued > 0
    assert all(launcher.metric("serry_vllm_rank_failures_total") == len(kills) for launcher in launchers)
    usage = {a.prompt: a.usage for a in reference}
    assert all(a.usage["prompt_tokens"] == usage[a.prompt]["prompt_tokens"] for a in answers)
    # Both sides are rounding noise from other batches, and the reference has only a few hundred tokens. The factors allow for that.
    assert found[0] <= 1.5 * own[0]
    assert found[1] >= own[1] / 1.5


def test_kills_on_one_host(tmp_path):
    with Launcher(tmp_path, GRANITE, "--ranks", 3, *FLAGS) as launcher:
        kill_in_turn([launcher], 3)
        with load([launcher.rank(rank)["url"] for rank in (1, 2)]) as (answers, wait_for_all):
            wait_for_all()
            time.sleep(5)
            kill = time.monotonic()
            os.kill(launcher.rank(0)["pid"], signal.SIGKILL)
        step = statistics.median(gap for a in answers for start, gap in a.gaps() if start + gap < kill)
        print(f"pause {pause(answers, kill):.3f} s with no stream on the killed rank; a step before it took {step:.3f} s")


def test_kills_on_two_hosts(tmp_path):
    sys.path.append(str(ROOT / "bindings/python/tests"))
    import test_hosts

    download = "import huggingface_hub, sys; huggingface_hub.snapshot_download(sys.argv[1])"
    subprocess.run([VENV / "bin/python", "-c", download, GRANITE], check=True, timeout=1800)
    flags = [GRANITE, "--ranks", 2, "--nnodes", 2, "--rdzv", "node0:29500", *FLAGS]

    def on_host_0(hosts):  # where the clients are
        test_hosts.enter(hosts.pids[0])
        with contextlib.ExitStack() as stack:
            launchers = []
            for i in range(2):
                own, env = ["--node-rank", i, "--host", hosts.ips[i]], {"HF_HUB_OFFLINE": "1", "SERRY_ADMIN_TOKEN": ADMIN_TOKEN}
                launcher = Launcher(tmp_path / str(i), *flags, *own, prefix=hosts.command(i), env=env)
                launchers.append(stack.enter_context(launcher))
            kill_in_turn(launchers, 2)

    with test_hosts.created("ipv4", tmp_path, 2) as hosts, ThreadPoolExecutor(1) as pool:
        pool.submit(on_host_0, hosts).result()


def test_speed_and_idle_cpu(tmp_path):
    """Both deployments run at once and take turns, so that they meet the same host."""
    with (
        plain_server(tmp_path / "single", GRANITE, FLAGS, ",".join(CORES)) as (single, _, plain),
        Launcher(tmp_path / "ranks", GRANITE, "--ranks", 2, *FLAGS) as launcher,
        ThreadPoolExecutor(8) as pool,
    ):
        rates, answers = {single: [], launcher.url: []}, {}
        for _, url in itertools.product(range(4), rates):
            begin = time.monotonic()
            answers[url] = list(pool.map(lambda prompt, url=url: stream(url, prompt, TOKENS), PROMPTS))
            rates[url].append(round(len(PROMPTS) * TOKENS / (time.monotonic() - begin), 1))
            time.sleep(1.5)  # vLLM spins for a second
        one, two = (statistics.median(r[1:]) for r in rates.values())
        print(f"tokens/s at 8 requests, one instance on both cores and 2 ranks: {list(rates.values())}; ratio {two / one:.2f}")

        def cpu():
            return [sum(p[4] for p in processes() if p[2] == group) for group in (plain, launcher.rank(0)["pid"], launcher.rank(1)["pid"])]

        time.sleep(5)
        before = cpu()
        time.sleep(30)
        shares = [(b - a) / 30 for a, b in zip(before, cpu(), strict=True)]
        print("idle, of a core: plain vLLM {:.1%}, the ranks {:.1%} and {:.1%}".format(*shares))
        difference, share = distance(answers[launcher.url], answers[single])
        print(f"against the single instance, log-probabilities differ by {difference:.4f}, and {share:.0%} of the tokens are equal")
        assert difference < 0.05
