"""Sends the same requests to real engines and through serry proxy, and compares the answers."""

import contextlib
import http.client
import io
import json
import re
import time
import wave
from concurrent.futures import ThreadPoolExecutor

import pytest
from installs import ROOT, copy_model, more_packages, package, variables
from instances import INSIDE, VLLM, SGLang, until
from kills import VLLM_FLAGS
from queued_clients import Benchmark, SDKs
from routers import Stack, Stream, serry

pytestmark = pytest.mark.long

HELLO = [{"role": "user", "content": "Hello"}]
GREEDY = {"model": "tiny", "temperature": 0}
TEXT, CHAT = GREEDY | {"prompt": "Hello", "max_tokens": 6}, GREEDY | {"messages": HELLO, "max_tokens": 6}
RESPONSE = GREEDY | {"input": "Hello", "max_output_tokens": 16}
NATIVE = {"text": "Hello", "sampling_params": {"temperature": 0, "max_new_tokens": 6}}
DOCUMENTS = {"model": "tiny", "query": "Hello", "documents": ["a", "b"]}
PAIR = {"model": "tiny", "text_1": "a", "text_2": "b"}
INPUT = {"model": "tiny", "input": ["Hello", "world"]}
LABELS = {"model": "tiny", "query": "Hello", "items": ["a", "b"], "label_token_ids": [5, 6]}
OLLAMA = {"model": "tiny", "stream": False, "options": {"temperature": 0, "num_predict": 6}}


def both(path, body):
    return [(path, body), (path, body | {"stream": True})]


GENERATING = [
    *both("/v1/completions", TEXT),
    *both("/v1/completions", TEXT | {"prompt": ["Hello", "world"], "logprobs": 1}),
    *both("/v1/chat/completions", CHAT),
    *both("/v1/messages", CHAT),
    *both("/v1/responses", RESPONSE | {"store": False}),
    *both("/invocations", CHAT),
    ("/v1/messages/count_tokens", {"model": "tiny", "messages": HELLO}),
    ("/tokenize", {"model": "tiny", "prompt": "Hello"}),
    ("/detokenize", {"model": "tiny", "tokens": [5, 6]}),
    ("/v1/models", None),
    ("/ping", None),
]
CALLS = {
    "vllm": [
        *GENERATING,
        *both("/v1/chat/completions", CHAT | {"request_id": "own-1"}),
        *both("/inference/v1/generate", {"token_ids": [5, 6], "sampling_params": {"temperature": 0, "max_tokens": 4}}),
        ("/v1/completions", TEXT | {"logit_bias": {"5": -float("inf")}}),
        ("/v1/chat/completions/batch", CHAT | {"messages": [HELLO, HELLO]}),
        ("/v1/chat/completions/render", CHAT),
        ("/v1/completions/render", TEXT),
        ("/v1/messages/render", CHAT),
        ("/v1/responses/render", RESPONSE),
        ("/generative_scoring", LABELS),
        ("/tokenizer_info", None),
        ("/version", None),
    ],
    "sglang": [
        *GENERATING,
        *both("/generate", NATIVE),
        ("PUT /generate", NATIVE),
        ("/generate", NATIVE | {"text": ["a", "b"], "rid": ["own-1", "own-2"]}),
        *both("/v1/chat/completions", CHAT | {"rid": "own-3"}),
        ("/v1/score", LABELS),
        ("/v1/tokenize", {"model": "tiny", "prompt": "Hello"}),
        ("/v1/detokenize", {"model": "tiny", "tokens": [5, 6]}),
        ("/v1/models/tiny", None),
        ("/parse_function_call", {"text": "a", "tools": [], "tool_call_parser": "qwen"}),
        ("/separate_reasoning", {"text": "<think>a</think>b", "reasoning_parser": "deepseek-r1"}),
        ("/vertex_generate", {"instances": [{"text": "Hello"}], "parameters": {"sampling_params": NATIVE["sampling_params"]}}),
        ("/api/chat", OLLAMA | {"messages": HELLO}),
        ("/api/generate", OLLAMA | {"prompt": "Hello"}),
        ("/api/show", {"model": "tiny"}),
        ("/api/tags", None),
    ],
    "vllm, embeddings": [
        ("/v1/embeddings", INPUT),
        ("/v1/embeddings", INPUT | {"encoding_format": "base64"}),
        ("/v1/embeddings", INPUT | {"encoding_format": "bytes"}),
        ("/v2/embed", {"model": "tiny", "texts": ["Hello"]}),
        ("/pooling", INPUT),
        ("/invocations", INPUT),
    ],
    "vllm, reranking": [
        *((path, DOCUMENTS) for path in ("/rerank", "/v1/rerank", "/v2/rerank")),
        *((path, PAIR) for path in ("/score", "/v1/score")),
        ("/classify", INPUT),
    ],
    "vllm, audio": [
        (f"/v1/audio/{task}", {"model": "tiny", "language": "en", "stream": streamed, "max_completion_tokens": 5})
        for task in ("transcriptions", "translations")
        for streamed in (False, True)
    ],
    "sglang, embeddings": [("/v1/embeddings", INPUT), ("/encode", {"text": "Hello"}), ("/classify", {"text": "Hello"})],
}
UNCOMPARED = """/v1/realtime /v1/decisions /v1/systemone /v1/classify /v1/conversations/* /cohere/v2/chat
/cohere/v2/chat/render /v1/chat/completions/derender /v1/completions/derender /inference/v1/render_fingerprint""".split()
"""These need a kind of model, a package or a router that the test does not have."""

