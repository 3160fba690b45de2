"""vLLM's CPU kernel for the experts of one layer, quantized or not, and the memory that it reads."""

from __future__ import annotations

import ctypes
import functools
import mmap
from typing import Any

import torch

from . import _scratchpad
from ._layer import Layer
from ._plan import Refused

#: The quantized kernels have another method, which rounds differently, for an expert's last 1 to 4 rows. With rows in multiples of this
#: they never use it, so that a row's result does not depend on the other rows of its step.
_QUANTIZED_ROWS = 8


def refuse_unsuitable(name: str, method: Any) -> None:
    """Raises Refused unless vLLM's quantization method has chosen a CPU kernel that takes the experts of each token as an argument."""
    kernel = getattr(method, "experts_cls", None)
    if kernel is None or not kernel.__module__.endswith(".cpu_moe") or method.is_monolithic:
        used = (kernel or type(method)).__name__
        raise Refused(f"vLLM computes {name} with {used}, which cannot be given a share of the experts: use another quantization")


class Kernel:
    """Calls the kernel directly, because vLLM's layers around it would cost a tenth of its time. The weights must be loaded."""

    def __init__(self, module: Any, quantized: bool) -> None:
        self._name, self._quantized, self._top_k = module.layer_name, quantized, module.moe_config.experts_per_token
        self._hidden, self._dtype = module.moe_config.hidden_dim, module.moe_config.in_dtype
        self._experts, self._w13, self._w2 = module.quant_method.moe_kernel.fused_experts, module.w13_weight.data, module.w2_weight.data
        # It needs no expert map, scales of activations, workspaces or counts.
        self._rest = module.activation, len(self._w2), None, None, None, None, None, None, False

    def __call__(self, x: torch.Tensor, weights: torch.Tensor, slots: torch.Tensor) -> torch.Tensor:
        out = torch.empty_like(x)
        self._experts.apply(out, x, self._w13, self._w2, weights, slots, *self._rest)
        return out

    def layer(self) -> Layer:
        if self._quantized:
            return Layer(self, self._hidden, self._top_k, self._dtype, row_multiple=_QUANTIZED_ROWS)
        return Layer(self, self._hidden, self._top_k, self._dtype, functools.partial(_scratchpad.last_results, w2=self._w2))

    @functools.cached_property
    def tensors(self) -> list[torch.Tensor]:
        """All that make up an expert, each [slots, ...]: weights, scales, zero points and biases, and the kernel's copies of them."""
        named = (getattr(self._experts, f"{matrix}_{part}", None) for matrix in ("w1", "w2") for part in ("scale", "zp", "bias"))
        found: dict[int, torch.Tensor] = {}
        for t in self._w13, self._w2, *named, *vars(self._experts).values():
            if isinstance(t, torch.Tensor) and t.numel() and t.shape[:1] == self._w2.shape[:1]:
                found.setdefault(t.data_ptr(), t.data)
        return list(found.values())

    def check_moves(self, spare: int) -> None:
        """Raises Refused unless a copy of the tensors moves the expert of slot 0 to a spare slot, as a repair assumes."""
        x = torch.randn((1, self._hidden), generator=torch.Generator().manual_seed(0), dtype=torch.float32).to(self._dtype)

        def result(slot: int) -> torch.Tensor:
            return self(x, torch.ones((1, 1), dtype=torch.float32), torch.full((1, 1), slot, dtype=torch.int32)).view(torch.uint8)

        result(spare)  # a kernel that caches a slot's weights does so now
        for t in self.tensors:
            t[spare].copy_(t[0])
        if not torch.equal(result(spare), result(0)):
            kernel = type(self._experts).__name__
            raise Refused(
                f"{kernel} keeps a part of {self._name} outside its weights, so ranks cannot copy them: use another --moe-backend"
            )

    def discard(self, slot: int) -> None:
        """Frees the whole pages of a slot, which stays usable."""
        for t in (t[slot] for t in self.tensors if t.is_contiguous()):
            start, end = -(-t.data_ptr() // mmap.PAGESIZE) * mmap.PAGESIZE, (t.data_ptr() + t.nbytes) // mmap.PAGESIZE * mmap.PAGESIZE
            if start < end:
                ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), mmap.MADV_DONTNEED)
