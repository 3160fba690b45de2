"""A stream that moves loads its KV blocks from the store, and no other model does."""

import itertools
import json
import random
import shutil

import pytest
import torch
from instances import until
from loopback import free_port
from servers import CORES, get, needs_vllm, tiny_model
from stores import BLOCK, STORE, Pool, Proxy, generate, metric, post

pytestmark = [pytest.mark.long, needs_vllm, pytest.mark.usefixtures("eager_sampler")]

CONTEXT = 4000
PROMPT = random.Random(0).choices(range(3, 259), k=CONTEXT - 200)
TRAINED_PROMPT = random.Random(0).choices(range(1000, 30000), k=CONTEXT - 40)
SHORT = PROMPT[: 4 * BLOCK + 1]
TOKENS = 900  # the stream moves after 200 and after 450 of them
EXACT = ["--dtype", "float32"]


def stored(pool):
    return metric(f"http://{pool.status}", "serry_store_objects")


def loads(pool, writer, reader, salt):
    """Returns how many tokens of a prompt one server loads after another has computed and stored it."""
    objects, counts = stored(pool), reader.counts()
    generate(writer.url, SHORT, 1, salt)
    until(lambda: stored(pool) >= objects + 4, writer.log.read_text, 120)
    generate(reader.url, SHORT, 1, salt)
    loaded, _ = reader.since(counts)
    until(lambda: loaded or stored(pool) >= objects + 8, reader.log.read_text, 120)  # under keys of its own
    return loaded


def check_continuation(what, server, counts, context):
    loaded, computed = server.since(counts)
    print(f"\nafter {what}, {loaded} tokens were loaded and {computed} computed again, in blocks of {BLOCK}")
    assert loaded + computed >= context and computed <= 3 * BLOCK


class Trainer:
    """Publishes multiples of a checkpoint, and switches servers through vLLM's routes."""

    def __init__(self, pool, model):
        import serry.weights

        data = bytearray((model / "model.safetensors").read_bytes())
        start = 8 + int.from_bytes(data[:8], "little")
        header = {name: entry for name, entry in json.loads(data[8:start]).items() if name != "__metadata__"}
        self.tensors = {
            name: torch.frombuffer(data[start:][slice(*entry["data_offsets"])], dtype=torch.float32).view(entry["shape"])
            for name, entry in header.items()
        }
        self.publisher = pool.enter_context(serry.weights.Publisher(self.tensors, stall=60))

    def publish(self, version, factor):
        self.publisher.publish(version, {name: factor * tensor for name, tensor in self.tensors.items()})

    def switch(self, server):
        version = self.publisher.version
        post(f"{server.url}/start_weight_update").close()
        post(f"{server.url}/update_weights", {"update_info": {"version": version, "peers": [self.publisher.address]}}).close()
        post(f"{server.url}/finish_weight_update", {"weight_version": str(version)}).close()
        assert json.loads(get(f"{server.url}/weight_info")) == {"weight_version": str(version)}


