"""serry proxy in front of unmodified vLLM, called with the openai client.

Two prefillers publish KV events and share a store; one decoder pulls from them. The model is tiny, with Granite's tokenizer.
"""

import json
import random
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import engines
import openai
import pytest
from engines import until
from instances import PORTS
from mooncake._library import serry_file
from pools import Pool, request
from test_store_consumers import Instance
from test_vllm import EXAMPLE, TOKENS, Server, environment, make_model

pytestmark = pytest.mark.long

GRANITE = "ibm-granite/granite-3.1-1b-a400m-instruct"
BLOCK = 32
WORDS = "the quick brown fox jumps over a lazy dog while moon rises café 你好 42".split()


def story(number):
    """Returns a text of several blocks that shares none with another number's."""
    return f"Story {number}: " + " ".join(random.Random(number).choices(WORDS, k=120))


def conversation(number, *more):
    turns = [("system", story(number)), ("user", "Go on."), *zip(("assistant", "user"), more, strict=False)]
    return [{"role": role, "content": content} for role, content in turns]


def ask(port, prompt, stream=False, **options):
    """Returns the text and the request's id. The client does not retry, so any retry is the proxy's."""
    with openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="key", max_retries=0, timeout=300) as client:
        chat = isinstance(prompt, list)
        api = client.chat.completions if chat else client.completions
        options = {"model": "model", "max_tokens": TOKENS, "temperature": 0, "messages" if chat else "prompt": prompt} | options
        raw = api.with_raw_response.create(stream=stream, **options)
        choices = [part.choices[0] for part in (raw.parse() if stream else [raw.parse()])]
        texts = [(c.delta if stream else c.message).content if chat else c.text for c in choices]
        return "".join(text or "" for text in texts), raw.headers.get("x-request-id")


class Decoder(Instance):
    connector, forked = "MooncakeConnector", True


class Prefiller(Server):
    forked = False  # they share a store

    def __init__(self, cluster, name):
        super().__init__(cluster, "kv_producer")
        self.log = cluster.folder / f"{name}.log"
        self.bootstrap, self.events, self.replay = (next(PORTS) for _ in range(3))

    def transfer_config(self):
        both = [super().transfer_config(), {"kv_connector": "MooncakeStoreConnector", "kv_role": "kv_both"}]
        return {"kv_connector": "MultiConnector", "kv_role": "kv_producer", "kv_connector_extra_config": {"connectors": both}}

    def launch(self):
        events = {"enable_kv_cache_events": True, "publisher": "zmq"}
        events |= {"endpoint": f"tcp://*:{self.events}", "replay_endpoint": f"tcp://*:{self.replay}"}
        own = {"VLLM_MOONCAKE_BOOTSTRAP_PORT": str(self.bootstrap)}
        # With statistics, vLLM 0.32 crashes when MultiConnector has a MooncakeConnector.
        return self.start("--disable-log-stats", "--enable-prompt-tokens-details", "--kv-events-config", json.dumps(events), **own)


class Proxy:
    def __init__(self, cluster, *flags):
        self.port, self.prefillers = engines.free_port(), {p.url: p for p in cluster.prefillers}
        command = [serry_file("serry"), "proxy", "--port", str(self.port), "--decode", cluster.decoder.url, *flags]
        for p in cluster.prefillers:
            command += ["--prefill", f"{p.url}?events={p.events}&replay={p.replay}", str(p.bootstrap)]
        self.process = subprocess.Popen([*command, "--max-model-error", "1"])  # four engines on few cores are unpredictable
        cluster.callback(self.process.kill)
        until(lambda: engines.listens(self.port))
        self.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        assert self.process.wait(60) == 0

    def wait(self):
        until(lambda: sum(i["ready"] and (i["events"] or i["role"] == "decode") for i in self.get("/instances")) == 3)

    def get(self, path):
        return request(self.port, "GET", path)[1]

    def instance(self, url):
        return next(i for i in self.get("/instances") if i["url"] == url)

    def drain(self, url, verb="drain"):
        assert request(self.port, "POST", f"/instances/{verb}?url={url}")[0] == 200

    def ask(self, prompt, **options):
        """Returns the text and the explanation of its routing."""
        text, id = ask(self.port, prompt, **options)
        return text, self.get(f"/decisions/{id}")


class Cluster(Pool):
    def start_all(self):
        make_model(self.folder, "--tokenizer", GRANITE)
        settings = {"metadata_server": "P2PHANDSHAKE", "master_server_address": self.address, "protocol": "tcp", "device_name": ""}
        settings |= {"mode": "standalone-store", "global_segment_size": 0, "local_buffer_size": "64MB"}
        (self.folder / "mooncake.json").write_text(json.dumps(settings))
        self.env = environment(EXAMPLE / "cpu") | {
            "MOONCAKE_CONFIG_PATH": str(self.folder / "mooncake.json"),
            "PYTHONHASHSEED": "0",
            "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache
        }
        self.start_master().owner()
        self.inspector = self.store()
        self.prefillers = [Prefiller(self, name).launch() for name in ("first", "second")]
        self.decoder = Decoder(self, "kv_consumer").start()
        self.single = Server(self).start()
        for server in (*self.prefillers, self.decoder, self.single):
            server.wait()

    def expected(self, prompt):
        text = ask(self.single.port, prompt)[0]
        assert text
        return text


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("proxy")) as c:
        c.start_all()
        yield c


