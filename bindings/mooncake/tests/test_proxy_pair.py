"""serry proxy in front of one prefiller and one decoder of unmodified vLLM, with each of its protocols."""

import contextlib
import http.client
import json
import random
import re
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import engines
import protocol as plugin
import pytest
from engines import until
from installs import missing, package
from instances import PORTS
from mooncake._library import serry_file
from pools import request
from test_proxy import BLOCK, GRANITE, story
from test_vllm import EXAMPLE, Server, environment, make_model

pytestmark = pytest.mark.long

JSON = {"Content-Type": "application/json"}
LONG = 2000  # tokens, which take some seconds to generate


class Engine(Server):
    def transfer_config(self):
        if self.cluster.protocol == "nixl":
            return {"kv_connector": "NixlConnector", "kv_role": self.role, "kv_buffer_device": "cpu"}
        return super().transfer_config() | {"kv_connector_extra_config": {"num_workers": 2}}  # four leaked pulls would stop it

    def metric(self, name):
        text = request(self.port, "GET", "/metrics")[1].decode()
        return sum(map(float, re.findall(rf"^vllm:{name}\{{.*\}} (\S+)$", text, re.M)))


class Deployment(contextlib.ExitStack):
    """A tiny model, and the engines and proxies that serve it."""

    def __init__(self, folder, *model_flags, protocol="mooncake"):
        super().__init__()
        self.folder, self.protocol = folder, protocol
        make_model(folder, *model_flags)
        paths = [engines.ROOT / "build/nixl"] if protocol == "nixl" else []
        if paths and not paths[0].exists():
            missing("NIXL is missing: run scripts/nixl.sh")
        self.env = environment(EXAMPLE / "cpu", *paths)

    def engine(self, role, *flags, **env):
        return Engine(self, role).start("--enable-prompt-tokens-details", *flags, **env)

    def proxy(self, *flags):
        """Returns the port of a new proxy, once that is ready."""
        port = next(PORTS)
        process = self.enter_context(subprocess.Popen([serry_file("serry"), "proxy", "--port", str(port), *flags]))
        self.callback(process.kill)
        until(lambda: engines.listens(port) and request(port, "GET", "/readyz")[0] == 200)
        return port


@pytest.fixture(scope="module", params=["mooncake", "mooncake --enable-scale-out", "nixl"], ids=["default", "aborts", "nixl"])
def pair(request, tmp_path_factory):
    protocol, *flags = request.param.split()
    with Deployment(tmp_path_factory.mktemp(protocol), "--tokenizer", GRANITE, protocol=protocol) as d:
        d.aborts = request.param != "mooncake"
        bootstrap = str(next(PORTS))
        d.env |= {"VLLM_MOONCAKE_BOOTSTRAP_PORT": bootstrap, "VLLM_ENABLE_RESPONSES_API_STORE": "1", "UCX_NET_DEVICES": "lo"}
        flags += ["--max-model-len", "8192"]
        d.prefiller, d.decoder = (
            d.engine(role, *flags, VLLM_NIXL_SIDE_CHANNEL_PORT=str(next(PORTS))) for role in ("kv_producer", "kv_consumer")
        )
        d.prefiller.wait()
        d.decoder.wait()
        d.port = d.proxy("--protocol", d.protocol, "--prefill", d.prefiller.url, bootstrap, "--decode", d.decoder.url)
        yield d


def post(port, path, body, **headers):
    """Returns the answer, or the events of a stream."""
    status, data = request(port, "POST", path, {"model": "model", "temperature": 0} | body, **JSON, **headers)
    assert status == 200, data
    return [json.loads(line[6:]) for line in data.splitlines() if line.startswith(b"data: {")] if body.get("stream") else data


def completion(port, text, stream):
    options = {"stream": True, "stream_options": {"include_usage": True}} if stream else {}
    parts = post(port, "/v1/completions", {"prompt": text, "max_tokens": 8} | options)
    parts = parts if stream else [parts]
    usage = parts[-1]["usage"]
    return (
        "".join(c["text"] for part in parts for c in part["choices"]),
        usage["prompt_tokens"],
        usage["prompt_tokens_details"]["cached_tokens"],
    )


def response(port, text, stream):
    answer = post(port, "/v1/responses", {"input": text, "max_output_tokens": 8, "stream": stream})
    if stream:
        assert answer[0]["type"] == "response.created"
        answer = answer[-1]["response"]
    return (
        answer["output"][0]["content"][0]["text"],
        answer["usage"]["input_tokens"],
        answer["usage"]["input_tokens_details"]["cached_tokens"],
    )


