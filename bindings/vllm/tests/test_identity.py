"""What makes two instances the same model, and lets them share KV blocks. One long test checks the stand-in for vLLM's configuration."""

import json
import os
import random
import subprocess
from types import SimpleNamespace

import pytest
import torch
from _serry_plugin import checkpoint
from _serry_plugin.versions import label, same_lineage
from serry_vllm._resume import core, identity, store, versions
from servers import VENV, environment, needs_vllm, tiny_model

TENSORS = {f"layers.{i}.qkv": random.Random(i).randbytes(96 << 10) for i in range(12)}
STORE = {"kv_connector": "MooncakeStoreConnector"}


def save(file, tensors):
    header, offset = {"__metadata__": {"written to": str(file)}}, 0
    for name, data in tensors.items():
        header[name] = {"dtype": "U8", "shape": [len(data)], "data_offsets": [offset, offset := offset + len(data)]}
    text = json.dumps(header).encode()
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(len(text).to_bytes(8, "little") + text + b"".join(tensors.values()))
    return file.parent


def config(source, hf=None, sampling=None, load_format="auto", ranks=1, local=1, connector=None, **fields):
    model = {"model": str(source), "model_weights": "", "revision": None, "dtype": "bfloat16", "max_model_len": 100}
    model |= dict.fromkeys(["quantization", "quantization_config", "logits_processors", "disable_sliding_window", "multimodal_config"])
    model["hf_config"] = SimpleNamespace(to_dict=lambda: {"_name_or_path": str(source), "rope_theta": 1e4} | (hf or {}))
    model |= {"get_diff_sampling_param": lambda: sampling or {}, "try_get_generation_config": dict}
    sizes = dict.fromkeys(["pipeline_parallel_size", "decode_context_parallel_size", "prefill_context_parallel_size"], 1)
    return SimpleNamespace(
        model_config=SimpleNamespace(**model | fields),
        load_config=SimpleNamespace(load_format=load_format, download_dir=None),
        cache_config=SimpleNamespace(cache_dtype="auto", block_size=16, prefix_caching_hash_algo="sha256", kv_cache_layout="LBHNC"),
        parallel_config=SimpleNamespace(tensor_parallel_size=ranks, data_parallel_size_local=local, **sizes),
        device_config=SimpleNamespace(device_type="cpu"),
        kv_transfer_config=connector and SimpleNamespace(**{"kv_connector_extra_config": {}} | connector),
        weight_transfer_config=None,
    )


def of(*arguments, **options):
    return identity.of_model(config(*arguments, **options))


@pytest.fixture
def model(tmp_path):
    return save(tmp_path / "first/model/model.safetensors", TENSORS)


@pytest.fixture
def small_budget(monkeypatch):
    """Leaves each tensor the one page that it gets in a very large checkpoint."""
    monkeypatch.setattr(checkpoint, "_BUDGET", 1)


def test_the_same_model_elsewhere(model, tmp_path, small_budget):
    for i, part in enumerate([list(TENSORS.items())[5:], list(TENSORS.items())[:5]]):
        sharded = save(tmp_path / f"sharded/part-{i}.safetensors", dict(part))
    (sharded / "pytorch_model.bin").write_bytes(b"vLLM does not load this")
    others = {"hf": {"transformers_version": "9", "pad_token_id": None}, "sampling": {"max_tokens": 5}, "ranks": 2, "max_model_len": 50}
    assert of(sharded, **others) == of(model)


@pytest.mark.parametrize(
    "change",
    [{"hf": {"rope_theta": 1e6}}, {"dtype": "float16"}, {"quantization": "fp8"}, {"sampling": {"temperature": 0.6}}],
    ids=["override", "dtype", "quantization", "sampling"],
)
def test_another_configuration(model, change):
    assert of(model, **change).config != of(model).config and of(model, **change).weights == of(model).weights


def test_the_length_counts_only_with_longrope(model):
    rope = {"rope_parameters": {"rope_type": "longrope"}}
    assert of(model, hf=rope, max_model_len=4096) != of(model, hf=rope, max_model_len=8192)


@pytest.mark.parametrize("third", range(3))
def test_a_lora_on_one_part_of_a_fused_tensor(model, tmp_path, small_budget, third):
    size = 32 << 10
    merged = {name: data[: third * size] + bytes(size) + data[(third + 1) * size :] for name, data in TENSORS.items()}
    assert of(save(tmp_path / "merged/model.safetensors", merged)).weights != of(model).weights