DRAWN = re.compile("id|.*_id|created.*|.*_at|.*_ts|.*time.*|.*latency|.*duration|.*throughput|metrics")
"""Matches the members that differ between any two answers."""


def silence():
    data = io.BytesIO()
    with wave.open(data, "wb") as sound:
        sound.setparams((1, 2, 16000, 0, "NONE", ""))
        sound.writeframes(bytes(16000))
    return data.getvalue()


def upload(fields):
    head = b'--x\r\nContent-Disposition: form-data; name="%s"%s\r\n\r\n%s\r\n'
    parts = [head % (name.encode(), b"", str(value).encode()) for name, value in fields.items()]
    return b"".join([*parts, head % (b"file", b'; filename="a.wav"', silence()), b"--x--\r\n"])


def fixed(value):
    """Returns JSON without the ids and times that an engine has drawn. The client's own ids stay."""
    if isinstance(value, list):
        return [fixed(one) for one in value]
    if isinstance(value, dict):
        return {k: fixed(v) for k, v in value.items() if not DRAWN.fullmatch(k) or "own-" in str(v)}
    return value


def ask(server, route, body=None, headers=None):
    """Returns the status, the content type, and the body or its events."""
    method, _, path = route.rpartition(" ")
    data, kind = None if body is None else json.dumps(body), "application/json"
    if "/audio/" in path:
        data, kind = upload(body), "multipart/form-data; boundary=x"
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=900)) as connection:
        connection.request(method or ("POST" if data else "GET"), path, data, {"Content-Type": kind} | (headers or {}))
        response = connection.getresponse()
        kind, answer = response.headers["Content-Type"] or "", response.read()
    if kind.startswith("text/event-stream"):
        lines = answer.decode().split("\n")
        answer = [fixed(json.loads(x[6:])) if x.startswith("data: {") else x for x in lines if x]
    elif kind.startswith("application/json"):
        answer = fixed(json.loads(answer))
    return response.status, kind, answer


