"""Disturbs streams behind serry proxy, with vLLM's real API server before scripted engines."""

import contextlib
import json
import pathlib
import shutil
import subprocess
import urllib.error
import urllib.request

import pytest
from installs import ROOT
from instances import until
from loopback import free_port
from resuming import PROGRAMS, continued, proxy, run, running
from servers import VENV, direct, environment, get, needs_vllm

pytestmark = [pytest.mark.long, needs_vllm]

RELEASES = {"0.2.0": "e1505149", "0.3.0": "c784aaa2", "0.4.0": "2064564a", "0.5.0": "4906f2c9"}
STREAMS = {"chat", "choices", "completion", "response", "message"}


@contextlib.contextmanager
def scripted(folder, instances, plugins="serry_resume", packages=()):
    """Gives the URLs of each of some named instances. packages replace the installed ones."""
    described = [{"ports": [free_port() for _ in range(3)]} | instance for instance in instances.values()]
    urls = {name: [f"http://127.0.0.1:{port}" for port in d["ports"]] for name, d in zip(instances, described, strict=True)}
    env, log = environment(folder / "packages") | {"VLLM_PLUGINS": plugins, "VLLM_ENABLE_RESPONSES_API_STORE": "1"}, folder / "log"
    (folder / "packages").mkdir(parents=True)
    for package in packages:
        (folder / "packages" / package.name).symlink_to(package)
    with running([VENV / "bin/python", PROGRAMS / "scripted.py", json.dumps(described)], log, env=env) as server:
        until(lambda: server.poll() is not None or all(get(f"{url}/health") for some in urls.values() for url in some), log.read_text)
        assert server.poll() is None, log.read_text()
        yield urls