@pytest.fixture
def proxy(cluster):
    with Proxy(cluster) as p:
        yield p


def prefill(explanation):
    return explanation["attempts"][-1]["prefill"]


def reused(explanation):
    """Returns the tokens that the prefiller says it has not computed."""
    return explanation["attempts"][-1]["observed_cached_tokens"]


@pytest.mark.parametrize("stream", [False, True])
def test_a_single_instances_text(cluster, proxy, stream):
    prompts, pulled = [(story, conversation)[i % 2](100 * stream + i) for i in range(8)], cluster.decoder.hits()
    with ThreadPoolExecutor(4) as pool:
        answers = list(pool.map(lambda prompt: proxy.ask(prompt, stream=stream), prompts))
    assert [text for text, _ in answers] == [cluster.expected(prompt) for prompt in prompts]
    assert {prefill(why)["instance"] for _, why in answers} == set(proxy.prefillers)
    assert [len(why["attempts"]) for _, why in answers] == [1] * len(prompts)
    until(lambda: cluster.decoder.hits() - pulled >= sum(why["prompt_tokens"] - 1 for _, why in answers))


def test_other_requests(cluster, proxy):
    assert [model["id"] for model in proxy.get("/v1/models")["data"]] == ["model"]
    with pytest.raises(openai.NotFoundError, match="other"):
        proxy.ask("a", model="other")
    with pytest.raises(openai.BadRequestError, match="context length"):
        proxy.ask(story(0) * 10, stream=True)
    assert proxy.ask(story(200), n=2, temperature=1)[0]
    assert proxy.ask([{"role": "user", "content": "Hi"}], stream=True)[0]
    assert proxy.ask("a")[0] == cluster.expected("a")


@pytest.mark.parametrize(("method", "number"), [("engine", 300), ("tokenizer", 400)])
def test_conversations_stay_with_their_cache(cluster, method, number):
    """The second proxy has routed nothing, so it knows the caches only from the replay of their events."""
    flags = ["--tokenizer", "engine" if method == "engine" else str(cluster.folder / "model")]
    with Proxy(cluster, *flags) as proxy:
        firsts = [proxy.ask(conversation(number + i))[1] for i in range(4)]
    with Proxy(cluster, *flags) as proxy:
        for i, first in enumerate(firsts):
            url, whole = prefill(first)["instance"], first["prompt_tokens"] // BLOCK * BLOCK
            until(lambda url=url: proxy.instance(url)["cached_tokens"])
            again = proxy.ask(conversation(number + i, "Yes.", "And then?"))[1]
            assert again["tokenized_by"] == method
            assert (prefill(first)["cached_tokens"], prefill(again)["instance"], prefill(again)["cached_tokens"]) == (0, url, whole)
            assert reused(again) == whole


def test_salts_and_evictions(proxy):
    def cached(salt):
        why = proxy.ask(story(500), extra_body={"cache_salt": salt})[1]
        return prefill(why)["cached_tokens"], reused(why)

    first = proxy.ask(story(500), extra_body={"cache_salt": "a"})[1]
    url, whole = prefill(first)["instance"], first["prompt_tokens"] // BLOCK * BLOCK
    time.sleep(3)  # until only the events count
    assert cached("a") == (whole, whole)
    assert cached("b") == (0, 0)

    def cleared():
        assert request(proxy.prefillers[url].port, "POST", "/reset_prefix_cache")[0] == 200
        proxy.ask("a")  # vLLM publishes events only with a step
        return proxy.instance(url)["cached_tokens"] == 0

    proxy.drain(next(other for other in proxy.prefillers if other != url))
    until(cleared)


def test_a_hit_on_the_other_prefiller(cluster):
    with Proxy(cluster, "--store-tokens", "30k") as proxy:
        objects = cluster.inspector._client.control("status")[1]["objects"]
        first = proxy.ask(story(600))[1]
        writer, blocks = prefill(first)["instance"], first["prompt_tokens"] // BLOCK
        until(lambda: cluster.inspector._client.control("status")[1]["objects"] >= objects + blocks)
        (other,) = (p for p in cluster.prefillers if p.url != writer)
        longer = story(600) + story(601)
        proxy.drain(writer)
        text, why = proxy.ask(longer)
        assert (prefill(why)["instance"], prefill(why)["fetched_from"]) == (other.url, "store")
        assert prefill(why)["fetched_tokens"] >= blocks * BLOCK
        assert reused(why) == blocks * BLOCK
        assert text == cluster.expected(longer)


def test_prefiller_killed_and_restarted(cluster, proxy):
    """The victim is stopped first, so that it dies with requests in flight."""
    victim, survivor = cluster.prefillers
    prompts = [story(700 + i) for i in range(6)]
    with Proxy(cluster, "--tokenizer", str(cluster.folder / "model")) as direct, ThreadPoolExecutor(len(prompts)) as pool:
        victim.signal(signal.SIGSTOP)
        answers = [pool.submit(direct.ask, prompt, stream=i % 2 == 0) for i, prompt in enumerate(prompts)]
        until(lambda: direct.instance(victim.url)["requests"])
        victim.kill()
        answers = [answer.result() for answer in answers]
    assert [text for text, _ in answers] == [cluster.expected(prompt) for prompt in prompts]
    assert max(len(why["attempts"]) for _, why in answers) == 2

    victim.launch().wait()
    proxy.wait()
    proxy.drain(survivor.url)
    assert proxy.ask(story(800))[0] == cluster.expected(story(800))
