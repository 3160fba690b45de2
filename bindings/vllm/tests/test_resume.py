"""Streams that lose their instance behind serry proxy, on real vLLM."""

import datetime
import json
import os
import signal
import subprocess
import sys
import types
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import protocol
import pytest
import wholes
from installs import ROOT
from instances import PATIENCE, PORTS, until
from relays import Relay
from resuming import END_OF_THOUGHT, FLAGS, MOONCAKE, PROGRAMS, continued, pair_flags, proxy, run
from servers import CORES, direct, environment, get, needs_vllm, plain_server

pytestmark = [pytest.mark.long, needs_vllm]

CUTTING = [*FLAGS, "--middleware", "cutting.Cutter"]


@pytest.fixture(autouse=True)
def variables(monkeypatch):
    monkeypatch.setenv("VLLM_ENABLE_RESPONSES_API_STORE", "1")
    monkeypatch.setenv("VLLM_SERVER_DEV_MODE", "1")
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)


def test_single_classes_of_vllm(tmp_path):
    (found,) = run("parts.py", env=environment())
    assert found["dates"]["replayed"] == "2001-02-03" and datetime.date.fromisoformat(found["dates"]["outside a session"]).year > 2001
    red, again, blue = found["media"]
    assert red == again != blue
    assert found["budgets"]["wrong"] == 0 and found["budgets"]["wrong without the plugin"] > 1000
    assert found["inherits"] == {"with the plugin": False, "without it": True}


def check(results):
    answers = {r["request"]: r["undisturbed"] for r in results}
    assert not [answer for answer in answers.values() if "error" in answer]
    assert answers["schema"]["content 0"].startswith("{") and answers["forced tool"]["call 0 0"].startswith("go")
    assert answers["schema after reasoning"]["reasoning 0"] and "{" in answers["schema after reasoning"]["content 0"]
    assert answers["image"]["reasoning 0"] != answers["greedy"]["reasoning 0"] and answers["response"]["text"]
    assert END_OF_THOUGHT.removesuffix("</think>") in answers["thinking budget"]["reasoning 0"]
    for r in results:
        assert r["disturbed"] == [r["undisturbed"]] * len(r["disturbed"]), r["request"]


def test_a_real_model(resume_model, tmp_path):
    """Grammars, penalties, seeds and images, through cuts and through the death of an instance."""
    with (
        plain_server(tmp_path / "a", resume_model, CUTTING, CORES[0], [PROGRAMS]) as (first, _, group),
        plain_server(tmp_path / "b", resume_model, CUTTING, CORES[1], [PROGRAMS]) as (second, _, _),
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


def test_a_pair(resume_model, tmp_path, monkeypatch):
    """The decoder has no prefix cache, so it takes the prompt from the prefiller again, and computes only the output."""
    paths = [PROGRAMS, *MOONCAKE]
    monkeypatch.setenv("VLLM_MOONCAKE_BOOTSTRAP_PORT", bootstrap := str(next(PORTS)))

    def server(role, core, *flags):
        return plain_server(tmp_path / role, resume_model, [*CUTTING, *pair_flags(role), *flags], core, paths)

    with (
        server("kv_producer", CORES[0]) as (prefiller, _, _),
        server("kv_consumer", CORES[1], "--no-enable-prefix-caching") as (decoder, _, _),
        proxy(tmp_path, "--prefill", prefiller, bootstrap, "--decode", decoder) as url,
    ):
        results = run("real.py", url, "cuts")
        check(results)
        assert continued(url) >= 2 * len(results)

        (tmp_path / "relayed").mkdir()
        with (
            Relay(types.SimpleNamespace(port=int(decoder.rpartition(":")[2]))) as relay,
            proxy(tmp_path / "relayed", "--prefill", prefiller, bootstrap, "--decode", relay.url) as relayed,
        ):
            requests = wholes.for_pairs(wholes.requests("vllm", [], model="m"))
            wholes.check_cuts(relayed, Relay, requests)
            assert continued(relayed) >= len(requests)

        protocol.call(f"{prefiller}/update_weight_version", {"new_version": "2"}).close()
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(lambda: protocol.read(protocol.open_stream(url)))
            until(lambda: waiting.done() or "different versions" in (tmp_path / "proxy.log").read_text(), str)
            headers = {"X-Serry-Resume": "record", "X-Serry-Weights": protocol.report(prefiller)["X-Serry-Weights"]}
            with pytest.raises(OSError, match="503"):
                protocol.call(f"{decoder}/v1/completions", {"prompt": "hi", "max_tokens": 2}, headers)
            assert not waiting.done(), waiting.result()
            protocol.call(f"{decoder}/update_weight_version", {"new_version": "2"}).close()
        assert waiting.result()[1][-1]["choices"][0]["finish_reason"] == "length"


def test_the_queue_and_the_states_of_an_instance(resume_model, tmp_path):
    flags = [*FLAGS, "--max-num-seqs=1", "--max-model-len=4096", "--shutdown-timeout=600"]
    with plain_server(tmp_path, resume_model, flags, CORES[0], [PROGRAMS]) as (url, _, pid):

        def waiting():
            lines = get(f"{url}/metrics").splitlines()
            return sum(float(line.split()[-1]) for line in lines if line.startswith("vllm:num_requests_waiting{"))

        protocol.check_queue_order(url, waiting, 4000)
        with protocol.open_stream(url, max_tokens=4000, ignore_eos=True) as running:
            running.readline()
            protocol.call(f"{url}/pause?mode=keep", {}).close()
            protocol.await_state(url, "paused")
            protocol.call(f"{url}/resume", {}).close()
            protocol.await_state(url)
            os.kill(pid, signal.SIGTERM)
            protocol.await_state(url, "draining")


PREEMPTED_ONLY = "request_id arrival_time events status num_preemptions drop_stale_output sampling_params.extra_args"


@pytest.mark.parametrize("backend", ["xgrammar", "guidance"])
def test_a_resumed_request_equals_a_preempted_one(resume_model, tmp_path, backend):
    """The weights get another version at the preemption."""
    flags = [*FLAGS, "--scheduler-cls=gate.Gated", f"--structured-outputs-config.backend={backend}"]
    flags += ["--structured-outputs-config.enable_in_reasoning=true"]
    with plain_server(tmp_path, resume_model, flags, CORES[0], [PROGRAMS]) as (url, _, _):
        (tmp_path / "gate").write_text("10")

        def preempt():
            until((tmp_path / "held").exists, str)
            protocol.call(f"{url}/reset_prefix_cache?reset_running_requests=true", {}).close()
            protocol.call(f"{url}/update_weight_version", {"new_version": "2"}).close()
            (tmp_path / "gate").write_text("")

        fields = {"max_tokens": 60, "structured_outputs": {"regex": "[0-9]{30}"}}
        streams = protocol.check_like_preempted(url, tmp_path, preempt, PREEMPTED_ONLY, **fields)
    wanted, got = (events[-1]["choices"][0] | {"text": "".join(e["choices"][0]["text"] for e in events)} for _, events in streams)
    assert got == wanted and len(got["text"]) == 30
    for record, _ in streams:  # vLLM 0.32 tracks the versions, but this route does not show them
        assert [(start["label"], start["token"]) for start in record["state"]["starts"]] == [("default", 0), ("2", 10)]


def test_the_newest_vllm_has_the_hooks():
    subprocess.run([sys.executable, ROOT / "scripts/engine_hooks.py", "vllm>=0.36"], check=True, timeout=PATIENCE)
