"""Unmodified SGLang: with each of its uses of Mooncake, it answers as a single instance does."""

import base64
import functools
import io
import itertools
import os
import random
import signal
import struct
import subprocess
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import engines
import pytest
from installs import missing
from instances import PORTS
from mooncake._library import serry_file
from pools import request
from sglang_servers import ask, generate, new_cluster, post

pytestmark = pytest.mark.long


def text(number, repeat=1):
    """Returns a prompt that shares no page with another number's, so that a prefix cache never replaces a transfer."""
    return f"{number:03d} The quick brown fox jumps over the lazy dog while the moon rises over the lake. " * repeat


def picture(number, width):
    """Returns noise as a PNG image."""
    noise, file = random.Random(number), io.BytesIO(b"\x89PNG\r\n\x1a\n")
    file.seek(0, io.SEEK_END)
    pixels = zlib.compress(b"".join(b"\0" + noise.randbytes(3 * width) for _ in range(112)))
    for chunk in b"IHDR" + struct.pack(">IIB4B", width, 112, 8, 2, 0, 0, 0), b"IDAT" + pixels, b"IEND":
        file.write(struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)))
    return {"type": "image_url", "image_url": {"url": "data:image/png;base64," + base64.b64encode(file.getvalue()).decode()}}


def chat(content):
    return {"messages": [{"role": "user", "content": content}]}


TEXTS = [
    {"prompt": text(0, 3)},
    {"prompt": text(1, 3), "stream": True},
    chat(text(2)),
    chat(text(3)) | {"stream": True, "logprobs": False},
    {"prompt": text(4), "max_tokens": 1},
    {"prompt": list(range(10, 90))},
    {"prompt": [text(5), text(6, 2)]},
    {"prompt": text(7, 20)},
    *({"prompt": text(10 + n, 1 + n % 4)} for n in range(8)),
]
LONG_TEXTS = [{"prompt": text(20 + n, 5 + 3 * n)} for n in range(4)]
IMAGES = [chat([*(picture(10 * n + i, 112 * (1 + n % 3)) for i in range(1 + n % 2)), {"type": "text", "text": text(n)}]) for n in range(6)]
PROMPTS = [text(30 + n, 1 + n % 3) for n in range(16)]

ELASTIC = "--elastic-ep-backend mooncake --moe-a2a-backend mooncake --deepep-mode low_latency --enable-dp-lm-head --moe-dense-tp-size 1"


@pytest.fixture
def cluster(tmp_path):
    with new_cluster(tmp_path) as made:
        yield made


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """Returns the answers of a single instance, which has ended before the servers of a test start."""

    @functools.cache
    def answers(model):
        with new_cluster(tmp_path_factory.mktemp(model)) as cluster:
            single = cluster.serve("single", model)
            cluster.wait(single)
            if model == "moe":
                return [generate(single.port, prompt) for prompt in PROMPTS]
            return [ask(single.port, body) for body in (IMAGES if model == "vision" else TEXTS + LONG_TEXTS)]

    return answers


def compare(port, bodies, wanted):
    """Sends the first half of the requests one by one, and the rest together."""
    half = len(bodies) // 2
    answers = [ask(port, body) for body in bodies[:half]]
    with ThreadPoolExecutor(8) as pool:
        answers += pool.map(functools.partial(ask, port), bodies[half:])
    gap = max(got.check(want) for got, want in zip(answers, wanted[: len(bodies)], strict=True))
    print(f"{len(answers)} answers: log-probabilities differ by at most {gap:.1e}")
    return answers


def start_pair(cluster, prefill_flags="", query=""):
    """Returns a prefiller, and the port of a proxy for it and a decoder."""
    bootstrap, port = next(PORTS), next(PORTS)
    flags = f"--disaggregation-transfer-backend mooncake --disaggregation-bootstrap-port {bootstrap} --disaggregation-mode"
    prefiller, decoder = (
        cluster.serve("prefill", "llama", f"{flags} prefill {prefill_flags}"),
        cluster.serve("decode", "llama", f"{flags} decode"),
    )
    cluster.wait(prefiller, decoder)
    command = f"proxy --protocol sglang --port {port} --prefill {prefiller.url}{query} {bootstrap} --decode {decoder.url}"
    proxy = cluster.enter_context(subprocess.Popen([serry_file("serry"), *command.split()]))
    cluster.callback(proxy.kill)
    cluster.until(lambda: engines.listens(port) and request(port, "GET", "/readyz")[0] == 200)
    return prefiller, port