def start(name, folder):
    engine = name.partition(",")[0]
    copy_model(engine, folder, INSIDE / "chat_models.py", uses=[ROOT / "examples/sglang/make_model.py"])
    paths = [more_packages("vllm", "av", "soundfile", "soxr", "cffi", "pycparser", "scipy")] if "audio" in name else []
    env = variables(*paths, package(f"serry_{engine}")) | {"VLLM_ENABLE_RESPONSES_API_STORE": "1"}
    # With one request at a time, the last bits of a result do not depend on how the engine has formed its batches.
    small = "--served-model-name tiny --dtype float32 --enforce-eager --kv-cache-memory-bytes 200000000 --max-num-seqs 1".split()
    alone = ["--max-running-requests=1", "--disable-radix-cache"]
    model, flags = {
        "vllm": ("llama", [*VLLM_FLAGS, "--max-num-seqs=1", "--enable-scale-out", "--enable-tokenizer-info-endpoint"]),
        "vllm, embeddings": ("sentence-transformers/all-MiniLM-L6-v2", small),
        "vllm, reranking": ("cross-encoder/ms-marco-MiniLM-L6-v2", small),
        "vllm, audio": ("openai/whisper-tiny", [*small, "--max-num-batched-tokens=2048"]),
        "sglang": ("llama", [*alone, "--enable-response-store"]),
        "sglang, embeddings": ("llama", [*alone, "--is-embedding"]),
    }[name]
    kind = VLLM if engine == "vllm" else SGLang
    return kind(folder / model if model == "llama" else model, flags, folder / "engine/log", env)


