"""Streams that lose their instance behind serry proxy, with vLLM's real API server. The programs in resume/ run in vLLM's environment."""

import contextlib
import importlib.util
import json
import pathlib
import subprocess
import sys
import urllib.request
import zipfile

import pytest
from serry_vllm._resume import hooks
from servers import CORES, PATIENCE, ROOT, VENV, direct, environment, free_port, get, needs_vllm, plain_server, until

pytestmark = [pytest.mark.long, needs_vllm]

PROGRAMS = pathlib.Path(__file__).with_name("resume")
FLAGS = """--served-model-name m --dtype float32 --enforce-eager --max-model-len 1024 --block-size 32 --max-num-seqs 16
--max-num-batched-tokens 40 --kv-cache-memory-bytes 268435456 --reasoning-parser qwen3 --enable-auto-tool-choice --tool-call-parser hermes
--middleware cutting.Cutter""".split()


def run(program, *arguments):
    """Returns the lines of JSON that a program prints."""
    result = subprocess.run([VENV / "bin/python", PROGRAMS / program, *map(str, arguments)], capture_output=True, timeout=PATIENCE)
    assert result.returncode == 0, result.stderr.decode()[-8000:]
    return [json.loads(line) for line in result.stdout.splitlines()]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    run("model.py", folder)
    return str(folder)


@pytest.fixture(autouse=True)
def variables(monkeypatch):
    monkeypatch.setenv("VLLM_ENABLE_RESPONSES_API_STORE", "1")
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)


@contextlib.contextmanager
def running(command, log, **options):
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def proxy(folder, *flags):
    """Gives the URL of a proxy, once all its instances are ready."""
    url, log = f"http://127.0.0.1:{(port := free_port())}", folder / "proxy.log"
    with running([sys.executable, "-m", "_serry_command", "proxy", "--port", str(port), *flags], log):
        until(lambda: {i["ready"] for i in json.loads(get(f"{url}/instances") or "[]")} == {True}, log.read_text, 120)
        yield url


def continued(url):
    name = 'serry_proxy_interrupted_streams_total{outcome="continued"} '
    return int(get(f"{url}/metrics").partition(name)[2].split()[0])


@pytest.mark.parametrize("plugin", [True, False], ids=["with the plugin", "without it"])
def test_a_cut_after_every_event(model, tmp_path, plugin):
    ports, log = [free_port() for _ in range(3)], tmp_path / "log"
    instances = [f"http://127.0.0.1:{port}" for port in ports]
    env = environment(tmp_path) | {"VLLM_PLUGINS": "serry_resume" if plugin else ""}
    with running([VENV / "bin/python", PROGRAMS / "scripted.py", model, *map(str, ports)], log, env=env) as server:
        until(lambda: server.poll() is not None or all(get(f"{url}/health") for url in instances), log.read_text)
        assert server.poll() is None, log.read_text()
        with proxy(tmp_path, *(f"--instance={url}" for url in instances)) as url:
            results = run("sweep.py", url, instances[0], "exact" if plugin else "assembled")
            assert continued(url) > 780
    right = sum(r["right"] for r in results)
    refused, wrong = ([(r["request"], cut) for r in results for cut in r[kind]] for kind in ("refused", "wrong"))
    print(f"{len(results)} requests: {right} cuts gave the undisturbed answer, {len(refused)} an error, and {len(wrong)} a wrong answer")
    answers = {r["request"]: r["undisturbed"] for r in results}
    assert answers["coder_lt"]["content 0"] == "if a < b: x\n  <div>" and answers["responses_tool"]["stored"]
    assert all("Paris" in json.dumps(answer) for name, answer in answers.items() if name.endswith("_tool"))
    assert not wrong and right >= 780
    assert not refused if plugin else all("cannot be continued because" in error for _, (_, error) in refused)