def message(port, text, stream):
    answer = post(port, "/v1/messages", {"messages": [{"role": "user", "content": text}], "max_tokens": 8, "stream": stream})
    if stream:
        assert answer[-1]["type"] == "message_stop"
        answer = {"content": [{"text": "".join(e.get("delta", {}).get("text", "") for e in answer)}], "usage": answer[-2]["usage"]}
    usage = answer["usage"]
    cached = usage["cache_read_input_tokens"]
    return answer["content"][0]["text"], usage["input_tokens"] + usage.get("cache_creation_input_tokens", 0) + cached, cached


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("ask", [completion, response, message])
def test_text_and_cached_tokens(pair, ask, stream):
    prompt, pulled = story(f"{ask.__name__} {stream}"), pair.decoder.metric("external_prefix_cache_hits_total")
    text, tokens, cached = ask(pair.port, prompt, stream)
    assert text and cached <= 2 * BLOCK < tokens / 2  # chats begin with the template's system prompt
    until(lambda: pair.decoder.metric("external_prefix_cache_hits_total") - pulled >= tokens - cached - 1)
    assert ask(pair.port, prompt, stream) == (text, tokens, (tokens - 1) // BLOCK * BLOCK)
    assert ask(pair.prefiller.port, prompt, stream)[:2] == (text, tokens)


def test_other_routes(pair):
    tokens = post(pair.port, "/tokenize", {"prompt": "Hello, world"})["tokens"]
    assert post(pair.port, "/detokenize", {"tokens": tokens})["prompt"] == "Hello, world"
    assert post(pair.port, "/v1/messages/count_tokens", {"messages": [{"role": "user", "content": "Hi"}]})["input_tokens"] > 1
    first = post(pair.port, "/v1/responses", {"input": story(1), "max_output_tokens": 4})
    assert request(pair.port, "GET", f"/v1/responses/{first['id']}")[1]["output"] == first["output"]
    second = post(pair.port, "/v1/responses", {"input": "Go on.", "max_output_tokens": 4, "previous_response_id": first["id"]})
    assert second["usage"]["input_tokens"] > first["usage"]["input_tokens"]
    assert request(pair.port, "GET", "/v1/responses/unknown")[0] == 404
    assert [(i["models"], i["reports_load"]) for i in request(pair.port, "GET", "/instances")[1]] == [(["model"], True)] * 2


def test_the_load_of_other_clients(pair):
    def others():
        return next(i for i in request(pair.port, "GET", "/instances")[1] if i["role"] == "decode")["other_requests"]

    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", pair.decoder.port)) as client:
        client.request("POST", "/v1/completions", json.dumps({"prompt": "a", "max_tokens": LONG, "ignore_eos": True, "n": 2}), JSON)
        until(lambda: others() == 2)
    until(lambda: others() == 0)


def test_requests_that_the_engines_refuse(pair):
    for stream in [False, True] * 3:
        assert request(pair.port, "POST", "/v1/completions", {"prompt": [5] * 9000, "stream": stream}, **JSON)[0] == 400
    assert completion(pair.port, story(3), False)[0]


def test_a_decode_ends_with_its_client(pair):
    for stream in (False, True) if pair.aborts else (True,):
        before = pair.decoder.metric("generation_tokens_total")
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", pair.port)) as client:
            client.request("POST", "/v1/completions", json.dumps({"prompt": "a", "max_tokens": LONG, "ignore_eos": True, "stream": stream}))
            until(lambda before=before: pair.decoder.metric("generation_tokens_total") > before)
        until(lambda: not pair.decoder.metric("num_requests_running"))
        assert pair.decoder.metric("generation_tokens_total") - before < LONG / 2


def test_clients_that_disconnect(pair):
    """A third of the clients leave, at moments from the first milliseconds to the time that an answer takes."""
    durations = [1.0]

    def one(number):
        chance = random.Random(number)
        body = {"prompt": story(1000 + number) * chance.randint(1, 4), "max_tokens": 12, "ignore_eos": True, "stream": number % 2 == 0}
        began = time.monotonic()
        if number % 3:
            answer = post(pair.port, "/v1/completions", body)
            durations.append(time.monotonic() - began)
            return (answer[-1] if body["stream"] else answer)["choices"][0]["finish_reason"]
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", pair.port)) as client:
            client.request("POST", "/v1/completions", json.dumps(body), JSON)
            time.sleep(durations[-1] * chance.random() ** 3)

    with ThreadPoolExecutor(8) as pool:
        reasons = list(pool.map(one, range(200)))
    assert reasons == ["length" if number % 3 else None for number in range(200)]
    assert b'failed_attempts_total{reason="instance' not in request(pair.port, "GET", "/metrics")[1]

    def usage():
        post(pair.port, "/v1/completions", {"prompt": "a", "max_tokens": 1})  # vLLM frees blocks and reports only with a step
        time.sleep(1)
        return [engine.metric("kv_cache_usage_perc") for engine in (pair.prefiller, pair.decoder)]

    deadline = time.monotonic() + 60
    while (used := usage()) != [0, 0]:
        assert time.monotonic() < deadline, f"KV usage of the prefiller and the decoder: {used}"


def test_the_prefiller_exits_after_the_handover(pair, monkeypatch):
    """This ends the pair, so it comes last."""
    monkeypatch.setattr(engines, "PATIENCE", 600)
    before = pair.decoder.metric("generation_tokens_total")
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(post, pair.port, "/v1/completions", {"prompt": story(2), "max_tokens": LONG, "ignore_eos": True})
        until(lambda: pair.decoder.metric("generation_tokens_total") > before)
        time.sleep(2)  # for a health check
        pair.prefiller.kill()
        until(lambda: request(pair.port, "GET", "/readyz")[0] == 503)
        assert not answer.done()
        assert answer.result()["usage"]["completion_tokens"] == LONG
    pair.close()  # pytest would keep the last pair beside the following tests, and an idle NIXL worker spins


@pytest.mark.parametrize(("architecture", "ranks"), [("llama", 1), ("gemma3_text", 1), ("llama", 2)])
def test_predicted_cached_tokens(tmp_path, architecture, ranks):
    """Conversations share three system prompts, and together they are several times as large as the cache."""
    with Deployment(tmp_path, "--architecture", architecture) as d:
        events, chance = next(PORTS), random.Random(1)
        flags = ["--kv-events-config", json.dumps({"enable_kv_cache_events": True, "publisher": "zmq", "endpoint": f"tcp://*:{events}"})]
        flags += ["--max-model-len", "2048", "--kv-cache-memory-bytes", str(24 << 20), "--data-parallel-size", str(ranks)]
        engine = d.engine(None, *flags, "--api-server-count", "1")
        engine.wait()
        port = d.proxy("--instance", f"{engine.url}?events={events}")
        until(lambda: [i["events"] for i in request(port, "GET", "/instances")[1]] == [True] * ranks)

        def words(low, high):
            return "".join(chance.choices("abcdefgh ", k=chance.randint(low, high)))

        systems, conversations, found = [words(100, 300) for _ in range(3)], [], []
        for number in range(200):
            recent = [c for c in conversations[-30:] if len(c) < 1500]
            history = chance.choice(recent if recent and chance.random() < 0.6 else systems)
            prompt = history + words(50, 300)
            answer = post(port, "/v1/completions", {"prompt": prompt, "max_tokens": 4}, **{"X-Request-Id": str(number)})
            conversations = [c for c in conversations if c != history] + [prompt + answer["choices"][0]["text"]]
            predicted = request(port, "GET", f"/decisions/{number}")[1]["attempts"][0]["prefill"]["cached_tokens"]
            found.append((predicted, answer["usage"]["prompt_tokens_details"]["cached_tokens"]))
        wrong = [(predicted, true) for predicted, true in found if abs(predicted - true) > BLOCK]
        print(f"{architecture}, {ranks} ranks: {len(wrong)} of {len(found)} predictions are off by more than a block: {wrong}")
        assert len(wrong) <= 0.05 * len(found) and sum(true > BLOCK for _, true in found) > len(found) / 2
        assert all(i["cached_tokens"] and i["unconfirmed_prompts_ratio"] < 0.1 for i in request(port, "GET", "/instances")[1])


def test_heartbeats_count_a_wait_for_kv_blocks(tmp_path):
    """The engine makes steps meanwhile, which must not make the wait look like a queue."""
    with Deployment(tmp_path, "--tokenizer", GRANITE) as d, socket.create_server(("127.0.0.1", 0)) as silent:
        d.env = environment(EXAMPLE / "cpu", package("serry_vllm"))
        decoder = d.engine("kv_consumer")
        decoder.wait()
        lost = {"do_remote_prefill": True, "do_remote_decode": False, "transfer_id": "xfer-1", "remote_engine_id": "gone"}
        lost["remote_bootstrap_addr"] = f"http://127.0.0.1:{silent.getsockname()[1]}"
        body = {"model": "model", "prompt": "Hello " * 100, "stream": True, "kv_transfer_params": lost}
        headers = {"X-Serry-Resume": "record", "X-Request-Id-Serry-Heartbeat": "0.2"}
        with plugin.call(f"{decoder.url}/v1/completions", body, headers) as stream:
            beats = (float(line.split()[2]) for line in stream if line.startswith(b": serry-heartbeat"))
            assert any(stalled >= 2 and float(plugin.report(decoder.url)["X-Serry-Stalled"]) == 0 for stalled in beats)
