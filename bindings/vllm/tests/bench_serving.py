"""The manual's timings of vLLM. make bench-serving names this file to pytest; no test run finds it."""

import itertools
import json
import math
import os
import signal
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import test_stored_blocks as blocks
from rank_kills import FLAGS, STREAMS, TOKENS, distance, kill_in_turn, load
from servers import CORES, GRANITE, TOPICS, Launcher, needs_vllm, plain_server, stream
from sessions import processes
from stores import Pool, generate

pytestmark = [pytest.mark.long, needs_vllm]


def publish(**figures):
    """Prints a line for scripts/figures."""
    print("\n" + json.dumps(figures))


def pause(answers, kill):
    """Returns the longest wait for a token that began before the kill, or in the step after it."""
    waits = [[gap for start, gap in a.gaps() if start + gap > kill][:2] for a in answers if a.times[0] < kill]
    return max(itertools.chain.from_iterable(waits), default=math.nan)  # all streams may just have ended


def report(urls, outcome):
    _, repeated, answers, others, kills = outcome
    print(f"a normal step takes {statistics.median(gap for a in repeated for _, gap in a.gaps()):.3f} s")
    print(f"the prefill of all {STREAMS} prompts takes {max(a.times[0] - a.begun for a in repeated):.2f} s")
    for kill in kills:
        moved = [a for a in answers if a not in others and a.times[0] < kill < a.times[-1]]
        length = sum(a.usage["prompt_tokens"] + sum(t < kill for t in a.times) for a in moved)
        alone = stream(urls[0], [1000 + len(kills) + i + int(kill) % 9999 for i in range(min(length, 500))], 1) if length else None
        prefill = alone.times[0] - alone.begun if alone else 0
        publish(pause=pause(answers, kill), streams=len(moved), prefill=prefill)


def test_pauses_at_kills(tmp_path):
    with Launcher(tmp_path, GRANITE, "--ranks", 3, *FLAGS) as launcher:
        report([launcher.url], kill_in_turn([launcher], 3, 3))
        with load([launcher.rank(rank)["url"] for rank in (1, 2)]) as (answers, wait_for_all):
            wait_for_all()
            time.sleep(5)
            kill = time.monotonic()
            os.kill(launcher.rank(0)["pid"], signal.SIGKILL)
        step = statistics.median(gap for a in answers for start, gap in a.gaps() if start + gap < kill)
        print(f"pause {pause(answers, kill):.3f} s with no stream on the killed rank; a step before it took {step:.3f} s")


def decoding_rate(url, streams, tokens):
    """Returns the tokens per second while all streams run, and their answers."""
    prompts = [f"{i}. About {TOPICS[i % len(TOPICS)]}:" for i in range(streams)]
    with ThreadPoolExecutor(streams) as pool:
        answers = list(pool.map(lambda prompt: stream(url, prompt, tokens), prompts))
    begin, end = max(a.times[0] for a in answers), min(a.times[-1] for a in answers)
    together = [[t for t in a.times if begin <= t <= end] for a in answers]
    return sum((len(times) - 1) / (times[-1] - times[0]) for times in together), answers


def test_speed_and_idle_cpu(tmp_path):
    """All deployments run at once and take turns, so that they meet the same host."""
    with (
        plain_server(tmp_path / "single", GRANITE, FLAGS, ",".join(CORES)) as (single, _, plain),
        plain_server(tmp_path / "tp", GRANITE, [*FLAGS, "-tp", "2"], "|".join(CORES)) as (parallel, _, _),
        Launcher(tmp_path / "ranks", GRANITE, "--ranks", 2, *FLAGS) as launcher,
    ):
        urls, answers = {"plain": single, "tensor parallelism": parallel, "serry": launcher.url}, {}
        for streams in 1, 16:
            rates = {name: [] for name in urls}
            for _, name in itertools.product(range(6), urls):
                rate, answers[name] = decoding_rate(urls[name], streams, TOKENS)
                rates[name].append(rate)
                time.sleep(1.5)  # vLLM spins for a second
            publish(streams=streams, **{name: statistics.median(found[1:]) for name, found in rates.items()})
            difference, share = distance(answers["serry"], answers["plain"])
            print(f"beside plain vLLM, log-probabilities differ by {difference:.4f}, and {share:.0%} of the tokens are equal")
            assert difference < 0.05

        def cpu():
            return [sum(p[4] for p in processes() if p[2] == group) for group in (plain, launcher.rank(0)["pid"], launcher.rank(1)["pid"])]

        time.sleep(5)
        before = cpu()
        time.sleep(30)
        shares = [(b - a) / 30 for a, b in zip(before, cpu(), strict=True)]
        print("idle, of a core: plain vLLM {:.1%}, the ranks {:.1%} and {:.1%}".format(*shares))


def test_the_pause_with_and_without_the_store(tmp_path):
    with Pool() as pool:
        first, second, plain = blocks.trained_servers(pool.start(tmp_path))
        for server in second, plain:
            generate(server.url, blocks.TRAINED_PROMPT[:100], 2, "first")  # a first request is slow
        with_store, without = blocks.pause(pool, first, second), blocks.pause(pool, second, plain)
    publish(context=blocks.CONTEXT, with_store=with_store, without=without)