@pytest.mark.parametrize("plugin", [False, True])
def test_prefill_and_decode_behind_the_proxy(cluster, reference, plugin):
    if not plugin:
        cluster.env["SGLANG_PLUGINS"] = "none"
    wanted, (prefiller, port) = reference("llama"), start_pair(cluster, "--admin-api-key admin")
    compare(port, TEXTS, wanted)
    assert generate(port, TEXTS[0]["prompt"]).texts == wanted[0].texts
    common, said = {"model": "tiny", "temperature": 0}, wanted[2].texts[0]
    for path, body, read in (
        ("/v1/messages", TEXTS[2] | {"max_tokens": 12}, lambda answer: answer["content"][0]["text"]),
        ("/v1/responses", {"input": text(2), "max_output_tokens": 12}, lambda answer: answer["output"][0]["content"][0]["text"]),
    ):
        assert read(post(port, path, common | body)) == said
        stream = post(port, path, common | body | {"stream": True})
        assert b"delta" in stream and b"event: error" not in stream
    assert post(port, "/generate", {"text": "a", "sampling_params": {"max_new_tokens": 3}, "stream": True}).endswith(b"[DONE]\n\n")
    assert post(port, "/tokenize", {"model": "tiny", "prompt": "Hello"})["tokens"]
    assert request(port, "POST", "/v1/completions", {"model": "tiny", "prompt": "a", "n": 2})[1]["error"]["code"] == "unsupported_n"

    # A prefill that outlasts three health checks. SGLang's own wait for it, and the plugin's do not.
    post(prefiller.port, "/slow_down", {"forward_sleep_time": 30}, Authorization="Bearer admin")
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(ask, port, LONG_TEXTS[0])
        if plugin:
            cluster.until(lambda: prefiller.logged("run_batch sleep"))
        else:
            cluster.until(lambda: request(port, "GET", "/readyz")[0] == 503)
        post(prefiller.port, "/slow_down", {"forward_sleep_time": None}, Authorization="Bearer admin")
        answer.result().check(wanted[len(TEXTS)])
    cluster.until(lambda: request(port, "GET", "/readyz")[0] == 200)


def test_a_pause_of_the_decoder_fails_no_request(cluster, reference):
    """SGLang would shun the decoder after one failed write. The pause begins while the prefiller has eight requests for it."""
    wanted = reference("llama")[8 : len(TEXTS)]
    cluster.env |= {"SERRY_LINKS": "tcp", "SGLANG_DISAGGREGATION_QUEUE_SIZE": "12", "SGLANG_DISAGGREGATION_THREAD_POOL_SIZE": "12"}
    prefiller, port = start_pair(cluster, "--admin-api-key admin")
    decoder = cluster.servers[-1]
    ask(port, TEXTS[0])
    slow_down = functools.partial(post, prefiller.port, "/slow_down", Authorization="Bearer admin")
    slow_down({"forward_sleep_time": 2})
    with ThreadPoolExecutor(8) as pool:
        answers = [pool.submit(ask, port, body) for body in TEXTS[8:]]
        cluster.until(lambda: prefiller.logged("run_batch sleep"))
        time.sleep(1)
        decoder.signal(signal.SIGSTOP)
        resume = threading.Timer(10, decoder.signal, [signal.SIGCONT])
        resume.start()
        slow_down({"forward_sleep_time": None})
        resume.join()
        for answer, want in zip(answers, wanted, strict=True):
            answer.result().check(want)
    assert not prefiller.logged("Failed to send kv chunk") and not prefiller.logged("mooncake.engine:")
    ask(port, TEXTS[1]).check(reference("llama")[1])


def test_data_parallel_prefiller_behind_the_proxy(cluster, reference):
    wanted, events = reference("llama")[len(TEXTS) :], next(PORTS)
    config = f'{{"publisher":"zmq","endpoint":"tcp://*:{events}"}}'
    _, port = start_pair(cluster, f"--dp-size 2 --kv-events-config {config}", f"?events={events}")

    def ranks():
        return [i for i in request(port, "GET", "/instances")[1] if i["role"] == "prefill"]

    cluster.until(lambda: [(i["events"], i["reports_load"]) for i in ranks()] == [(True, True)] * 2)
    compare(port, LONG_TEXTS, wanted)
    time.sleep(3)  # until only the events count
    again = compare(port, LONG_TEXTS[::-1], wanted[::-1])[::-1]
    assert all(answer.cached_tokens >= len(body["prompt"]) - 32 for answer, body in zip(again[2:], LONG_TEXTS[2:], strict=True))
    assert all(i["cached_tokens"] and not i["unconfirmed_prompts_ratio"] for i in ranks())


