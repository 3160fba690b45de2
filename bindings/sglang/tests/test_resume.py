"""Streams of real SGLang behind serry proxy: cut after every event, and under kills. Every answer must be the undisturbed one."""

import http.client
import itertools
import json
import os
import pathlib
import re
import select
import signal
import subprocess

import engines
import protocol
import pytest
import routers
import sessions
import wholes
from installs import copy_model
from instances import PORTS
from mooncake._library import serry_file
from pools import request
from relays import Relay
from sglang_servers import START, Cluster, environment, post

pytestmark = pytest.mark.long

PROGRAMS = pathlib.Path(__file__).with_name("resume")
KILLS = 4  # each of two instances dies once as it started, and once as a replacement
FLAGS = "--served-model-name m --max-running-requests 32 --max-total-tokens 16384"
PARSERS = "--reasoning-parser qwen3 --tool-call-parser qwen"
EVENLY = "--policy least-load"  # for kills: the default may give the slower instance no request


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """The folder of the models, and the variables of the servers and their clients."""
    folder = tmp_path_factory.mktemp("sglang")
    (plugin := folder / "packages/harness-0.dist-info").mkdir(parents=True)
    (plugin / "METADATA").write_text("Metadata-Version: 2.1\nName: harness\nVersion: 0\n")
    (plugin / "entry_points.txt").write_text("[sglang.srt.plugins]\nharness = resume.harness:register\n")
    (folder / "packages/resume").symlink_to(PROGRAMS)
    shared = engines.ROOT / "bindings/vllm/tests/resume"
    copy_model("sglang", folder, PROGRAMS / "models.py", uses=[shared / "model.py"])
    return folder, environment(folder / "packages", shared)


@pytest.fixture
def cluster(made, tmp_path):
    with Cluster(tmp_path, *made) as started:
        yield started


class Proxy:
    def __init__(self, cluster, flags):
        self.cluster, self.port = cluster, next(PORTS)
        self.url, log = f"http://127.0.0.1:{self.port}", cluster.enter_context((cluster.folder / f"proxy-{self.port}.log").open("w"))
        command = [serry_file("serry"), "proxy", "--port", str(self.port), *flags.split()]
        cluster.callback(cluster.enter_context(subprocess.Popen(command, stdout=log, stderr=log)).kill)
        self.wait()

    def wait(self):
        self.cluster.until(lambda: engines.listens(self.port) and {(i["ready"], i["plugin"]) for i in self.instances()} == {(True, True)})

    def instances(self):
        return request(self.port, "GET", "/instances")[1]

    def continued(self):
        name = 'serry_proxy_interrupted_streams_total{outcome="continued"} '
        return int(request(self.port, "GET", "/metrics")[1].decode().partition(name)[2].split()[0])