def test_any_one_tensor(model, tmp_path, small_budget):
    tuned = [of(save(tmp_path / name / "model.safetensors", TENSORS | {name: data[::-1]})) for name, data in TENSORS.items()]
    assert len({of(model), *tuned}) == len(TENSORS) + 1


def test_little_of_a_terabyte_is_read(tmp_path, monkeypatch):
    size, read, pread = 1 << 30, [], os.pread
    text = json.dumps({str(i): {"dtype": "U8", "shape": [size], "data_offsets": [i * size, (i + 1) * size]} for i in range(1024)}).encode()
    (tmp_path / "model.safetensors").write_bytes(len(text).to_bytes(8, "little") + text)
    os.truncate(tmp_path / "model.safetensors", 8 + len(text) + 1024 * size)
    monkeypatch.setattr(os, "pread", lambda file, length, offset: read.append(length) or pread(file, length, offset))
    of(tmp_path)
    assert sum(read) == 64 << 20


def test_one_number_in_a_file_of_torch(tmp_path, small_budget):
    def saved(name, number):
        tensor = torch.zeros(2 << 20)
        tensor[12345] = number
        (tmp_path / name).mkdir()
        torch.save({"w": tensor}, tmp_path / name / "pytorch_model.bin")
        (tmp_path / name / "training_args.bin").write_text(name)
        return of(tmp_path / name)

    assert saved("a", 1) == saved("b", 1) != saved("c", 2)


def test_all_parts_of_a_gguf_file(tmp_path):
    def saved(name, second):
        (tmp_path / f"{name}-00001-of-00002.gguf").write_bytes(b"first")
        (tmp_path / f"{name}-00002-of-00002.gguf").write_bytes(second)
        return of(tmp_path / f"{name}-00001-of-00002.gguf", load_format="gguf")

    assert saved("a", b"second") == saved("ab", b"second") != saved("c", b"tuned!")


def test_weights_that_cannot_be_read(tmp_path, model):
    (empty := tmp_path / "empty").mkdir()
    assert of(empty, model_weights="s3://a/m") == of(tmp_path, model_weights="s3://a/m") != of(empty, model_weights="s3://b/m")
    assert of(model, load_format="dummy") == of(empty, load_format="dummy") != of(model)
    assert of(empty) == of(tmp_path) != of(model)
    assert of(empty, local=0) == of(empty, local=0) != of(tmp_path, local=0)  # the engines are on other hosts
    assert of(model, hf={"odd": [{1: 1, "a": 2}]}) != of(model, hf={"odd": [{1: 1, "a": 2}]})
    for damage in b"", b"\xff" * 20, b"\x02" + bytes(7) + b"[]":
        (model / "model.safetensors").write_bytes(damage)
        assert of(model) != of(model)


def test_files_that_are_replaced(model):
    original, loaded, loading = of(model), config(model), config(model)
    identity.of_model(loaded)
    identity.before_load(loading)
    save(model / "model.safetensors", {"other": b"weights"})
    assert identity.of_model(loaded) == original
    assert len({original, of(model), identity.of_model(loading)}) == 3