class TestInstances:
    """Two instances of one model, and one of other weights, all in folders of the same name. The tests run in this order."""

    @pytest.fixture(scope="class")
    @classmethod
    def fleet(cls, tmp_path_factory):
        folder = tmp_path_factory.mktemp("instances")
        model = tiny_model(folder / "original", "llama")
        copy, tuned = (shutil.copytree(model, folder / name / "model") for name in ("copy", "tuned"))
        weights = bytearray((tuned / "model.safetensors").read_bytes())
        weights[len(weights) // 2 // 4 * 4 + 3] ^= 0x80  # the sign of one number
        (tuned / "model.safetensors").write_bytes(weights)
        flags = STORE, *EXACT, "--weight-transfer-config", '{"backend": "serry"}', "--additional-config", '{"serry_weights": {"stall": 60}}'
        with Pool() as pool:
            yield pool, *pool.start(folder).servers(a=(model, CORES[0], *flags), b=(copy, CORES[1], *flags), c=(tuned, CORES[0], *flags))

    def test_only_the_same_weights_share_blocks(self, fleet):
        pool, first, second, tuned = fleet
        assert all("the cache_prefix of this model's KV blocks is serry-" in server.log.read_text() for server in (first, tuned))
        assert "" != first.fingerprint() == second.fingerprint() != tuned.fingerprint()
        assert loads(pool, first, second, "same") == 4 * BLOCK
        assert loads(pool, first, tuned, "other") == 0

    def test_a_drain(self, fleet):
        pool, first, second, _ = fleet
        proxy, counts = Proxy(pool, first, second), second.counts()
        moved, _ = generate(proxy.url, PROMPT, TOKENS, "drain", {200: lambda: proxy.move(first, second)})
        check_continuation("a drain", second, counts, CONTEXT)
        assert moved == generate(first.url, PROMPT, TOKENS, "undisturbed")[0]

    def test_weight_updates(self, fleet):
        pool, first, second, _ = fleet

        def moves(salt):
            proxy, before = Proxy(pool, first, second), metric(second.url, "vllm:generation_tokens_total")
            generate(proxy.url, SHORT, TOKENS, salt, {1: lambda: proxy.move(first, second)})
            return metric(second.url, "vllm:generation_tokens_total") > before

        other, trainer = (Trainer(pool, pool.folder / "copy/model") for _ in range(2))
        other.publish(1, 0.99)
        other.switch(second)
        other.publisher.close()
        assert loads(pool, first, second, "checkpoint") == 0
        trainer.publish(1, 1.01)
        trainer.switch(first)
        assert loads(pool, first, second, "jobs") == 0 and not moves("another job")
        trainer.publish(2, 1.02)
        trainer.switch(second)
        assert loads(pool, first, second, "versions") == 0 and moves("the next version")
        trainer.switch(first)
        assert loads(pool, first, second, "one version") == 4 * BLOCK

    def test_a_kill_after_a_drain(self, fleet):
        """The first instance can load the second one's tokens only if that has saved them."""
        pool, first, second, _ = fleet
        proxy, counts = Proxy(pool, first, second), []

        def kill():
            counts.extend(first.counts())
            proxy.fail_over(second, first)

        moved, _ = generate(proxy.url, PROMPT, TOKENS, "kill", {200: lambda: proxy.move(first, second), 450: kill})
        check_continuation("a drain and a kill", first, counts, CONTEXT + 250)
        assert moved == generate(first.url, PROMPT, TOKENS, "undisturbed again")[0]


def test_decoders(tmp_path):
    """The connectors are those of the chart with store.decodeCache."""

    def connectors(role, store):
        both = [{"kv_connector": "MooncakeConnector", "kv_role": role}, store]
        return {"kv_connector": "MultiConnector", "kv_role": role, "kv_connector_extra_config": {"connectors": both}}

    prefill = connectors("kv_producer", {"kv_connector": "MooncakeStoreConnector", "kv_role": "kv_both"})
    decode = connectors("kv_consumer", STORE | {"kv_role": "kv_consumer"}) | {"kv_load_failure_policy": "recompute"}
    model, bootstrap = tiny_model(tmp_path / "original", "llama"), str(free_port())
    with Pool() as pool:
        pool.start(tmp_path).variables.setenv("VLLM_MOONCAKE_BOOTSTRAP_PORT", bootstrap)
        prefiller, first, second = pool.servers(
            p=(model, CORES[1], prefill, *EXACT), a=(model, CORES[0], decode, *EXACT), b=(model, CORES[1], decode, *EXACT)
        )
        proxy, counts = Proxy(pool, first, second, role="--decode", flags=["--prefill", prefiller.url, bootstrap]), []
        undisturbed, _ = generate(proxy.url, PROMPT, TOKENS, "undisturbed")

        def kill():
            check_continuation("a decoder's drain", second, (0, 0), CONTEXT)
            counts.extend(first.counts())
            proxy.fail_over(second, first)

        moved, _ = generate(proxy.url, PROMPT, TOKENS, "moved", {200: lambda: proxy.move(first, second), 450: kill})
        check_continuation("a decoder's kill", first, counts, CONTEXT + 250)
        assert moved == undisturbed
        assert sum(prefiller.counts()) == 2 * len(PROMPT)  # no continuation has come to it


def trained_servers(pool):
    """Returns two servers with the store, and one without."""
    common = "HuggingFaceTB/SmolLM2-135M-Instruct", ",".join(CORES)
    return pool.servers(a=(*common, STORE), b=(*common, STORE), c=(*common, None))


def pause(pool, source, target):
    """Kills the server of a stream of the trained model, and returns the longest wait for a later token."""
    proxy = Proxy(pool, source, target)
    _, times = generate(proxy.url, TRAINED_PROMPT, 70, "pause", {40: lambda: proxy.fail_over(source, target)})
    return max(later - earlier for earlier, later in itertools.pairwise(times[39:]))


def test_a_trained_model(tmp_path):
    """A stream goes on where the store is. A second one goes on where there is none."""
    with Pool() as pool:
        first, second, plain = trained_servers(pool.start(tmp_path))
        counts = second.counts()
        pause(pool, first, second)
        check_continuation("the kill", second, counts, CONTEXT)
        proxy = Proxy(pool, second, plain)
        generate(proxy.url, TRAINED_PROMPT[:100], 70, "plain", {40: lambda: proxy.fail_over(second, plain)})
