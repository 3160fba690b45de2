"""serry-vllm serve with Granite, under kills and beside one plain instance."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from rank_kills import FLAGS, TOKENS, distance, kill_in_turn
from servers import CORES, GRANITE, PROMPTS, Launcher, needs_vllm, plain_server, stream

pytestmark = [pytest.mark.long, needs_vllm]


def test_kills(tmp_path):
    with Launcher(tmp_path, GRANITE, "--ranks", 3, *FLAGS) as launcher:
        outcome = kill_in_turn([launcher], 3, 2)
    own, found = distance(outcome.repeated, outcome.reference), distance(outcome.others, outcome.reference)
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