def adapter(folder, weights=b"weights", **settings):
    folder.mkdir(exist_ok=True)
    (folder / "adapter_model.safetensors").write_bytes(weights)
    (folder / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": str(folder), "targets": ["q", "v"]} | settings))
    return SimpleNamespace(lora_name="adapter", lora_path=str(folder))


def test_adapters(tmp_path):
    first = identity.of_adapter(request := adapter(tmp_path / "a"))
    assert identity.of_adapter(None) == "" != first == identity.of_adapter(adapter(tmp_path / "b", targets=["v", "q"]))
    assert first != identity.of_adapter(adapter(tmp_path / "c", lora_alpha=2))
    second = identity.of_adapter(adapter(tmp_path / "d", b"other weights"))
    adapter(tmp_path / "a", b"other weights")
    assert len({first, second, identity.of_adapter(request)}) == 3  # a worker may have either
    identity.adapter_loaded(request)
    for file in (tmp_path / "a").iterdir():
        file.unlink()
    assert identity.of_adapter(request) == second


def engine(backend=None, origin=None):
    """Returns a patched engine core whose workers have a version of serry.weights, or none."""

    class EngineCore:
        add_request = sleep = collective_rpc = set_weight_version = _attach_weight_version = lambda *_: None

    versions.patch_core(SimpleNamespace(EngineCore=EngineCore))
    instance = EngineCore()
    instance.vllm_config, instance.origin = config("m"), origin
    instance.vllm_config.weight_transfer_config = backend and SimpleNamespace(backend=backend)
    instance.model_executor = SimpleNamespace(collective_rpc=lambda _: [instance.origin])
    return instance


def updated(instance, label=None, origin=None, method="finish_weight_update"):
    instance.origin = origin
    instance.collective_rpc(method)
    if label is not None:
        instance.set_weight_version(label)
    return instance.serry_weight_version()


def test_versions_of_one_job():
    third = updated(engine("serry"), "3", ("job a", "c3"))
    assert label(third) == "3"
    assert same_lineage(third, updated(engine("serry"), "4", ("job a", "c4")))
    assert same_lineage(third, updated(engine("serry"), None, ("job a", "c4")))
    assert same_lineage(third, engine("serry", ("job a", "c3")).serry_weight_version())  # after a restart
    assert not same_lineage(third, updated(engine("serry"), "3", ("job b", "d3")))
    assert not same_lineage(third, updated(engine("nccl"), "3"))
    assert not same_lineage(third, engine("serry").serry_weight_version())
    assert updated(engine("serry"), method="update_weights") == "default"  # that only fetches


@pytest.mark.parametrize("method", ["update_weights", "finish_weight_update", "reload_weights", "update_weights_from_ipc", "load_model"])
def test_updates_by_other_means(method):
    instance = engine("nccl")
    assert len({"default", updated(instance, method=method), updated(instance, method=method), updated(engine("nccl"), method=method)}) == 4
    assert updated(instance, "3", method=method) == "3" != updated(instance, "3", method=method)  # one label for two sets of weights
    assert not same_lineage("3", "4")
    assert updated(engine("nccl"), method="compute_weight_checksums") == "default"


def test_a_sleep_that_discards_the_weights():
    (instance := engine()).sleep(1)
    assert instance.serry_weight_version() == "default"
    instance.sleep(2)
    assert instance.serry_weight_version() != "default"


def test_fingerprints(model, tmp_path, monkeypatch):
    def fingerprint(source=model, connector=STORE, ranks=1, **extra):
        return store.fingerprint(config(source, ranks=ranks, connector=connector and {"kv_connector_extra_config": extra} | connector))

    pair = {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": [{"kv_connector": "MooncakeConnector"}, STORE]}}
    copy, tuned = save(tmp_path / "copy/model/model.safetensors", TENSORS), save(tmp_path / "tuned/model/model.safetensors", {"w": b"1"})
    assert (
        fingerprint(connector=None)
        == fingerprint(connector={"kv_connector": "MooncakeConnector"})
        == fingerprint(enable_lookup=False)
        == ""
    )
    assert "" != fingerprint() == fingerprint(copy) == fingerprint(connector=pair)
    assert fingerprint(store_tp_size=2) == fingerprint(ranks=2, store_tp_size=2)
    different = [fingerprint(), fingerprint(tuned), fingerprint(ranks=2), fingerprint(cache_prefix="mine")]
    (tmp_path / "mooncake.json").write_text('{"master_server_address": "127.0.0.1:1"}')
    monkeypatch.setenv("MOONCAKE_CONFIG_PATH", str(tmp_path / "mooncake.json"))
    assert len({*different, fingerprint()}) == 5


def test_the_cache_prefix(model, tmp_path):
    class MooncakeStoreWorker:
        def __init__(self, vllm_config):
            self.prefix = vllm_config.kv_transfer_config.kv_connector_extra_config.get("cache_prefix")

    def prefix(source, ranks=1, **extra):
        return MooncakeStoreWorker(config(source, ranks=ranks, connector=STORE | {"kv_connector_extra_config": extra})).prefix

    store.patch_worker(SimpleNamespace(MooncakeStoreWorker=MooncakeStoreWorker))
    assert prefix(model) == prefix(save(tmp_path / "copy/model.safetensors", TENSORS))
    assert len({prefix(model), prefix(model, ranks=2), prefix(save(tmp_path / "tuned/model/model.safetensors", {"w": b"1"}))}) == 3
    assert prefix(model, cache_prefix="mine") == "mine"


def test_the_hashes_of_updates_and_adapters(model, tmp_path):
    class MooncakeStoreScheduler:
        def __init__(self, vllm_config):
            self.client, self.weights = SimpleNamespace(lookup=lambda _, __, hashes: hashes[0]), versions.of_engine(vllm_config)

        def get_num_new_matched_tokens(self, request, num_computed_tokens):
            return self.client.lookup(request.request_id, 16, [b"hash"])

        def build_connector_meta(self, _):
            return SimpleNamespace(requests=[SimpleNamespace(req_id="r", block_hashes=[b"hash"])])

        def looks_up(self, lora_request=None, cached=0):
            return self.get_num_new_matched_tokens(SimpleNamespace(request_id="r", lora_request=lora_request), cached)

        def saves(self, *new):
            return self.build_connector_meta(SimpleNamespace(finished_req_ids=(), scheduled_new_reqs=new)).requests[0].block_hashes[0]

    store.patch_scheduler(SimpleNamespace(MooncakeStoreScheduler=MooncakeStoreScheduler))
    scheduler = MooncakeStoreScheduler(settings := config(model, connector=STORE))
    hashes = [scheduler.looks_up()]
    assert scheduler.saves() == hashes[0] == b"hash"
    hashes.append(scheduler.looks_up(adapter(tmp_path / "a")))
    assert scheduler.saves() == hashes[-1]
    identity.adapter_loaded(reloaded := adapter(tmp_path / "a", b"other weights"))
    hashes += [scheduler.saves(), scheduler.looks_up(reloaded)]  # the first is of a request that has run with both
    scheduler.weights.relabel("1")
    hashes.append(scheduler.looks_up())
    assert scheduler.saves() == hashes[-1] and len(set(hashes)) == 5 and all(found.endswith(b"hash") for found in hashes)

    class Scheduler:
        vllm_config = settings

        def reset_prefix_cache(self, succeeds):
            return succeeds

    store.patch_prefix_cache(SimpleNamespace(Scheduler=Scheduler))
    Scheduler().reset_prefix_cache(False)  # vLLM's own cache still has blocks of the checkpoint
    assert scheduler.looks_up(cached=16) == scheduler.saves() == hashes[2]  # only of this request
    Scheduler().reset_prefix_cache(True)
    assert scheduler.looks_up(cached=16) == scheduler.saves() == hashes[-1]
    users = MooncakeStoreScheduler(config(model, connector=STORE | {"kv_connector_extra_config": {"cache_prefix": "mine"}}))
    resumed = SimpleNamespace(prefill_token_ids=None, prompt_token_ids=[1], sampling_params=SimpleNamespace())
    resumed.sampling_params.extra_args = {core.OUTPUT: {"tokens": [2]}}
    assert users.looks_up(reloaded) == users.saves(resumed) == b"hash" and resumed.prefill_token_ids == [1, 2]


REAL = """
import shutil, sys
from huggingface_hub import snapshot_download
from serry_vllm._resume.identity import of_model
from vllm.engine.arg_utils import EngineArgs

def of(model, **arguments):
    return of_model(EngineArgs(model=model, **arguments).create_engine_config())

name, tiny = "HuggingFaceTB/SmolLM2-135M-Instruct", sys.argv[1]
copy = shutil.copytree(snapshot_download(name, allow_patterns=["*.json", "*.txt", "model.safetensors"]), "copy")
assert of(name) == of(copy, max_model_len=100, served_model_name="other", tensor_parallel_size=3)
changes = [{}, {"dtype": "float16"}, {"hf_overrides": {"variant": "b"}}, {"override_generation_config": {"top_k": 3}}]
changes += [{"load_format": "dummy"}]
assert len({of(tiny, **change) for change in changes}) == len(changes)
"""


@pytest.mark.long
@needs_vllm
def test_vllms_own_configuration(tmp_path):
    model = tiny_model(tmp_path / "tiny", "llama")
    subprocess.run([VENV / "bin/python", "-c", REAL, model], cwd=tmp_path, env=environment(), check=True, timeout=900)
