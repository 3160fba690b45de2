"""Tiny random models of other architectures and with quantized experts, beside plain vLLM and through a kill and a repair."""

import json
import os
import pathlib
import signal
import statistics
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from instances import PATIENCE
from servers import CORES, VENV, Launcher, direct, needs_vllm, plain_server, stream, tiny_model

pytestmark = [pytest.mark.long, needs_vllm]

HERE = pathlib.Path(__file__).parent
FLAGS = "--enforce-eager --dtype bfloat16 --max-model-len 256 --kv-cache-memory-bytes 50000000 --no-enable-prefix-caching".split()
PROMPTS = ["Hi", "The quick brown fox", "Pack my box with five dozen liquor jugs, and send it to 221B Baker Street by Friday. " * 2]
FEATURES = set(pathlib.Path("/proc/cpuinfo").read_text().split())


def quantized_model(folder, architecture, scheme):
    model = tiny_model(folder, architecture)
    subprocess.run([VENV / "bin/python", HERE / "quantize.py", model, scheme], check=True, timeout=600)
    return model


def answers(url):
    return [stream(url, prompt, 24).tokens for prompt in PROMPTS]


def prompt_logprobs(url):
    """Unlike an answer, these can be compared after a difference in rounding."""
    body = json.dumps({"prompt": PROMPTS[-1], "max_tokens": 1, "echo": True, "logprobs": 0}).encode()
    with direct.open(urllib.request.Request(f"{url}/v1/completions", body, {"Content-Type": "application/json"}), timeout=PATIENCE) as r:
        return json.load(r)["choices"][0]["logprobs"]["token_logprobs"][1:-1]


def through_kills(launcher):
    """Returns the answers and the prompt's log-probabilities of three ranks, after checking that two kills do not change them.

    The last rank has loaded only two thirds of the experts, so it computes the others with its copies.
    """
    ranks = [launcher.rank(rank) for rank in range(3)]
    assert launcher.url
    want = answers(ranks[0]["url"]), prompt_logprobs(ranks[0]["url"])
    with ThreadPoolExecutor(3) as pool:
        while True:  # the ranks' rows meet in the same steps
            assert list(pool.map(lambda rank: (answers(rank["url"]), prompt_logprobs(rank["url"])), ranks)) == [want] * len(ranks)
            if len(ranks) == 1:
                return want
            launcher.wait(lambda: not launcher.metric("serry_vllm_missing_replicas"))
            os.kill(ranks.pop(0)["pid"], signal.SIGKILL)
            assert answers(ranks[0]["url"]) == want[0]
            launcher.wait(lambda: launcher.metric("serry_vllm_active_ranks") == len(ranks))


def compare(folder, model, path=()):
    with plain_server(folder / "single", model, FLAGS, CORES[0], path) as (url, _, _):
        single = answers(url), prompt_logprobs(url)
    with Launcher(folder / "ranks", model, "--ranks", 3, "--max-restarts", 0, *FLAGS, path=path, forked=True) as launcher:
        shared = through_kills(launcher)
        launcher.process.terminate()
        assert launcher.end() == (0, None)
    return single, shared


def assert_close(shared, single):
    """Checks that log-probabilities differ only by rounding."""
    difference, spread = statistics.median(abs(a - b) for a, b in zip(single, shared, strict=True)), statistics.stdev(single)
    print(f"log-probabilities differ by a median of {difference:.4f}, and have a spread of {spread:.2f}")
    assert difference < spread / 20


@pytest.mark.parametrize("architecture", ["llama4_text", "gpt_oss", "deepseek_v3"])
def test_architecture(tmp_path, architecture):
    single, shared = compare(tmp_path, tiny_model(tmp_path, architecture))
    assert shared == single


@pytest.mark.skipif(not FEATURES >= {"avx512_bf16", "avx512_vnni"}, reason="vLLM's quantized kernels need AVX-512 with BF16 and VNNI")
@pytest.mark.parametrize(
    ("architecture", "scheme"), [("deepseek_v3", "fp8"), ("gpt_oss", "mxfp4"), ("qwen3_moe", "int8"), ("qwen3_moe", "int4")]
)
def test_quantized(tmp_path, architecture, scheme):
    (_, single), (_, shared) = compare(tmp_path, quantized_model(tmp_path, architecture, scheme), [HERE / "without_amx"])
    assert_close(shared, single)


@pytest.mark.skipif("amx_tile" in FEATURES or "sse2" not in FEATURES, reason="needs an x86 processor without AMX")
def test_missing_kernel_is_refused_before_the_weights_load(tmp_path):
    model = quantized_model(tmp_path, "qwen3_moe", "int8")
    with Launcher(tmp_path / "ranks", model, "--ranks", 2, *FLAGS, forked=True) as launcher:
        code, error = launcher.end()
    assert code == 1 and "need AMX" in error
    assert "Loading safetensors" not in launcher.log()