@pytest.fixture(scope="module")
def instances(resume_model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("instances")
    copy, retrained = (shutil.copytree(resume_model, folder / name) for name in ("copy", "retrained"))
    weights = (retrained / "model.safetensors").read_bytes()
    (retrained / "model.safetensors").write_bytes(weights[: len(weights) // 2] + weights[len(weights) // 2 :][::-1])
    template = (pathlib.Path(resume_model) / "chat_template.jinja").read_text()
    kinds = {
        "plain": {},
        "copy": {"model": str(copy), "flags": ["--sse-keep-alive-interval", "1"]},
        "retrained": {"model": str(retrained), "capitals": True},
        "updated": {"version": "updated"},
        "dated": {"flags": ["--chat-template", "It is {{ strftime_now('%F %T.%f') }}. " + template]},
        "small": {"flags": ["--max-model-len", "72"]},
    }
    with scripted(folder, {name: {"model": resume_model} | kind for name, kind in kinds.items()}) as urls:
        yield urls


def tally(results):
    """Returns the number of right answers, and the requests and cases of the errors and of the wrong answers."""
    right = sum(r["right"] for r in results)
    refused, wrong = ([(r["request"], case) for r in results for case in r[kind]] for kind in ("refused", "wrong"))
    print(f"{len(results)} requests: {right} cases gave the undisturbed answer, {len(refused)} an error, and {len(wrong)} a wrong answer")
    return right, refused, wrong


def sweep(folder, urls, mode):
    with proxy(folder, *(f"--instance={url}" for url in urls)) as url:
        results = run("sweep.py", url, urls[0], mode)
        assert continued(url) > 780
    right, refused, wrong = tally(results)
    answers = {r["request"]: r["undisturbed"] for r in results}
    assert answers["coder_lt"]["content 0"] == "if a < b: x\n  <div>" and answers["responses_tool"]["stored"]
    assert not [name for name, answer in answers.items() if name.endswith("_tool") and "Paris" not in json.dumps(answer)]
    assert not wrong and right >= 780
    return answers, refused


def test_a_cut_after_every_event(instances, tmp_path):
    answers, refused = sweep(tmp_path, instances["plain"], "exact")
    assert not refused
    for name in "long_v3_tool", "long_l4json_tool":
        assert answers[name]["finish_reason 0"] == "tool_calls" and int(answers[name]["usage"].partition("+")[2]) > 2000


def test_a_cut_after_every_event_without_the_plugin(resume_model, tmp_path):
    with scripted(tmp_path, {"plain": {"model": resume_model}}, plugins="") as urls:
        _, refused = sweep(tmp_path, urls["plain"], "assembled")
    assert all("cannot be continued because" in error for _, (_, error) in refused)


def fleet(folder, scenario, urls, *flags):
    """Runs a scenario of fleets.py, which must give no wrong answer. It returns the results, and the error of each lost request."""
    with proxy(folder, *(f"--instance={url}" for url in urls), *flags) as url:
        results = run("fleets.py", scenario, url, *urls)
    _, refused, wrong = tally(results)
    assert not wrong and STREAMS <= {r["request"] for r in results}
    return {r["request"]: r["undisturbed"] for r in results}, {request: error for request, (_, error) in refused}


def pick(instances, first, *others):
    return [instances[first][0], *(instances[name][1] for name in others)]


@pytest.mark.parametrize(
    ("scenario", "kinds", "flags"),
    [
        ("twice", "plain retrained updated dated small copy", []),
        ("twice", "dated dated", []),
        ("updated", "plain plain updated", []),
        ("late", "plain plain copy", []),
        ("mixed", "plain updated", ["--continue-on-any-weights"]),
        ("busy", "plain plain copy", []),
        ("aborts", "plain copy", []),
        ("hung", "copy plain", ["--stall-timeout=10s"]),
    ],
    ids=["mixed", "date", "new weights", "new weights in the queue", "any weights", "busy", "aborts", "hung"],
)
def test_no_request_is_lost_while_an_instance_fits(instances, tmp_path, scenario, kinds, flags):
    _, lost = fleet(tmp_path, scenario, pick(instances, *kinds.split()), *flags)
    assert not lost


def test_an_instance_with_more_room_keeps_the_limit(instances, tmp_path):
    answers, lost = fleet(tmp_path, "twice", pick(instances, "small", "plain"))
    assert not lost and answers["chat"]["finish_reason 0"] == "length" and answers["response"]["status"] == "incomplete"


@pytest.mark.parametrize(
    ("scenario", "kinds", "requests", "reason"),
    [
        ("mixed", "plain retrained updated", STREAMS, "other weights"),
        ("updated", "plain plain", STREAMS, "the last token came from 'updated'"),
        ("mixed", "plain dated", STREAMS - {"completion"}, "chat template"),
        ("mixed", "plain small", {"chat", "choices", "response"}, "has room for"),  # the others have a limit that fits
    ],
    ids=["weights", "version", "template", "room"],
)
def test_an_unfit_instance_refuses(instances, tmp_path, scenario, kinds, requests, reason):
    _, lost = fleet(tmp_path, scenario, pick(instances, *kinds.split()), "--stall-timeout=5s")
    assert lost.keys() == requests and reason in lost["chat"]


@pytest.mark.parametrize(
    ("route", "limit"), [("chat/completions", "max_tokens"), ("messages", "max_tokens"), ("responses", "max_output_tokens")]
)
def test_a_prefiller_compares_the_model_and_replays_the_time(instances, route, limit):
    def post(kind, mode, fields):
        body = {"model": "m", "input" if route == "responses" else "messages": [{"role": "user", "content": "hi"}]} | fields
        headers = {"Content-Type": "application/json", "X-Serry-Resume": mode, "X-Serry-Notes": "state"}
        request = urllib.request.Request(f"{instances[kind][0]}/v1/{route}", json.dumps(body).encode(), headers)
        try:
            with direct.open(request, timeout=300) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, json.load(error)["error"]["message"]

    def prefill(first, prefiller):
        stream = post(first, "record", {"stream": True, limit: 300})[1]
        state = json.loads(stream.partition(": serry state ")[2].partition("\n")[0])
        return post(prefiller, "replay", {limit: 1, "serry_resume": {"chunks": [], "state": state}})

    assert prefill("dated", "dated")[0] == prefill("plain", "small")[0] == 200
    assert prefill("plain", "retrained") == (409, "the new instance has other weights")
    assert prefill("plain", "dated") == (409, "the new instance has another tokenizer or chat template")


@pytest.mark.parametrize("commit", RELEASES.values(), ids=RELEASES)
def test_earlier_releases_of_the_plugin(instances, resume_model, tmp_path, commit):
    archive = subprocess.run(["git", "archive", f"{commit}:bindings"], cwd=ROOT, capture_output=True, timeout=600)
    if archive.returncode != 0:
        pytest.skip(f"needs the commit {commit}; in a shallow clone, run git fetch --unshallow")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True, timeout=600)
    packages = [tmp_path / "vllm/src/serry_vllm", *tmp_path.glob("python/src/_serry_plugin")]  # 0.2.0 has only the first
    with scripted(tmp_path, {"old": {"model": resume_model}}, packages=packages) as old:
        for kinds in ("old", "plain"), ("plain", "old"):
            _, lost = fleet(tmp_path, "upgrade", pick(instances | old, *kinds))
            assert not lost