def test_hierarchical_cache(cluster, reference):
    if not os.path.exists("/usr/include/openssl/sha.h"):  # SGLang compiles an extension that hashes the pages
        missing("OpenSSL's headers are missing: install libssl-dev")
    wanted = reference("llama")[len(TEXTS) :]
    flags = "--enable-hierarchical-cache --hicache-storage-backend mooncake --hicache-io-backend direct"
    flags += " --hicache-mem-layout page_first_direct --hicache-storage-prefetch-policy wait_complete"
    env = {"MOONCAKE_MASTER": cluster.address, "MOONCAKE_LOCAL_HOSTNAME": "127.0.0.1", "MOONCAKE_GLOBAL_SEGMENT_SIZE": str(64 << 20)}
    admin = next(PORTS)
    cluster.start_master(f"--metrics_port={admin}")
    writer, reader = (cluster.serve(name, "llama", flags, forked=False, **env) for name in ("writer", "reader"))
    cluster.wait(writer, reader)

    def keys():
        return len(request(admin, "GET", "/get_all_keys")[1].splitlines())

    before = keys()
    compare(writer.port, LONG_TEXTS, wanted)
    pages = [(len(body["prompt"]) - 1) // 16 for body in LONG_TEXTS]
    cluster.until(lambda: keys() >= before + 2 * sum(pages))  # K and V, which are written in the background
    loaded = [answer.cached_tokens for answer in compare(reader.port, LONG_TEXTS, wanted)]
    print(f"tokens from the store: {loaded}")
    assert all(tokens >= 16 * (n - 1) for tokens, n in zip(loaded, pages, strict=True))


def test_weights_from_a_remote_instance(cluster, reference):
    wanted = reference("llama")
    seed = cluster.serve(
        "seed", "llama", f"--remote-instance-weight-loader-start-seed-via-transfer-engine --engine-info-bootstrap-port {next(PORTS)}"
    )
    cluster.wait(seed)
    empty = cluster.folder / "without weights"
    empty.mkdir()
    for file in (cluster.models / "llama").iterdir():
        if file.suffix != ".safetensors":
            (empty / file.name).symlink_to(file)
    loader = "--remote-instance-weight-loader"
    flags = f"--load-format remote_instance {loader}-backend transfer_engine --engine-info-bootstrap-port {next(PORTS)}"
    copy = cluster.serve("copy", empty, f"{flags} {loader}-seed-instance-ip 127.0.0.1 {loader}-seed-instance-service-port {seed.port}")
    cluster.wait(copy)
    compare(copy.port, TEXTS, wanted)


def test_encoder_disaggregation(cluster, reference):
    wanted = reference("vision")
    encoder = cluster.serve("encoder", "vision", "--encoder-only --encoder-transfer-backend mooncake")
    language = cluster.serve("language", "vision", f"--language-only --encoder-transfer-backend mooncake --encoder-urls {encoder.url}")
    cluster.wait(encoder, language)
    compare(language.port, IMAGES, wanted)


class Client(threading.Thread):
    """Sends one request after another to a rank, or with None to whichever SGLang chooses. The first failure ends it."""

    def __init__(self, cluster, port, rank, wanted):
        super().__init__(daemon=True)
        self.cluster, self.port, self.rank, self.wanted = cluster, port, rank, wanted
        self.ranks, self.gap, self.longest, self.error, self.stopping = [], 0, 0, None, False
        cluster.callback(setattr, self, "stopping", True)
        self.start()

    def run(self):
        try:
            for prompt, want in itertools.cycle(zip(PROMPTS, self.wanted, strict=True)):
                if self.stopping:
                    return
                began = time.monotonic()
                answer = generate(self.port, prompt, self.rank)
                self.gap, self.longest = max(self.gap, answer.check(want)), max(self.longest, time.monotonic() - began)
                self.ranks.append(answer.rank)
        except Exception as error:
            self.error = error

    def check(self):
        if self.error is not None:
            raise self.error

    def finish(self):
        self.stopping = True
        self.join()
        self.check()
        summary = f"{len(self.ranks)} answers from ranks {sorted(set(self.ranks))}, the slowest in {self.longest:.1f} s"
        print(f"{summary}: log-probabilities differ by at most {self.gap:.1e}")


def serve_until(cluster, clients, condition):
    def met():
        for client in clients:
            client.check()
        return condition()

    cluster.until(met)


def serve_some(cluster, clients, count=8):
    """Waits until each client has had so many more answers."""
    goals = [len(client.ranks) + count for client in clients]
    serve_until(cluster, clients, lambda: all(len(client.ranks) >= goal for client, goal in zip(clients, goals, strict=True)))


def finish(cluster, clients):
    for client in clients:
        client.finish()
    cluster.check_running()
    assert not [server.log for server in cluster.servers if server.logged("evicted") or server.logged("Evicted")]


def test_a_rank_is_killed_and_recovered(cluster, reference):
    wanted = reference("moe")
    flags = f"{ELASTIC} --dist-init-addr 127.0.0.1:{next(PORTS)} --chunked-prefill-size 384 --enable-eplb --ep-num-redundant-experts 6"
    flags += " --tp-size 3 --attn-dp-size 3 --nnodes 3 --node-rank"
    nodes = [cluster.serve(f"node{n}", "moe", f"{flags} {n}") for n in (1, 2)]
    cluster.until(lambda: all(node.logged("server_args=") for node in nodes))  # each checks that the ports of node 0 are free
    head = cluster.serve("node0", "moe", f"{flags} 0")
    cluster.wait(head)

    *clients, victim = (Client(cluster, head.port, rank, wanted) for rank in (0, 2, 1))
    serve_some(cluster, [*clients, victim])
    nodes[0].kill()
    victim.stopping = True  # its last request ends with 503
    serve_some(cluster, clients)
    unpinned = Client(cluster, head.port, None, wanted)
    serve_some(cluster, [*clients, unpinned])
    assert set(unpinned.ranks) == {0, 2}

    # SGLang admits it only while it serves requests.
    cluster.serve("replacement", "moe", f"{flags} 1 --elastic-ep-join-mode recover", forked=False)
    serve_until(cluster, [*clients, unpinned], lambda: 1 in unpinned.ranks)
    clients += [unpinned, Client(cluster, head.port, 1, wanted)]
    serve_some(cluster, clients, len(PROMPTS))
    finish(cluster, clients)
    assert [set(client.ranks) for client in clients] == [{0}, {2}, {0, 1, 2}, {1}]


def test_scale_up(cluster, reference):
    wanted = reference("moe")
    flags = f"{ELASTIC} --dist-init-addr 127.0.0.1:{next(PORTS)} --enable-eplb --ep-num-redundant-experts 2"
    flags += " --max-ep-size 3 --load-balance-method round_robin"
    head = cluster.serve("head", "moe", f"{flags} --tp-size 2 --attn-dp-size 2 --chunked-prefill-size 256 --admin-api-key test")
    cluster.wait(head)
    clients = [Client(cluster, head.port, rank, wanted) for rank in (0, None)]
    serve_some(cluster, clients)
    finish(cluster, clients)

    # Under load SGLang's ranks can get this request in different steps, and then wait for each other. The rank joins under load.
    post(head.port, "/scale_elastic_ep", {"new_ep_size": 3}, Authorization="Bearer test")
    clients = [Client(cluster, head.port, rank, wanted) for rank in (0, None)]
    joining = "--elastic-ep-join-mode scale --elastic-ep-join-rank-offset 2 --elastic-ep-initial-size 2"
    joiner = cluster.serve("joiner", "moe", f"{flags} --tp-size 1 --chunked-prefill-size 128 --nnodes 2 --node-rank 1 {joining}")

    def prefills():  # the answers of a rank that was added do not report its number
        return joiner.log.read_text(errors="replace").count("Prefill batch")

    serve_until(cluster, clients, prefills)
    before = prefills()
    clients.append(Client(cluster, head.port, 2, wanted))
    serve_some(cluster, clients, len(PROMPTS))
    finish(cluster, clients)
    assert prefills() - before >= len(clients[-1].ranks)
