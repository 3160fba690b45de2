"""Unmodified SGLang takes versions from serry.weights, and weights that a trainer writes through the transfer engine."""

import base64
import json
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import groups
import protocol
import pytest
import serry.weights
import torch
from groups import ADMIN, KEY, admin, answers, check, long_stream, variant
from instances import PORTS
from mooncake.engine import TransferEngine
from pools import request
from serry_sglang.weights import UpdateFailed, update
from sglang_servers import generate, new_cluster, post

pytestmark = pytest.mark.long

LISTEN = f"127.0.0.1:{next(PORTS)}"
OPTIONS = json.dumps({"listen": LISTEN, "job": "test"})
NO_NCCL = {"SGLANG_NCCL_SO_PATH": "absent"}  # with tensor parallelism SGLang would use it for CPUs too


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A server, with the tensors of three versions and what it answers when SGLang itself loads them."""
    with new_cluster(tmp_path_factory.mktemp("weights")) as cluster:
        flags = f"--remote-instance-weight-loader-start-seed-via-transfer-engine --engine-info-bootstrap-port {next(PORTS)}"
        made = cluster.serve("first", "llama", f"{flags} --admin-api-key {KEY}", SERRY_SGLANG_WEIGHTS=OPTIONS)
        cluster.wait(made)
        folders, made.tensors = zip(*(variant(cluster.models / "llama", seed) for seed in range(3)), strict=True)
        made.wanted = [groups.answers_from_disk(made.port, folder) for folder in folders[::-1]][::-1]
        assert len({wanted[0].texts[0] for wanted in made.wanted}) == 3
        yield made


def label(server):
    return request(server.port, "GET", "/model_info")[1]["weight_version"]


def send(tensors, servers, version=1):
    with serry.weights.Publisher(tensors, job="test") as publisher:
        publisher.publish(version, tensors)
        update(publisher, servers, api_key=KEY)


def test_tensors_that_do_not_fit_change_nothing(server):
    whole, name = server.tensors[1], "model.layers.1.self_attn.k_proj.weight"
    for tensors, error in (
        ({other: tensor for other, tensor in whole.items() if other != name}, "lack"),
        (whole | {name: torch.zeros(256, 128)}, "with the shape"),
        (whole | {name: whole[name].to(torch.int32)}, "as I32"),
    ):
        with pytest.raises(UpdateFailed, match=error):
            send(tensors, server.url)
    for payload, error in ({}, "version must be"), ({"version": 77}, "NoHolder"):
        body = {"handler": "serry", "payload": payload}
        status, answer = request(server.port, "POST", "/plugin_weight_update", body, **ADMIN, **{"Content-Type": "application/json"})
        assert status == 400 and error in answer["message"]
    check(server.port, server.wanted[0])


def test_a_running_request_goes_on_with_the_new_weights(server):
    answers(server.port)  # fills the prefix cache
    stream = long_stream(server.port, tokens=1500)
    next(stream)
    absent = f"http://127.0.0.1:{next(PORTS)}"
    with pytest.raises(UpdateFailed) as failure:
        send(server.tensors[1] | {"value_head.weight": torch.zeros(3)}, [server.url, absent], version=5)
    assert list(failure.value.errors) == [absent] and label(server) == "5"
    *_, last = stream
    tokens, (old, new) = last["output_ids"], last["meta_info"]["weight_versions"]
    assert len(tokens) == 1500 and new["version"] == "5" and 0 < old["end"] < 1490
    check(server.port, server.wanted[1])

    prompt = post(server.port, "/tokenize", {"model": "tiny", "prompt": groups.PROMPTS[0]})["tokens"] + tokens[: old["end"]]
    admin(server.port, "/flush_cache", {})
    again = post(server.port, "/generate", {"input_ids": prompt, "sampling_params": {"temperature": 0, "max_new_tokens": 8}})
    assert again["output_ids"] == tokens[old["end"] :][:8]


def test_a_paused_server_stays_paused(server):
    stream = long_stream(server.port, tokens=300)
    next(stream)
    admin(server.port, "/pause_generation", {"mode": "in_place"})
    with pytest.raises(UpdateFailed, match="cannot be cleared"):
        send(server.tensors[2], server.url, version=6)
    assert label(server) == "5"
    admin(server.port, "/continue_generation", {})
    list(stream)
    check(server.port, server.wanted[1])


def test_a_restarted_server_gets_the_version_of_its_peers(server):
    send(server.tensors[2], server.url, version=7)  # the trainer ends
    options = json.dumps({"peers": [LISTEN], "job": "test"})
    second = server.cluster.serve("second", "llama", f"--tp-size 2 --admin-api-key {KEY}", SERRY_SGLANG_WEIGHTS=options, **NO_NCCL)
    server.cluster.wait(second)
    assert label(second) == "7"
    check(second.port, server.wanted[2])

    send(server.tensors[1], [server.url, second.url], version=8)
    for port in server.port, second.port:
        check(port, server.wanted[1])
    second.kill()


def recorded(server):
    return protocol.beginning(protocol.read(protocol.open_stream(server.url, model="tiny", ignore_eos=True))[0], 4)


def test_an_update_in_buckets_has_its_label(server):
    admin(server.port, "/begin_weight_update", {})
    for i in range(3):
        data = base64.b64encode(pickle.dumps([(name, t.clone()) for name, t in server.tensors[1].items()][i::3])).decode()
        admin(server.port, "/update_weights_from_tensor", {"serialized_named_tensors": [data], "weight_version": "step"})
    admin(server.port, "/end_weight_update", {})
    assert recorded(server)["state"]["model"]["version"] == "step"


def test_a_copy_of_an_updated_instance_is_not_its_checkpoint(server):
    loader = "--remote-instance-weight-loader"
    flags = f"--load-format remote_instance {loader}-backend transfer_engine --engine-info-bootstrap-port {next(PORTS)}"
    flags += f" {loader}-seed-instance-ip 127.0.0.1 {loader}-seed-instance-service-port {server.port} --admin-api-key {KEY}"
    with server.cluster.serve("copy", "llama", flags, SERRY_SGLANG_WEIGHTS=OPTIONS).wait() as copy:
        check(copy.port, server.wanted[1])
        of_copy, of_checkpoint = (recorded(one)["state"]["model"]["weights"] for one in (copy, server))
        assert of_copy == protocol.report(server.url)["X-Serry-Loaded"] != of_checkpoint


def test_a_trainer_writes_through_the_transfer_engine(server):
    """This is SGLang's own update, in which the trainer writes the parameters in SGLang's layout."""
    session, places = request(server.port, "GET", "/remote_instance_transfer_engine_info?rank=0", **ADMIN)[1][
        "remote_instance_transfer_engine_info"
    ]
    engine, tensors = TransferEngine(), server.tensors[2]
    assert engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0
    fused = {"qkv_proj": ("q_proj", "k_proj", "v_proj"), "gate_up_proj": ("gate_proj", "up_proj")}

    begun = recorded(server)
    admin(server.port, "/pause_generation", {"mode": "retract"})
    admin(server.port, "/begin_weight_update", {})
    for name, (address, count, size) in places.items():
        kind = name.split(".")[-2]
        tensor = torch.cat([tensors[name.replace(kind, part)] for part in fused.get(kind, [kind])])
        assert tensor.nbytes == count * size
        assert engine.register_memory(tensor.data_ptr(), tensor.nbytes) == 0
        assert engine.transfer_sync_write(session, tensor.data_ptr(), address, tensor.nbytes) == 0
        engine.unregister_memory(tensor.data_ptr())
    admin(server.port, "/end_weight_update", {})
    admin(server.port, "/flush_cache", {})
    admin(server.port, "/continue_generation", {})
    check(server.port, server.wanted[2])
    with pytest.raises(OSError, match="409"):
        protocol.open_stream(server.url, begun, model="tiny", ignore_eos=True)

    send(server.tensors[1], server.url, version=9)
    check(server.port, server.wanted[1])


def test_a_busy_pair_takes_versions_and_never_mixes_them(server):
    cluster, bootstrap, running = server.cluster, next(PORTS), threading.Event()
    flags = f"--disaggregation-transfer-backend mooncake --disaggregation-bootstrap-port {bootstrap} --admin-api-key {KEY}"
    flags += " --chunked-prefill-size 32 --grammar-backend llguidance --disaggregation-mode"
    pair = [cluster.serve(role, "llama", f"{flags} {role}", SERRY_SGLANG_WEIGHTS='{"job": "test"}') for role in ("prefill", "decode")]
    prefiller, decoder = (one.wait().url for one in pair)

    def digits(i):
        body = {"text": f"{i} Hello " * 50, "sampling_params": {"temperature": 0, "max_new_tokens": 250, "regex": "[0-9]{200}"}}
        for event in groups.events(port, "/generate", body):
            assert "error" not in event, event
            running.set()
        return len(event["text"]), event["meta_info"]["weight_version"]

    with groups.proxy(cluster, f"--prefill {prefiller} {bootstrap} --decode {decoder}") as port, ThreadPoolExecutor(12) as pool:
        send(server.tensors[2], [prefiller, decoder], version=10)
        streams = pool.map(digits, range(12))
        assert running.wait(300)
        send(server.tensors[1], [prefiller, decoder], version=11)
        assert {(200, "11")} <= set(streams) <= {(200, "10"), (200, "11")}

        publisher = cluster.enter_context(serry.weights.Publisher(server.tensors[2], job="test"))
        publisher.publish(12, server.tensors[2])
        update(publisher, prefiller, api_key=KEY)
        waiting = pool.submit(generate, port, groups.PROMPTS[0])
        body = {"text": "a", "bootstrap_host": "127.0.0.1", "bootstrap_port": bootstrap, "bootstrap_room": 7}
        _, decoded = pool.map(lambda one: request(one.port, "POST", "/generate", body, **{"Content-Type": "application/json"}), pair)
        assert decoded[0] == 503 and "another version" in str(decoded[1]), "the decoder needs no proxy to notice"
        update(publisher, decoder, api_key=KEY)
        waiting.result().check(server.wanted[2][0])
