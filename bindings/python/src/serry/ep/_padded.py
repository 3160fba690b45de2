"""The arguments of a low-latency step, and its results in the forms that DeepEP and Mooncake give them."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, Self

import torch

from .._tracing import public
from . import _abi, _autograd, _checks
from ._abi import pointer
from ._handle import Handle
from ._kernels import EventOverlap
from ._shape import Shape

Hook = Callable[[], None]
Dispatched = tuple[Any, torch.Tensor, Any, EventOverlap, Hook | None]
"""The rows, their counts, the handle, the event and the hook."""
Combined = tuple[torch.Tensor, EventOverlap, Hook | None]


class Options(NamedTuple):
    """The arguments of low_latency_dispatch that are optional."""

    use_fp8: bool
    round_scale: bool = False
    use_ue8m0: bool = False
    cumulative_local_expert_recv_stats: torch.Tensor | None = None
    dispatch_wait_recv_cost_stats: torch.Tensor | None = None
    layer: int | None = None


class Request:
    """The checked arguments of a dispatch for so many local experts. The constructor raises ValueError."""

    def __init__(
        self, x: Any, topk_idx: Any, max_tokens: Any, local: int, ranks: int, block: Any, options: Options, on: torch.device | None = None
    ) -> None:
        self.rows = rows = _checks.rows(x, on=on)
        (count, hidden), self.stats = rows.shape, options.cumulative_local_expert_recv_stats
        self.ids, self.local, self.options = _checks.topk_idx(topk_idx, count, rows.device), local, options
        self.ranks, self.limit = ranks, _checks.number("num_max_dispatch_tokens_per_rank", max_tokens, 1)
        self.block = self.limit * ranks if block is None else _checks.number("rows_per_expert", block, 1)
        _checks.number("local experts * ranks * num_max_dispatch_tokens_per_rank", local * self.block, 0)
        self.differentiable, self.layer = _autograd.wanted(rows), _checks.layer(options.layer)
        if count > self.limit:
            raise ValueError(f"x has too many tokens: {count}, but num_max_dispatch_tokens_per_rank is {self.limit}")
        if self.stats is not None:
            _checks.target("cumulative_local_expert_recv_stats", self.stats, _checks.IDS, local, on=rows.device)
        if options.dispatch_wait_recv_cost_stats is not None:
            raise ValueError("dispatch_wait_recv_cost_stats is not supported")
        if options.use_fp8 and self.differentiable:
            raise ValueError("x requires a gradient, which FP8 does not have: pass use_fp8=False or x.detach()")
        if options.use_ue8m0 and not (options.use_fp8 and options.round_scale and _checks.scales_of(hidden) % 4 == 0):
            raise ValueError("use_ue8m0 needs use_fp8, round_scale and a hidden size that is a multiple of 512")

    def shape(self, experts: int, renormalise: bool) -> Shape:
        rows, options = self.rows, self.options
        fp8 = 0 if not options.use_fp8 else _abi.FP8_ROUND_SCALES if options.round_scale else _abi.FP8
        sizes = experts, self.ids.shape[1], rows.shape[1], self.limit, self.block
        return Shape(_abi.PADDED, rows.dtype, *sizes, fp8=fp8, renormalise=renormalise, device=rows.device)


class Results(NamedTuple):
    """The arguments of low_latency_combine."""

    x: Any
    topk_idx: Any
    topk_weights: Any
    handle: Any
    with_hook: bool
    zero_copy: bool
    out: torch.Tensor | None
    combine_wait_recv_cost_stats: torch.Tensor | None = None

    def check_options(self, has_memory: bool) -> None:
        """Raises ValueError. has_memory tells whether the program has asked for the memory of a combine with zero_copy."""
        if self.combine_wait_recv_cost_stats is not None:
            raise ValueError("combine_wait_recv_cost_stats is not supported")
        if self.zero_copy and not has_memory:
            raise ValueError("zero_copy needs a call of get_next_low_latency_combine_buffer for this handle")


class Destination:
    """Tensors from torch's allocator, into which a dispatch on a GPU unpacks."""

    def __init__(self, request: Request, column_major: bool) -> None:
        x, local, block, fp8 = request.rows, request.local, request.block, request.options.use_fp8
        self.rows = torch.empty((local, block, x.shape[1]), dtype=torch.float8_e4m3fn if fp8 else x.dtype, device=x.device)
        self.counts = torch.empty(local, dtype=torch.int32, device=x.device)
        self.scales: torch.Tensor | None = None
        if fp8:
            groups = _checks.scales_of(x.shape[1])
            strides = (block * groups, 1, block) if column_major else (block * groups, groups, 1)
            self.scales = torch.empty_strided((local, block, groups), strides, dtype=torch.float32, device=x.device)
        addresses = {"x": pointer(self.rows), "scales": pointer(self.scales), "counts": pointer(self.counts)}
        self.into = ctypes.pointer(_abi.Destination(blocks=local, column_major=column_major, **addresses))


def empty_scales(scales: torch.Tensor, ue8m0: bool, column_major: bool) -> torch.Tensor:
    """Returns memory for float32 [local experts, rows, groups] in another layout. With ue8m0, four exponents share an int32."""
    local, rows, groups = scales.shape
    dtype, groups = (torch.int32, groups // 4) if ue8m0 else (torch.float32, groups)
    if column_major:
        return torch.empty((local, groups, rows), dtype=dtype, device=scales.device).transpose(1, 2)
    return torch.empty((local, rows, groups), dtype=dtype, device=scales.device)


def copy_scales(to: torch.Tensor, scales: torch.Tensor, rows: int) -> None:
    """Fills the first rows of each block of a result of empty_scales. It waits for no GPU."""
    if rows:
        used = scales[:, :rows]
        to[:, :rows] = used if to.dtype == torch.float32 else (used.view(torch.int32) >> 23).to(torch.uint8).contiguous().view(torch.int32)


@public("serry.ep.Handle")
class PaddedHandle(tuple[Any, ...]):
    """(src_info, layout_range, ...), whose two tensors are filled only if they are read. Most programs just pass the handle back.

    members has the caller's number for each rank of the step, and ranks is how many the caller counts.
    """

    native: Handle
    _members: Sequence[int]
    _wanted = _filled = False

    @classmethod
    def of(cls, native: Handle, members: Sequence[int], ranks: int, more: tuple[int, ...]) -> Self:
        (local, block), device = native._rows or (0, 0), native._step.shape.device
        src_info = torch.empty((local, block), dtype=torch.int32, device=device)
        layout_range = torch.empty((local, ranks), dtype=torch.int64, device=device)
        handle = cls((src_info, layout_range, *more))
        handle.native, handle._members = native, members
        if native._rows:  # otherwise the dispatch was refused
            native._when_arrived(handle._arrive)
        return handle

    def _arrive(self) -> None:
        self.native._describe(self.native._step)  # keeps the sources on the host, because the library's end with the combine
        self._fill()

    def _fill(self) -> None:
        if self._wanted and not self._filled and self.native._origins is not None:
            self._filled = True
            self.native._fill(super().__getitem__(0), super().__getitem__(1), self._members)

    def __getitem__(self, index: Any) -> Any:
        if self and not (isinstance(index, int) and index % len(self) >= 2):
            self._wanted = True
            self._fill()
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[Any]:
        items: tuple[Any, ...] = self[:]
        return iter(items)
