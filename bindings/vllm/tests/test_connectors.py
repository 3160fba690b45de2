"""A prefiller with the chart's connectors starts without the store's master, and keeps no KV events."""

import json
import pathlib
import random

import pytest
from instances import until
from loopback import free_port
from servers import CORES, get, needs_vllm, tiny_model
from stores import BLOCK, Pool, generate, metric, post

pytestmark = [pytest.mark.long, needs_vllm, pytest.mark.usefixtures("eager_sampler")]

BOTH = [
    {"kv_connector": "MooncakeConnector", "kv_role": "kv_producer"},
    {"kv_connector": "MooncakeStoreConnector", "kv_role": "kv_both"},
]
PREFILLER = {"kv_connector": "MultiConnector", "kv_role": "kv_producer", "kv_connector_extra_config": {"connectors": BOTH}}
PROMPT = random.Random(0).choices(range(3, 259), k=4 * BLOCK + 1)


def held_events(server):
    with post(f"{server.url}/collective_rpc", {"method": "held_events"}) as answer:
        return int(json.load(answer)["results"][0])


def test_a_prefiller_outlasts_its_store(tmp_path):
    with Pool() as pool:
        pool.configure(tmp_path)
        pool.variables.setenv("MC_RPC_TIMEOUT_MS", "5000")
        pool.variables.setenv("VLLM_MOONCAKE_BOOTSTRAP_PORT", str(free_port()))
        events = {"enable_kv_cache_events": True, "publisher": "null"}
        flags = ["--dtype=float32", "--kv-events-config", json.dumps(events), "--worker-extension-cls=held_events.Probe"]
        paths = [pathlib.Path(__file__).with_name("probes")]
        (server,) = pool.servers(paths, prefiller=(tiny_model(tmp_path, "llama"), CORES[0], PREFILLER, *flags))
        wanted, _ = generate(server.url, PROMPT, 4, "a")
        assert server.logged("starting without the store")

        pool.start_store()
        until(lambda: server.logged("the store is in use now"), server.log.read_text, 300)
        generate(server.url, PROMPT, 4, "a")
        until(lambda: metric(f"http://{pool.status}", "serry_store_objects") >= 4, server.log.read_text, 120)
        counts = server.counts()
        assert generate(server.url, PROMPT, 4, "a")[0] == wanted
        until(lambda: server.since(counts)[0] == 4 * BLOCK, server.log.read_text, 120)

        def collected():
            generate(server.url, PROMPT[:2], 2, "a")  # a step that saves nothing
            return held_events(server) == 0

        until(collected, server.log.read_text, 120)

        post(f"{server.url}/pause").close()
        assert get(f"{server.url}/health") is not None  # the chart's liveness probe
