"""serry-vllm serve with Granite, under kills and beside one plain instance."""

import json
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from instances import PATIENCE
from rank_kills import FLAGS, STREAMS, TOKENS, ask, distance, kill_in_turn
from servers import CORES, GRANITE, PROMPTS, Launcher, get, needs_vllm, plain_server, post, stream

pytestmark = [pytest.mark.long, needs_vllm]


def test_kills(tmp_path):
    with Launcher(tmp_path, GRANITE, "--ranks", 3, *FLAGS) as launcher:
        # Two runs under the same load can form the same batches, and then show no noise at all.
        alone = [ask([launcher.url], i) for i in range(STREAMS)]
        outcome = kill_in_turn([launcher], 3, 2)
    own, found = distance(alone, outcome.reference), distance(outcome.others, outcome.reference)
    print(f"(mean difference of log-probabilities, share of equal tokens): {own} alone, {found} under kills")
    # Both sides are rounding noise from other batches, and the reference has only a few hundred tokens. The factors allow for that.
    assert found[0] <= 1.5 * own[0]
    assert found[1] >= own[1] / 1.5


def test_beside_one_instance(tmp_path):
    def answers(url):
        with ThreadPoolExecutor(8) as pool:
            return list(pool.map(lambda prompt: stream(url, prompt, TOKENS), PROMPTS))

    with plain_server(tmp_path / "single", GRANITE, FLAGS, ",".join(CORES)) as (url, _, _):
        single = answers(url)
    with Launcher(tmp_path / "ranks", GRANITE, "--ranks", 2, *FLAGS) as launcher:
        difference, _ = distance(answers(launcher.url), single)
    assert difference < 0.05


def test_a_stream_keeps_the_log_probabilities_of_one_instance(tmp_path):
    """Through a kill and a replacement of another rank. Each stream runs alone, so its own batch never changes."""
    flags = [*FLAGS, "--no-enable-prefix-caching"]
    with plain_server(tmp_path / "single", GRANITE, flags, CORES[0]) as (url, _, _):
        want = stream(url, PROMPTS[2], TOKENS).tokens
    with Launcher(tmp_path / "ranks", GRANITE, "--ranks", 3, *flags) as launcher:
        assert stream(launcher.url, PROMPTS[2], TOKENS).tokens == want
        survivor, pid = launcher.rank(0)["url"], launcher.rank(1)["pid"]
        assert stream(survivor, PROMPTS[2], TOKENS, begun=lambda: os.kill(pid, signal.SIGKILL)).tokens == want
        launcher.wait(lambda: not launcher.metric("serry_vllm_missing_replicas"))
        assert stream(survivor, PROMPTS[2], TOKENS).tokens == want
        for url in launcher.rank(1, other_than=pid)["url"], survivor:
            assert stream(url, PROMPTS[2], TOKENS).tokens == want


def test_one_replica(tmp_path):
    """A kill, its replacement, and a drain. Each rank has one stream at a time, so its batch never changes."""
    flags = ["--replicas", 1, *FLAGS, "--no-enable-prefix-caching", "--proxy-stall-timeout", "20m"]
    flags += ["--max-num-seqs", 1]  # or else the killed rank's stream would join a survivor's batch
    with Launcher(tmp_path, GRANITE, "--ranks", 3, *flags, forked=True) as launcher, ThreadPoolExecutor(3) as pool:
        url, ranks = launcher.url, [launcher.rank(rank) for rank in range(3)]
        assert "each loads 11 of 32 experts" in launcher.last("starting")["text"]

        def answer(at, begun=None):
            return stream(at, PROMPTS[2], TOKENS, begun=begun)

        def wait_for_all():
            launcher.wait(lambda: (get(f"{url}/instances") or "").replace(" ", "").count('"ready":true') == 3)
            assert launcher.metric("serry_vllm_missing_replicas") == 0

        def reads():
            return (tmp_path / "log").read_text().count("reading the lost experts")

        wait_for_all()
        want = answer(url).tokens
        print("a kill, while the proxy has a stream on each rank")
        streams = []
        for rank in ranks:
            others = [other["url"] for other in ranks if other is not rank]
            for other in others:
                post(f"{url}/instances/drain?url={other}")
            placed = threading.Event()
            streams.append(pool.submit(answer, url, placed.set))
            assert placed.wait(PATIENCE)
            for other in others:
                post(f"{url}/instances/resume?url={other}")
        os.kill(ranks[2]["pid"], signal.SIGKILL)
        first, second, moved = (future.result() for future in streams)
        print(f"{reads()} reads; the survivors' longest pause: {max(gap for _, gap in second.gaps()):.1f} s")
        assert first.tokens == want and second.tokens == want
        assert reads() and len(json.loads(get(f"{url}/decisions/{moved.id}"))["attempts"]) > 1

        print("its replacement")
        replacement = launcher.rank(2, other_than=ranks[2]["pid"])
        wait_for_all()
        assert answer(replacement["url"]).tokens == want

        print("a drain, after which the rank is stopped")
        post(f"{url}/instances/drain?url={ranks[1]['url']}")
        assert answer(url).tokens == want
        assert answer(replacement["url"], lambda: os.kill(ranks[1]["pid"], signal.SIGTERM)).tokens == want
        launcher.wait(lambda: launcher.metric("serry_vllm_rank_failures_total") == 2)
        assert answer(ranks[0]["url"]).tokens == want
        assert [launcher.rank(rank)["pid"] for rank in (0, 2)] == [ranks[0]["pid"], replacement["pid"]]
        assert "cannot fetch an expert" not in (tmp_path / "log").read_text()