def check(results):
    answers = {r["request"]: r["undisturbed"] for r in results}
    assert not [answer for answer in answers.values() if "error" in answer]
    assert answers["schema"]["content 0"].startswith("{") and answers["forced tool"]["call 0 0"].startswith("go")
    assert answers["schema after reasoning"]["reasoning 0"] and "{" in answers["schema after reasoning"]["content 0"]
    assert answers["image"]["reasoning 0"] != answers["greedy"]["reasoning 0"] and answers["response"]["text"]
    for r in results:
        assert r["disturbed"] == [r["undisturbed"]] * len(r["disturbed"]), r["request"]


def test_a_real_model(model, tmp_path):
    """Grammars, penalties, seeds and images, through cuts and through the death of an instance."""
    with (
        plain_server(tmp_path / "a", model, FLAGS, CORES[0], [PROGRAMS]) as (first, _, group),
        plain_server(tmp_path / "b", model, FLAGS, CORES[1], [PROGRAMS]) as (second, _, _),
        proxy(tmp_path, "--instance", first, "--instance", second) as url,
    ):
        results = run("real.py", url, "cuts")
        check(results)
        assert (before := continued(url)) >= 2 * len(results)

        def text(**more):
            body = json.dumps({"prompt": "hi", "max_tokens": 4, "temperature": 0} | more).encode()
            request = urllib.request.Request(f"{first}/v1/completions", body, {"Content-Type": "application/json"})
            with direct.open(request, timeout=PATIENCE) as response:
                return json.load(response)["choices"][0]["text"]

        assert text(vllm_xargs={"serry_output": [1000, 1001]}) == text(), "a client cannot supply output tokens"

        check(run("real.py", url, "kill", group, second))
        assert continued(url) - before >= len(results) / 2  # the others had ended
        assert "reported an error" not in (tmp_path / "proxy.log").read_text()


def test_a_pair(model, tmp_path, monkeypatch):
    """The decoder has no prefix cache, so it takes the prompt from the prefiller again, and computes only the output."""
    if not (mooncake := importlib.util.find_spec("mooncake")):
        pytest.skip("needs serry-mooncake (make python)")
    (tmp_path / "mooncake").symlink_to(pathlib.Path(mooncake.origin).parent)
    monkeypatch.setenv("VLLM_MOONCAKE_BOOTSTRAP_PORT", bootstrap := str(free_port()))

    def server(role, core, *flags):
        connector = json.dumps({"kv_connector": "MooncakeConnector", "kv_role": role})
        paths = [PROGRAMS, tmp_path, ROOT / "examples/vllm/cpu"]
        return plain_server(tmp_path / role, model, [*FLAGS, "--kv-transfer-config", connector, *flags], core, paths)

    with (
        server("kv_producer", CORES[0]) as (prefiller, _, _),
        server("kv_consumer", CORES[1], "--no-enable-prefix-caching") as (decoder, _, _),
        proxy(tmp_path, "--prefill", prefiller, bootstrap, "--decode", decoder) as url,
    ):
        results = run("real.py", url, "cuts")
        check(results)
        assert continued(url) >= 2 * len(results)


def test_the_newest_vllm_has_the_hooks(tmp_path):
    command = [VENV / "bin/python", "-m", "pip", "download", "--quiet", "--no-deps", "--only-binary", ":all:", "--dest", tmp_path]
    subprocess.run([*command, "vllm>=0.36"], check=True, timeout=PATIENCE)
    (wheel,) = tmp_path.glob("vllm-*.whl")
    with zipfile.ZipFile(wheel) as files:
        files.extractall(tmp_path, [name for name in files.namelist() if name.endswith(".py")])
    wheel.unlink()
    assert hooks.change(tmp_path / "vllm") == "", wheel.name

    core = tmp_path / "vllm/v1/engine/core.py"
    core.write_text(core.read_text().replace("grammar_init", "compile_later"))
    assert hooks.change(tmp_path / "vllm") == "EngineCore.preprocess_add_request in v1/engine/core.py no longer uses grammar_init"
