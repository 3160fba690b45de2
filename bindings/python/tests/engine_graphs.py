"""The CUDA graph classes of vLLM and SGLang, unmodified, for tests.

The whole engines cannot run on the test bed, because they need Triton, DeepGEMM and NCCL. So single modules are loaded from their wheels,
and the modules that those import are mocks.
"""

import contextlib
import functools
import importlib.abc
import importlib.machinery
import subprocess
import sys
import tempfile
import types
import zipfile
from pathlib import Path
from unittest import mock

import gpu_driver
import gpu_torch
import pytest
import torch

VERSIONS = {"vllm": "0.36.0", "sglang": "1.0.1"}
SGLANG_GRAPHS = "sglang.srt.model_executor.runner_backend_utils"


def wheel(engine):
    return Path(__file__).parents[3] / "build" / "engines" / f"{engine}-{VERSIONS[engine]}.whl"


@functools.cache
def reaches_pypi():
    ask = [sys.executable, "-m", "pip", "index", "versions", "--retries", "0", "--timeout", "5", "--no-cache-dir", "pip"]
    return subprocess.run(ask, capture_output=True, timeout=120).returncode == 0


def environment(engine):
    """Downloads the wheel of an engine if necessary. A host with GPUs may have no network, and then skips the test."""
    if engine in VERSIONS and not wheel(engine).exists():
        if gpu_driver.REAL and not reaches_pypi():
            pytest.skip(f"needs {wheel(engine).name} in build/engines, and this host has no access to PyPI")
        wheel(engine).parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=wheel(engine).parent) as folder:
            download = [sys.executable, "-m", "pip", "download", "--no-deps", "--only-binary", ":all:", "--dest", folder]
            download += ["--python-version", "3.13"]  # SGLang has no wheel for a later Python
            subprocess.run([*download, f"{engine}=={VERSIONS[engine]}"], check=True, timeout=1800)
            next(Path(folder).glob("*.whl")).replace(wheel(engine))
    return {}


class Importer(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Loads the real modules from the wheels, and makes up all other modules of the engines."""

    real = set()

    def find_spec(self, name, path, target=None):
        return importlib.machinery.ModuleSpec(name, self, is_package=name not in self.real) if name.split(".")[0] in VERSIONS else None

    def exec_module(self, module):
        name = module.__name__
        if name in self.real:
            with zipfile.ZipFile(wheel(name.split(".")[0])) as files:
                exec(compile(files.read(name.replace(".", "/") + ".py"), name, "exec"), vars(module))
            return

        def attribute(key):
            if key.startswith("__") or f"{name}.{key}" in self.real:
                raise AttributeError(key)
            return vars(module).setdefault(key, mock.MagicMock(name=key))

        module.__getattr__ = attribute


@functools.cache
def install():
    sys.meta_path.insert(0, Importer())


def real(name):
    install()
    Importer.real.add(name)
    return importlib.import_module(name)


def mocked(name, **attributes):
    install()
    vars(importlib.import_module(name)).update(attributes)


def sglang_graphs():
    from serry import _graphs

    other_devices = dict.fromkeys(["is_hip", "is_mlu", "is_musa", "is_npu", "is_xpu"], lambda: False)
    mocked("sglang.srt.utils", get_device_module=lambda: torch.cuda, **other_devices)
    mocked(f"{SGLANG_GRAPHS}.weak_ref_tensor", weak_ref_tensors=_graphs.weak)
    real(f"{SGLANG_GRAPHS}.breakable_cuda_graph.capture_recorder")
    return real(f"{SGLANG_GRAPHS}.breakable_cuda_graph.breakable_cuda_graph")


@contextlib.contextmanager
def capture(engine, pool):
    """Captures on the current stream, and gives an object with the method replay. The engine "own" is the tests' small recorder."""
    if engine == "sglang":
        module = sglang_graphs()
        graph = module.BreakableCUDAGraph()
        context = module.BreakableCUDAGraphCapture(graph, pool, torch.cuda.current_stream())
    elif engine == "vllm":
        graph = context = real("vllm.compilation.breakable_cudagraph").BreakableCUDAGraphCapture(pool)
    else:
        graph = context = gpu_torch.BreakableGraph(pool)
    with context:
        yield graph


def sglang_layer(layer):
    """Makes a whole layer a break, as SGLang's DeepEPMoE.forward does."""
    return sglang_graphs().eager_on_graph(layer)


def vllm_layer(rank, size, store, max_tokens, hidden, local_experts, compute):
    """Returns a layer that uses vLLM's classes for the backend mooncake_ep, and a function that returns vLLM's mask of lost ranks."""

    class Manager:
        def __init__(self, _, group):
            self.rank, self.world_size, self.tcp_store_group = rank, size, group

    names, moe = types.SimpleNamespace, "vllm.model_executor.layers.fused_moe"
    types_of_results = dict.fromkeys(["FusedMoEPrepareAndFinalizeModular", "ReceiverType", "PrepareResultType"], object)
    mocked(f"{moe}.modular_kernel", ExpertTokensMetadata=names, **types_of_results)
    mocked(f"{moe}.topk_weight_and_reduce", TopKWeightAndReduceDelegate=object)
    mocked("vllm.v1.worker.ubatching", dbo_current_ubatch_id=lambda: 0, dbo_enabled=lambda: False)
    mocked("vllm.distributed.device_communicators.base_device_communicator", All2AllManagerBase=Manager)
    mocked("vllm.config", get_current_vllm_config=lambda: names(parallel_config=names(enable_elastic_ep=False)))
    manager = real("vllm.distributed.device_communicators.mooncake_ep").MooncakeEPAll2AllManager(None, names(store=store))
    buffer = manager.get_handle({"max_num_tokens_per_dp_rank": max_tokens, "token_hidden_size": hidden, "num_local_experts": local_experts})
    steps = real(f"{moe}.prepare_finalize.mooncake_ep").MooncakeEPPrepareAndFinalize(buffer, max_tokens, size, size * local_experts)

    def layer(x, ids, weights, out):
        rows = steps.prepare(x, weights, ids, size * local_experts, None, False, names(quant_dtype=None))[0]
        hook, _ = steps.finalize_async(out, compute(rows), weights, ids, False, object())
        hook()

    return layer, lambda: manager.query_active_mask().tolist()
