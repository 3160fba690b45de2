"""The arguments of a low-latency step, and its results in the forms that DeepEP and Mooncake give them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

from .._tracing import public
from ._handle import Handle, fill_tables
from ._kernels import EventOverlap

Hook = Callable[[], None]
Dispatched = tuple[Any, torch.Tensor, Any, EventOverlap, Hook | None]
"""The rows, their counts, the handle, the event and the hook."""
Combined = tuple[torch.Tensor, EventOverlap, Hook | None]
Options = tuple[bool, bool, bool, torch.Tensor | None, torch.Tensor | None, int | None]
"""The last arguments of Batch.padded: use_fp8, round_scale, use_ue8m0, the two tensors of statistics, and the layer."""
NO_COSTS = "combine_wait_recv_cost_stats is not supported"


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
            raise ValueError(NO_COSTS)
        if self.zero_copy and not has_memory:
            raise ValueError("zero_copy needs a call of get_next_low_latency_combine_buffer for this handle")


def pack_scales(to: torch.Tensor, scales: torch.Tensor, rows: int) -> None:
    """Packs the exponents of the first rows of each block, four to an int32. It waits for no GPU."""
    if rows:
        to[:, :rows] = (scales[:, :rows].view(torch.int32) >> 23).to(torch.uint8).contiguous().view(torch.int32)


@public("serry.ep.Handle")
class PaddedHandle(tuple[Any, ...]):
    """(src_info, layout_range, ...), whose two tensors are filled only if they are read. Most programs just pass the handle back."""

    native: Handle
    members: Sequence[int] = ()
    """The caller's number for each rank of the step, if that differs."""
    _wanted = False

    def __getitem__(self, index: Any) -> Any:
        is_number = not self or isinstance(index, int) and index % len(self) >= 2
        if not is_number and not self._wanted:
            step, self._wanted = self.native._first, True
            fill_tables(step, super().__getitem__(0), super().__getitem__(1), self.members or range(step.ranks))
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[Any]:
        items: tuple[Any, ...] = self[:]
        return iter(items)