class Rounds:
    """Sends the requests of sampled.py through a proxy, again and again."""

    def __init__(self, proxy, kind):
        cluster, self._proxy = proxy.cluster, proxy
        command = [cluster.env["PYTHON"], PROGRAMS / "sampled.py", proxy.url, kind]
        self._process = cluster.enter_context(subprocess.Popen(command, env=cluster.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        cluster.callback(self._process.kill)
        self.undisturbed = self.run("")
        assert not {name: answer for name, answer in self.undisturbed.items() if "error" in answer}

    def run(self, line):
        self._process.stdin.write(f"{line}\n".encode())
        self._process.stdin.flush()
        assert select.select([self._process.stdout], [], [], START)[0]
        return json.loads(self._process.stdout.readline())

    def disturb(self, line):
        before, answers = self._proxy.continued(), self.run(line)
        print(f"{line}: {len(answers)} requests, {self._proxy.continued() - before} continuations")
        different = {name: (want, answers[name]) for name, want in self.undisturbed.items() if answers[name] != want}
        assert not different, json.dumps(different)
        assert self._proxy.continued() > before

    def kill(self, server):
        engines.until(lambda: not any(i["suspect"] for i in self._proxy.instances()))  # after cuts, the victim might get no request
        self.disturb(f"kill {server.pid}")
        engines.until(lambda: not server.running())
        server.kill()


def twice(role, server):
    """Makes one server two instances, so that a cut stream need not wait for a health check."""
    return f"--{role} {server.url} --{role} http://localhost:{server.port}"


def test_a_cut_after_every_event(cluster):
    """The script needs each token before the next step begins, so this server has no overlap scheduler."""
    flags = f"{FLAGS} --enable-response-store --disable-overlap-schedule"
    server = cluster.serve("scripted", "first", flags, SCRIPTED="1")
    proxy = Proxy(cluster, twice("instance", server))
    command = [cluster.env["PYTHON"], PROGRAMS / "cuts.py", proxy.url, server.url]
    with (output := cluster.folder / "results").open("w") as file:
        subprocess.run(command, env=cluster.env, stdout=file, check=True, timeout=4 * START)
    results = list(map(json.loads, output.read_text().splitlines()))
    right = sum(r["right"] for r in results)
    refused, wrong = ([(r["request"], case) for r in results for case in r[kind]] for kind in ("refused", "wrong"))
    print(f"{len(results)} requests: {right} cases gave the undisturbed answer, {len(refused)} an error, and {len(wrong)} a wrong answer")
    assert not wrong and not refused and proxy.continued() > right / 2 > 500
    answers = {r["request"]: r["undisturbed"] for r in results}
    assert not [name for name, answer in answers.items() if name.endswith("_tool") and "Paris" not in json.dumps(answer)]
    assert answers["long_v3_tool"]["finish_reason 0"] == "tool_calls"


def test_kills(cluster):
    """The instances differ in what does not matter to a client."""
    flags = [f"{FLAGS} {PARSERS} --chunked-prefill-size 32", f"{FLAGS} {PARSERS} --page-size 1 --disable-overlap-schedule"]
    servers = [cluster.serve(f"instance{i}", "first", flags[i], forked=False) for i in range(2)]
    proxy = Proxy(cluster, f"{EVENLY} " + " ".join(f"--instance {server.url}" for server in servers))
    rounds = Rounds(proxy, "single")
    for cuts in "6", "40 70":
        rounds.disturb(cuts)
    for kill in range(KILLS):
        victim = servers[kill % 2]
        rounds.kill(victim)
        if kill < KILLS - 1:
            servers[kill % 2] = cluster.serve(f"instance{kill + 2}", "first", flags[kill % 2], victim.port)
            proxy.wait()


def test_the_decoder_of_a_pair(cluster):
    bootstrap = next(PORTS)
    flags = (
        f"{FLAGS} {PARSERS} --disaggregation-transfer-backend mooncake --disaggregation-bootstrap-port {bootstrap} --disaggregation-mode"
    )
    prefiller = cluster.serve("prefill", "first", f"{flags} prefill")
    decoders = [cluster.serve(f"decode{i}", "first", f"{flags} decode") for i in range(2)]
    roles = f"--prefill {prefiller.url} {bootstrap} " + " ".join(f"--decode {d.url}" for d in decoders)
    proxy = Proxy(cluster, f"--protocol sglang {EVENLY} {roles}")
    rounds = Rounds(proxy, "pair")
    for cuts in "6", "40 70", "97":
        rounds.disturb(cuts)
    rounds.kill(decoders[0])
    relay = cluster.enter_context(Relay(decoders[1]))
    relayed = Proxy(cluster, f"--protocol sglang --prefill {prefiller.url} {bootstrap} --decode {relay.url}")
    requests = wholes.for_pairs(wholes.requests("sglang", [], model="m"))
    wholes.check_cuts(relayed.url, Relay, requests)
    assert relayed.continued() >= len(requests)


def test_kills_of_decoders_behind_smg(cluster):
    """SMG has the settings of deploy/rbg/sglang.yaml."""
    bootstrap = next(PORTS)
    flags = f"{FLAGS} --disaggregation-transfer-backend mooncake --disaggregation-bootstrap-port {bootstrap} --disaggregation-mode"
    prefiller = cluster.serve("prefill", "first", f"{flags} prefill")
    decoders = [cluster.serve(f"decode{i}", "first", f"{flags} decode") for i in range(2)]
    cluster.wait(prefiller, *decoders)
    stack = cluster.enter_context(routers.Stack(cluster.folder))
    recipe = re.findall(r"- (--(?:\S*policy|health-|cb-|disable-)\S*)", (engines.ROOT / "deploy/rbg/sglang.yaml").read_text())
    pairs = ["--pd-disaggregation", "--prefill", prefiller.url, bootstrap, *(f"--decode={d.url}" for d in decoders)]
    router = stack.router("smg", [], *pairs, *recipe)
    routers.await_workers(router, 3)
    proxy = stack.proxy(f"--router={router.url}")
    bodies = [{"model": "m", "frequency_penalty": 0.5}, {"model": "m", "regex": "[a-z ]{200}"}]
    asks = [(path, body) for path in ("/v1/completions", "/v1/chat/completions") for body in bodies]
    wanted = [routers.Stream(proxy.url, path, 120, **body).result() for path, body in asks]
    assert routers.serry("drill", proxy.url, "--routes=chat,completions").returncode == 0  # SMG cannot continue responses
    for kill in range(KILLS):
        victim, before = decoders[kill % 2], routers.continued(proxy)
        streams = [routers.Stream(proxy.url, path, 120, **body) for path, body in asks * 2]
        cluster.until(lambda streams=streams, victim=victim: any(s.events > 3 and s.worker == victim.url for s in streams))
        victim.kill()
        streams += [routers.Stream(proxy.url, path, 120, **body) for path, body in asks]  # SMG has not noticed yet
        assert [stream.result() for stream in streams] == wanted * 3
        print(f"kill {kill + 1}: {(count := routers.continued(proxy) - before)} streams were continued")
        assert count
        if kill < KILLS - 1:
            decoders[kill % 2] = cluster.serve(f"decode{kill + 2}", "first", f"{flags} decode", victim.port)
            cluster.wait(decoders[kill % 2])
            cluster.until(lambda victim=victim: routers.chosen(proxy.url, model="m") == victim.url)


def stream(server, record=None, **fields):
    """Returns the status of an instance's answer to the proxy's request for a stream, its notes by their kind, and its text."""
    body = {"model": "m", "prompt": "hi", "max_tokens": 8, "temperature": 0, "stream": True} | fields
    headers = {"Content-Type": "application/json", "X-Serry-Resume": "replay" if record else "record", "X-Serry-Notes": "state"}
    status, answer = request(server.port, "POST", "/v1/completions", body | ({"serry_resume": record} if record else {}), **headers)
    if status != 200:
        return status, {}, answer.get("error", answer)["message"]  # SGLang has both forms
    notes, lines = {}, answer.decode().splitlines()
    for kind, _, rest in (line.removeprefix(": serry ").partition(" ") for line in lines if line.startswith(": serry ")):
        notes.setdefault(kind, []).append(rest)
    return status, notes, "".join(json.loads(line[6:])["choices"][0]["text"] for line in lines if line.startswith("data: {"))


def test_which_instance_continues_a_stream(cluster):
    (copy := cluster.folder / "copy").symlink_to(cluster.models / "first")
    first = cluster.serve("first", "first", f"{FLAGS} --enable-return-hidden-states --admin-api-key admin")
    flags = f"{FLAGS} --incremental-streaming-output --context-length 64 --tokenizer-worker-num 2 --admin-api-key admin"
    other = cluster.serve("other", copy, flags, forked=False)  # uvicorn starts new Pythons
    cluster.wait(first, other)

    def record(**fields):
        _, notes, text = stream(first, **fields)
        return {"chunks": [json.loads(c.partition(" ")[2]) for c in notes["chunk"][:4]], "state": json.loads(notes["state"][-1])}, text

    begun, text = record()
    assert stream(other, begun)[::2] == (200, text)
    assert stream(other, begun, prompt="ho")[::2] == (409, "the new instance has another tokenizer or chat template")
    assert "other settings" in stream(other, begun, presence_penalty=1)[2]
    assert stream(other, record(max_tokens=100)[0], max_tokens=100)[0] in (400, 409)
    assert "not in the new instance's vocabulary" in stream(other, begun | {"chunks": [{"tokens": [10**9]}]})[2]
    assert stream(first, return_hidden_states=True)[1]["obstacle"] == ["it uses return_hidden_states"]
    assert stream(first, custom_params={"serry_resume": "[]"})[2] == text

    check_less_room(first, other)
    post(first.port, "/update_weights_from_disk", {"model_path": str(cluster.models / "retrained")}, Authorization="Bearer admin")
    assert "other weights" in stream(first, begun)[2] and "other weights" in stream(other, record()[0])[2]
    assert stream(first, begun | {"any_weights": True})[0] == 200
    post(other.port, "/update_weights_from_disk", {"model_path": str(cluster.models / "retrained")}, Authorization="Bearer admin")
    begun, text = record()
    assert stream(other, begun)[::2] == (200, text), "both have taken the same update"
    check_pause(other)


def check_less_room(large, small):
    for digits in 20, 80:
        chat = {"path": "/v1/chat/completions", "messages": [{"role": "user", "content": "hi"}], "max_tokens": None}
        chat["regex"] = f"[0-9]{{{digits}}}"
        whole, _ = protocol.read(protocol.open_stream(large.url, **chat))
        with pytest.raises(OSError, match="409"):
            protocol.open_stream(small.url, begun := protocol.beginning(whole, 4), **chat)
        rest, events = protocol.read(protocol.open_stream(small.url, begun | {"less_room": True}, **chat))
        assert rest["state"] == whole["state"] and rest["chunks"] == whole["chunks"][4:][: len(rest["chunks"])]
        if digits == 20:
            assert events[-1]["choices"][0]["finish_reason"] == "stop"
        else:
            assert len(rest["chunks"]) > 30 and "has room for" in events[-1]["error"]["message"]


# The lines have ids, statistics, caches that a prefill fills, what was sent, and what the plugin sets earlier than SGLang.
RETRACTED_ONLY = """rid cache_request_handle.rid filler_seed
    _cache_breakdown arrival_processed_tokens grammar.grammar_stats grammar_key grammar_wait_ct request_stats retraction_count
    best_match_node last_host_node full_untruncated_fill_ids logit_bias_entries penalty_index
    detokenize_header_sent send_token_offset
    serry weight_version_events grammar.current_token"""
OF_THE_INSTANCE = "id e2e_latency response_sent_to_client_ts num_retractions cached_tokens cached_tokens_details"


@pytest.mark.parametrize("backend", ["xgrammar", "llguidance"])
def test_a_resumed_request_equals_a_retracted_one(cluster, backend):
    """The weights get another version at the retraction."""
    server = cluster.serve("alone", "first", f"{FLAGS} --grammar-backend {backend} --admin-api-key admin").wait()
    labels = itertools.count(1)

    def retract():
        engines.until(lambda: request(server.port, "GET", "/v1/loads?include=core")[1]["loads"][0]["num_used_tokens"] > 16)
        protocol.call(f"{server.url}/pause_generation", {"mode": "retract"}).close()
        protocol.call(f"{server.url}/update_weight_version", {"new_version": str(next(labels)), "abort_all_requests": False}).close()
        protocol.call(f"{server.url}/continue_generation", {}).close()

    for sampling in {"regex": "[0-9]{300}"}, {"ignore_eos": True, "logit_bias": {"2": 100}, "presence_penalty": 1}:
        fields = {"path": "/generate", "text": "hi", "sampling_params": sampling | {"temperature": 0, "max_new_tokens": 310}}
        streams = protocol.check_like_preempted(server.url, cluster.folder, retract, RETRACTED_ONLY, **fields)
        wanted, got = (events[-1].pop("meta_info") | events[-1] | dict.fromkeys(OF_THE_INSTANCE.split()) for _, events in streams)
        assert got == wanted and len(got["weight_versions"]) == 2


def check_pause(server):
    for mode in "in_place", "abort":
        protocol.call(f"{server.url}/pause_generation", {"mode": mode}).close()
        for _ in range(10):  # any tokenizer worker may answer
            protocol.await_state(server.url, "paused")
        protocol.call(f"{server.url}/continue_generation", {}).close()
        protocol.await_state(server.url)


def test_the_queue_and_the_states_of_an_instance(cluster):
    server = cluster.serve("alone", "first", f"{FLAGS} --max-running-requests 1 --admin-api-key admin").wait()

    def waiting():
        return request(server.port, "GET", "/v1/loads?include=core")[1]["loads"][0]["num_waiting_reqs"]

    protocol.check_queue_order(server.url, waiting, 4000)
    check_pause(server)
    pids = {name[:13]: pid for pid, name, group, _, _ in sessions.processes() if group == server.pid}
    os.kill(pids["sglang::detok"], signal.SIGSTOP)
    protocol.await_state(server.url, stalled=True)
    os.kill(pids["sglang::detok"], signal.SIGCONT)
    protocol.await_state(server.url)

    with protocol.open_stream(server.url, max_tokens=4000, ignore_eos=True) as running:
        os.kill(pids["sglang::sched"], signal.SIGSTOP)
        protocol.await_state(server.url, stalled=True)
        os.kill(server.pid, signal.SIGTERM)
        protocol.await_state(server.url, "draining", stalled=True)
        assert request(server.port, "GET", "/health")[0] == 503

        os.kill(server.pid, signal.SIGQUIT)  # as a rank does after an exception
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            running.read()
        assert not engines.listens(server.port) and server.running(), "SGLang still waits for its dumps"
