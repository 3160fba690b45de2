"""Lets SGLang run without a GPU: it supplies, in plain torch, what SGLang takes from CUDA on its paths to Mooncake.

Put this folder on PYTHONPATH, as serve.sh does. It changes no file of SGLang, and nothing in serry.
"""

import importlib.machinery
import sys
import types
from collections.abc import Callable
from typing import Any
from unittest import mock

Patch = Callable[[Any], None]
PATCHES: dict[str, Patch] = {}


def after(name: str) -> Callable[[Patch], Patch]:
    """Calls the function with the module of that name, once that has been imported."""
    return lambda patch: PATCHES.setdefault(name, patch)


class Finder:
    """The import hook that applies the patches."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        spec: Any = importlib.machinery.PathFinder.find_spec(name, path) if name in PATCHES else None
        if spec is not None:
            run = spec.loader.exec_module

            def run_and_patch(module: Any) -> None:
                run(module)
                PATCHES[name](module)

            spec.loader.exec_module = run_and_patch
        return spec


sys.meta_path.insert(0, Finder())

# ---- every server: SGLang imports names from its compiled kernels, which need a GPU or AMX, even where it does not call them ----


class Absent(types.ModuleType):
    """A module that has every function, and whose functions all raise."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)

        def kernel(*args: Any, **kwargs: Any) -> None:
            raise NotImplementedError(f"{self.__name__}.{name} is not installed")

        return kernel


sys.modules["sgl_kernel"] = Absent("sgl_kernel")
sys.modules["sgl_kernel"].__spec__ = importlib.machinery.ModuleSpec("sgl_kernel", None)


@after("sglang.srt.platforms")
def absent_operators(module: Any) -> None:
    """The image processor of Qwen-VL imports the model Qwen3.5, which looks these up."""
    import torch

    for name in "sigmoid_mul", "qk_gemma_rmsnorm", "qk_gemma_rmsnorm_with_gate", "qkvzba_split_reshape_cat_contiguous":
        setattr(torch.ops.sgl_kernel, f"fused_{name}_cpu", getattr(sys.modules["sgl_kernel"], name))


@after("sglang.kernels.ops.sampling.murmur_hash")
def seeds(module: Any) -> None:
    """A request with a seed draws from a hash of the seed, the position and the token. This one has other values than the kernel."""
    import torch

    def hash32(seed: Any, positions: Any, tokens: Any) -> Any:
        rows = zip(seed.tolist(), positions.tolist(), strict=True)
        generators = (torch.Generator().manual_seed(hash(row) % 2**32) for row in rows)
        return torch.stack([torch.randint(2**32, tokens.shape, generator=generator) for generator in generators])

    module.murmur_hash32 = hash32


# ---- the hierarchical cache: pinning, and copies between the device's pool and the host's ----


@after("sglang.srt.mem_cache.pool_host.common")
def no_pinning(module: Any) -> None:
    module._cuda_host_register = lambda *args, **kwargs: None


@after("sglang.srt.mem_cache.pool_host.base")
def no_reserve(module: Any) -> None:
    """SGLang makes no host pool, however small, unless 10 GiB stay free. Decoders have such a pool too."""
    module.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0


@after("sglang.srt.mem_cache.pool_host.mha")
def page_copies(module: Any) -> None:
    """The device has [token, ...] for K of each layer and then for V. The host has [page, layer, token, ...] for K and for V."""

    def store(src_ptrs: Any, dst_ptrs: Any, src_indices: Any, dst_indices: Any, page_size: int) -> None:
        layers = len(src_ptrs) // len(dst_ptrs)
        for i, source in enumerate(src_ptrs):
            dst_ptrs[i // layers][dst_indices // page_size, i % layers, dst_indices % page_size] = source[src_indices]

    def load(src_ptrs: Any, dst_ptrs: Any, src_indices: Any, dst_indices: Any, layer_id: int, page_size: int) -> None:
        for source, target in zip(src_ptrs, dst_ptrs, strict=True):
            target[dst_indices] = source[src_indices // page_size, layer_id, src_indices % page_size]

    module.transfer_kv_all_layer_direct_lf_pf, module.transfer_kv_per_layer_direct_pf_lf = store, load


# ---- elastic expert parallelism: SGLang chooses the backend "mooncake" only for CUDA, and has no CPU code for the experts ----


@after("sglang.srt.distributed.bootstrap")
def mooncake_groups(module: Any) -> None:
    import torch

    resolve, init, zeros = module._resolve_backend, module.init_distributed_environment, torch.zeros

    def resolve_backend(*, device: str) -> Any:
        if module.get_exec().moe.elastic_ep_backend != "mooncake":
            return resolve(device=device)
        from mooncake import pg

        torch.distributed.Backend.register_backend("mooncake", pg.createMooncakeCpuBackend, extended_api=True, devices=["cpu"])
        return "mooncake"

    def init_on_cpu(*args: Any, **kwargs: Any) -> Any:
        with mock.patch("torch.zeros", lambda *size, device=None, **more: zeros(*size, **more)):
            return init(*args, **kwargs)

    module._resolve_backend, module.init_distributed_environment = resolve_backend, init_on_cpu


@after("sglang.srt.layers.attention.torch_native_backend")
def padding(module: Any) -> None:
    module.TorchNativeAttnBackend.get_cpu_graph_seq_len_fill_value = lambda self: 1


@after("sglang.srt.eplb.eplb_manager")
def default_device(module: Any) -> None:
    """In a torch that was built for CUDA, this function returns torch.cuda even without a GPU."""
    find = module.torch.get_device_module
    module.torch.get_device_module = lambda device=None: find(device or "cpu")
    module.torch.cpu.empty_cache = module.torch.cpu.is_current_stream_capturing = lambda: False


@after("sglang.srt.layers.moe.topk")
def routing(module: Any) -> None:
    def fused_topk(hidden_states: Any, gating_output: Any, topk: int, renormalize: bool, **_: Any) -> tuple[Any, Any]:
        weights, ids = gating_output.float().softmax(-1).topk(topk)
        return weights / weights.sum(-1, keepdim=True) if renormalize else weights, ids.int()

    module.fused_topk = fused_topk


@after("sglang.srt.layers.moe.ep_moe.layer")
def experts(module: Any) -> None:
    import torch

    def run_moe_core(self: Any, received: Any) -> Any:
        rows, scales = received.hidden_states, received.hidden_states_scale
        results = torch.zeros(rows.shape, dtype=self.w2_weight.dtype)
        for i, n in enumerate(received.masked_m.tolist()):
            x = rows[i, :n] if scales is None else rows[i, :n].float() * scales[i, :n].repeat_interleave(128, -1)
            gate, up = (x.to(results.dtype) @ self.w13_weight[i].T).chunk(2, -1)
            results[i, :n] = (torch.nn.functional.silu(gate) * up) @ self.w2_weight[i].T
        return module.DeepEPLLCombineInput(results, received.topk_ids, received.topk_weights)

    module.DeepEPMoE.run_moe_core = run_moe_core


# ---- weights from another instance: SGLang finds the memory to register in a snapshot of CUDA's allocator ----


@after("sglang.srt.model_loader.remote_instance_weight_loader_utils")
def weight_blocks(module: Any) -> None:
    register = module.register_memory_region

    def register_memory_region(model: Any, engine: Any) -> Any:
        snapshot = [{"blocks": [{"address": p.data_ptr(), "size": p.nbytes, "state": "active_allocated"}]} for p in model.parameters()]
        with mock.patch("torch.cuda.memory.memory_snapshot", lambda: snapshot):
            return register(model, engine)

    module.register_memory_region = register_memory_region
