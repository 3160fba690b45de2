"""Kills the ranks of serry-vllm serve in turn, under streams that must not fail."""

import collections
import contextlib
import itertools
import json
import os
import signal
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from instances import PATIENCE
from servers import PROMPTS, get, stream

FLAGS = "--enforce-eager --max-model-len 512 --kv-cache-memory-bytes 268435456".split()
STREAMS, TOKENS = 6, 64

Outcome = collections.namedtuple("Outcome", "reference repeated answers others kills")
"""The answers of two runs without kills, all under kills, those that did not move, and the kills' times."""


def ask(urls, i, begun=None):
    """Returns the answer of client i."""
    return stream(urls[i % len(urls)], PROMPTS[i], TOKENS, chat=i % 4 > 1, begun=begun)


@contextlib.contextmanager
def load(urls):
    """Keeps STREAMS streams open, half of them chats, and gives the list of their answers. No request may fail."""
    answers, stop, running = [], threading.Event(), set()

    def client(i):
        while not stop.is_set():
            answers.append(ask(urls, i, lambda: running.add(i)))
            running.discard(i)

    def wait_for_all():
        """Returns when no stream is in its prefill."""
        deadline = time.monotonic() + PATIENCE
        while len(running) < STREAMS:
            assert time.monotonic() < deadline, f"only the streams {running} have begun"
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


def kill_in_turn(launchers, ranks, count):
    urls = [launcher.url for launcher in launchers]
    reference, repeated = quiet_run(urls), quiet_run(urls)
    kills, answers, pid = [], [], None
    order = [(launchers[rank // ranks], rank) for rank in range(ranks * len(launchers))]
    for turn in range(count + 1):
        launcher, rank = order[(turn - 1) % len(order)]
        if pid:  # the streams pause while the replacement imports vLLM, which would take far longer beside them
            launcher.wait(lambda at=launcher, rank=rank, pid=pid: at.last("stage", rank=rank)["pid"] != pid)
        with load(urls) as (batch, wait_for_all):
            launcher.rank(rank, other_than=pid)
            launcher.wait(lambda launcher=launcher: not launcher.metric("serry_vllm_missing_replicas"))
            wait_for_all()
            if turn < count:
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
    print(f"{len(kills)} kills, {len(answers)} requests, none failed, {continued:.0f} streams continued")
    assert continued > 0
    assert all(launcher.metric("serry_vllm_rank_failures_total") == len(kills) for launcher in launchers)
    usage = {a.prompt: a.usage for a in reference}
    assert all(a.usage["prompt_tokens"] == usage[a.prompt]["prompt_tokens"] for a in answers)
    return Outcome(reference, repeated, answers, others, kills)