@pytest.fixture(scope="module", params=CALLS)
def stack(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("answers")
    with Stack(folder) as made:
        made.name, made.real = request.param, made.enter_context(start(request.param, folder)).wait()
        made.front = made.proxy(f"--instance={made.real.url}", "--health-timeout=10m")
        made.nginx = made.router("nginx", [made.real], "proxy_http_version 1.1; proxy_read_timeout 1h;")
        yield made


def difference(real, proxy, route, body):
    """An engine merges tokens into one event whenever its server falls behind, so a stream gets a few tries."""
    for _ in range(8 if body and body.get("stream") else 1):
        wanted, got = ask(real, route, body), ask(proxy, route, body)
        if wanted[0] == 200 and got == wanted:
            return None
    return f"{route}\n  direct: {wanted}\n  proxy:  {got}"


def test_the_answers_are_the_same(stack):
    proxies, different = [stack.front, stack.proxy(f"--router={stack.nginx.url}")], []
    for route, body in CALLS[stack.name]:
        ask(stack.real, route, body)  # so that all later requests find the same in the cache
        different += filter(None, (difference(stack.real, proxy, route, body) for proxy in proxies))
    assert not different, "\n".join(different)
    for proxy in proxies:
        assert "attempt failed" not in proxy.log.read_text()


def test_every_route_is_compared():
    compared = {route.split()[-1] for calls in CALLS.values() for route, _ in calls}
    listed = (ROOT / "internal/proxy/clientroutes.txt").read_text().splitlines()
    assert {line for line in listed if line.startswith("/")} - compared == {*UNCOMPARED, "/v1/responses/*"}


@pytest.mark.parametrize("stack", ["vllm, embeddings", "sglang, embeddings"], indirect=True, scope="module")
def test_the_drill_skips_what_does_not_generate(stack):
    drill = serry("drill", "--json", stack.front.url)
    assert drill.returncode == 3 and json.loads(drill.stdout)["instances"][0].get("skipped"), drill.stdout
    assert ask(stack.front, "/v1/embeddings", INPUT)[0] == 200


generating = pytest.mark.parametrize("stack", ["vllm", "sglang"], indirect=True, scope="module")


@generating
def test_stored_responses(stack):
    background = RESPONSE | {"background": True, "stream": stack.name == "vllm", "request_id": "resp_own-1"}
    assert ask(stack.front, "/v1/responses", background)[0] == 200
    until(lambda: ask(stack.real, "/v1/responses/resp_own-1")[2]["status"] in ("completed", "incomplete"), str)
    for route in "/v1/responses/resp_own-1", "/v1/responses/resp_own-1?stream=true&starting_after=3":
        wanted = ask(stack.real, route)
        assert wanted[0] == 200 and ask(stack.front, route) == wanted
    assert ask(stack.front, "POST /v1/responses/resp_own-1/cancel") == ask(stack.real, "POST /v1/responses/resp_own-1/cancel")


@generating
def test_the_client_sees_its_own_id(stack):
    for route, body in both("/v1/completions", TEXT | {"max_tokens": 1}):
        header = {"X-Request-Id": "own-4"}
        assert ask(stack.front, route, body, header) == ask(stack.real, route, body, header)


@contextlib.contextmanager
def full(engine):
    """Other clients keep an engine full. Yields a function that lets some seconds pass, and checks that."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", engine.port, timeout=900)) as others:
        burst = TEXT | {"prompt": ["Hello"] * 400, "max_tokens": 400, "ignore_eos": True, "stream": True}
        others.request("POST", "/v1/completions", json.dumps(burst), {"Content-Type": "application/json"})
        response = others.getresponse()
        response.readline()

        def hold(seconds):
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                assert response.readline()

        yield hold


@generating
def test_a_queue_is_no_failure(stack):
    """Other clients keep the engine full for three times the stall timeout. SGLang opens no stream meanwhile."""
    flags = "--stall-timeout=8s", "--health-timeout=10m"
    proxies = [stack.proxy(f"--instance={stack.real.url}", *flags), stack.proxy(f"--router={stack.nginx.url}", *flags)]
    wanted = Stream(stack.real.url, tokens=5, model="tiny").result()
    whole = [ask(proxy, "/v1/completions", TEXT) for proxy in proxies]  # a router's answer announces the plugin
    pool = stack.enter_context(ThreadPoolExecutor(2))
    with full(stack.real) as hold:
        streams = [Stream(proxy.url, tokens=5, model="tiny") for proxy in proxies]
        answers = [pool.submit(ask, proxy, "/v1/completions", TEXT) for proxy in proxies]
        hold(24)
        assert not any(stream.events or stream.error for stream in streams)
        assert not any(answer.done() for answer in answers)
    assert [answer.result() for answer in answers] == whole
    assert [stream.result() for stream in streams] == [wanted] * 2
    for proxy in proxies:
        assert "attempt failed" not in proxy.log.read_text()


@generating
def test_other_projects_clients_wait_in_a_queue(stack):
    """They must take the proxy's keep-alive. Without it, the nginx before the proxy would end their streams."""
    routed = stack.proxy(f"--router={stack.nginx.url}", "--health-timeout=10m")
    opening = stack.front if stack.name == "vllm" else routed  # SGLang begins a queued stream only behind a router
    paths = {
        "direct": stack.real,
        "proxy": stack.front,
        "proxy, then nginx": routed,
        "nginx, then proxy": stack.router("nginx", [opening], "proxy_http_version 1.1; proxy_read_timeout 40s;"),
    }
    for server in paths.values():
        SDKs(stack, server).texts()  # fills the prefix cache, and lets a router's answer announce the plugin
    with full(stack.real) as hold:
        benchmarks = {name: Benchmark(stack, stack.name, server) for name, server in paths.items()}
        sdks = {name: SDKs(stack, server) for name, server in paths.items()}
        for client in *benchmarks.values(), *sdks.values():
            client.await_requests()
        hold(45)
    reports = {name: benchmark.result() for name, benchmark in benchmarks.items()}
    for name, report in reports.items():
        done = f"{report['completed']} of {benchmarks[name].requests} requests"
        print(f"{stack.name}, {name}: {done}, each after {min(report['ttfts']):.0f} s or more")
    for name, report in reports.items():
        assert report["completed"] == benchmarks[name].requests, report["errors"]
        assert report["output_lens"] == reports["direct"]["output_lens"] and min(report["ttfts"]) > 10
        assert sdks[name].texts() == sdks["direct"].texts() and all(sdks[name].texts())
