"""Unmodified vLLM with the plugin: two expert-parallel ranks answer as a single instance does. Run with -s to see tokens per second."""

import json
import pathlib
import statistics
import subprocess
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from servers import CORES, GRANITE, PROMPTS, VENV, direct, environment, needs_vllm, plain_server, tiny_model

FLAGS = "--max-model-len 512 --kv-cache-memory-bytes 536870912 --no-enable-prefix-caching".split()
PARALLEL = ["--data-parallel-size", "2", "--enable-expert-parallel"]
TOKENS = 24

pytestmark = [pytest.mark.long, needs_vllm]


def complete(url, prompt):
    """Returns the greedy answer as a list of (token, log-probability)."""
    body = {"prompt": prompt, "max_tokens": TOKENS, "temperature": 0, "logprobs": 1, "ignore_eos": True}
    request = urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"})
    with direct.open(request, timeout=900) as response:
        logprobs = json.load(response)["choices"][0]["logprobs"]
    return list(zip(logprobs["tokens"], logprobs["token_logprobs"], strict=True))


def runs(name, url):
    """Returns the answers to all prompts, asked one at a time and all at once."""
    answers = []
    for concurrency in len(PROMPTS), 1, len(PROMPTS):
        begin = time.monotonic()
        with ThreadPoolExecutor(concurrency) as pool:
            answers.append(list(pool.map(lambda prompt: complete(url, prompt), PROMPTS)))
        if len(answers) > 1:  # the first run warms up
            print(f"{name}, {concurrency} at once: {len(PROMPTS) * TOKENS / (time.monotonic() - begin):.1f} tokens/s")
    return answers[1:]


def distance(ours, theirs):
    """Returns the mean difference of log-probabilities over the tokens that two runs share before they part, and their share."""
    differences = []
    for a, b in zip(ours, theirs, strict=True):
        for (token, p), (other, q) in zip(a, b, strict=True):
            if token != other:
                break
            differences.append(abs(p - q))
    return statistics.mean(differences or [float("inf")]), len(differences) / (len(PROMPTS) * TOKENS)


@pytest.mark.parametrize("kernels", ["best", "avx2"])
def test_layer_is_bit_identical(tmp_path, kernels):
    env = environment() | {"GLOO_SOCKET_IFNAME": "lo"}
    command = [VENV / "bin/python", pathlib.Path(__file__).with_name("layer_rank.py"), tmp_path / "store"]
    ranks = [subprocess.Popen([*command, str(rank), kernels], env=env) for rank in range(2)]
    try:
        assert [rank.wait(900) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()


def beside_one_instance(folder, model, flags, experts):
    """Returns the runs of a single instance, and those of two ranks."""
    with plain_server(folder / "single", model, FLAGS + flags, ",".join(CORES)) as (url, log, _):
        single = runs("one instance on both cores", url)
        assert "serry.ep routes" not in log.read_text()
    with plain_server(folder / "parallel", model, FLAGS + PARALLEL + flags, "|".join(CORES)) as (url, log, _):
        answers = runs("two ranks with serry.ep", url)
        assert log.read_text().count(f"has {experts // 2} of {experts} experts") == 2
        assert "differ from a single instance" not in log.read_text()
    return single, answers


def test_same_answers_when_compiled(tmp_path):
    single, answers = beside_one_instance(tmp_path, tiny_model(tmp_path, "qwen3_moe"), ["--dtype", "float32"], 12)
    for ours, theirs in zip(answers, single, strict=True):
        difference, share = distance(ours, theirs)
        assert share == 1 and difference < 1e-4


def test_same_answers(tmp_path):
    single, answers = beside_one_instance(tmp_path, GRANITE, ["--enforce-eager"], 32)
    own = distance(*single)
    found = [distance(ours, theirs) for ours, theirs in zip(answers, single, strict=True)]
    print(f"(mean difference of log-probabilities, share of equal tokens): {own} between the single instance's runs, {found} with serry.ep")
    # Both sides of each comparison are rounding noise, estimated from about 150 tokens. The factors allow for that estimate.
    assert statistics.mean(difference for difference, _ in found) <= 1.5 * own[0]
    assert statistics.mean(share for _, share in found) >= own[1] / 1.5
