"""Unmodified vLLM with the plugin: two expert-parallel ranks answer as a single instance does. Run with -s to see tokens per second."""

import contextlib
import importlib.metadata
import importlib.util
import json
import os
import pathlib
import signal
import socket
import statistics
import subprocess
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

VENV = pathlib.Path(__file__).parents[3] / "build" / "vllm"
MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
FLAGS = "--host 127.0.0.1 --max-model-len 512 --kv-cache-memory-bytes 536870912 --no-enable-prefix-caching".split()
PARALLEL = ["--data-parallel-size", "2", "--enable-expert-parallel"]
TOKENS = 24
TOPICS = ["rivers", "the moon", "sorting algorithms", "bread", "the Roman Empire", "volcanoes", "chess", "vaccines"]
PROMPTS = [f"{'Answer briefly and clearly. ' * (i % 3)}Here are three facts about {topic}:\n1." for i, topic in enumerate(TOPICS)]
CORES = [str(core) for core in sorted(os.sched_getaffinity(0))[:2]]

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not (VENV / "bin/vllm").exists() or len(CORES) < 2, reason="needs two cores and vLLM (scripts/vllm.sh)"),
]

_direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def our_packages(folder):
    """Returns a PYTHONPATH with serry and the plugin, so that vLLM's environment stays as it is."""
    folder.mkdir()
    metadata = importlib.metadata.distribution("serry-vllm")._path
    for path in metadata, *(pathlib.Path(importlib.util.find_spec(package).origin).parent for package in ("serry", "serry_vllm")):
        (folder / path.name).symlink_to(path)
    return str(folder)


@contextlib.contextmanager
def server(folder, name, flags, cores):
    """Runs vllm serve, and gives its URL and its log."""
    with socket.create_server(("127.0.0.1", 0)) as s:
        port = s.getsockname()[1]
    url, log = f"http://127.0.0.1:{port}", folder / f"{name}.log"
    with tempfile.TemporaryDirectory() as sockets, log.open("w") as output:
        env = os.environ | {
            "PYTHONPATH": our_packages(folder / f"{name}-packages"),
            "VLLM_CPU_OMP_THREADS_BIND": cores,
            "VLLM_RPC_BASE_PATH": sockets,  # short enough for a socket
            "VLLM_HOST_IP": "127.0.0.1",
            "GLOO_SOCKET_IFNAME": "lo",
            "VLLM_NO_USAGE_STATS": "1",
            "VLLM_ENGINE_READY_TIMEOUT_S": "1500",
        }
        command = [VENV / "bin/vllm", "serve", MODEL, "--port", str(port), *FLAGS, *flags]
        process = subprocess.Popen(command, cwd=folder, env=env, stdout=output, stderr=output, start_new_session=True)
        try:
            deadline = time.monotonic() + 1500
            while True:
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()[-8000:]
                with contextlib.suppress(OSError), _direct.open(f"{url}/health", timeout=10):
                    break
                time.sleep(1)
            yield url, log
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def complete(url, prompt):
    """Returns the greedy answer as a list of (token, log-probability)."""
    body = {"model": MODEL, "prompt": prompt, "max_tokens": TOKENS, "temperature": 0, "logprobs": 1, "ignore_eos": True}
    request = urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"})
    with _direct.open(request, timeout=900) as response:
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


def test_layer_is_bit_identical(tmp_path):
    env = os.environ | {"PYTHONPATH": our_packages(tmp_path / "packages"), "GLOO_SOCKET_IFNAME": "lo"}
    command = [VENV / "bin/python", pathlib.Path(__file__).with_name("layer_rank.py"), tmp_path / "store"]
    ranks = [subprocess.Popen([*command, str(rank)], env=env) for rank in range(2)]
    try:
        assert [rank.wait(900) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()


@pytest.mark.parametrize("mode", ["eager", "compiled"])
def test_same_answers(tmp_path, mode):
    flags = ["--enforce-eager"] * (mode == "eager")  # on both sides: compilation changes the rounding of vLLM's other layers
    with server(tmp_path, "single", flags, ",".join(CORES)) as (url, log):
        single = runs(f"one instance on both cores, {mode}", url)
        assert "serry.ep routes" not in log.read_text()
    with server(tmp_path, "parallel", PARALLEL + flags, "|".join(CORES)) as (url, log):
        answers = runs(f"two ranks with serry.ep, {mode}", url)
        assert log.read_text().count("has 16 of 32 experts") == 2
        assert "differ from a single instance" not in log.read_text()
    own = distance(*single)
    found = [distance(ours, theirs) for ours, theirs in zip(answers, single, strict=True)]
    print(f"(mean difference of log-probabilities, share of equal tokens): {own} between the single instance's runs, {found} with serry.ep")
    # Both sides of each comparison are rounding noise, estimated from about 150 tokens. The factors allow for that estimate.
    assert statistics.mean(difference for difference, _ in found) <= 1.5 * own[0]
    assert statistics.mean(share for _, share in found) >= own[1] / 1.5
