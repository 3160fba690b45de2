"""Low-latency dispatches and combines as breaks in a CUDA graph.

The GPU idles while a break runs. A break has fixed shapes and addresses, so its arguments are converted at capture, and a
replay is the step of an eager call. The ranks, the placement and the masks are looked up in each replay, so they may change without a new
capture. Bad input at capture raises ValueError on that rank alone, because nothing is sent then.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch

from .. import _graphs
from . import _autograd, _checks, _eager, _padded, _rows
from ._channel import Channel
from ._kernels import EventOverlap
from ._outcome import Reports

if TYPE_CHECKING:
    from .._torch import Batch, Step

_NO_GRADIENT = "an input requires a gradient, which a step in a CUDA graph does not have: capture it under torch.no_grad()"


class Dispatch(Reports):
    """A captured dispatch, which is also its handle. Each replay puts a live step into it, and the replay of the combine takes that out."""

    captured = True
    _NO_OUTCOME = "serry.ep: the step has no result: its graph was not replayed yet, or the last replay failed"

    def __init__(self, batch: Batch, experts: int) -> None:
        self.batch, self.experts, self.blocks = batch, experts, (batch.local, batch.shape.block_rows)
        self.step: Step | None = None
        self.renumbering = b""
        self.owner: Any = None
        """What the caller of run wants to find again in the replay of the combine."""
        self.has_combine = False
        self.zero_copy_rows: torch.Tensor | None = None

    def run(self, channel: Channel, experts: int, renumbering: bytes) -> Step:
        """Replays the dispatch on a layer of so many experts."""
        self.step = self._outcome = None
        self.experts, self.renumbering = experts, renumbering
        self.step = channel.steps.dispatch(self.batch, experts, True, renumbering, None)[0]
        return self.step

    def results(self) -> torch.Tensor:
        """Returns the memory for a combine with zero_copy."""
        if self.has_combine:
            raise ValueError("serry.ep: the combine of this handle has been captured already")
        if self.zero_copy_rows is None:
            self.zero_copy_rows = self.batch.rows.new_empty((*self.blocks, self.batch.shape.hidden))
        return self.zero_copy_rows

    def __getitem__(self, index: int) -> int:
        """Returns the numbers at the end of DeepEP's handle."""
        if not isinstance(index, int) or index not in (2, 3, 4, -3, -2, -1):
            raise RuntimeError("serry.ep: the handle of a dispatch in a CUDA graph has no src_info and no layout_range")
        return (0, 0, self.batch.shape.max_tokens, self.batch.shape.hidden, self.experts)[index]

    @property
    def source_rank(self) -> torch.Tensor:
        """Raises RuntimeError, as source_token does."""
        raise RuntimeError("serry.ep: the handle of a dispatch in a CUDA graph does not have the sources of the rows")

    source_token = source_rank


class Combine:
    """A captured combine."""

    def __init__(self, dispatch: Dispatch, rows: torch.Tensor, ids: torch.Tensor, weights: torch.Tensor, out: torch.Tensor) -> None:
        self.dispatch, self._tensors = dispatch, _graphs.weak((rows, ids, weights, out))

    def run(self) -> Step:
        """Replays the combine."""
        dispatch, (rows, ids, weights, out) = self.dispatch, self._tensors
        step, dispatch.step = dispatch.step, None
        if step is None:
            raise RuntimeError("serry.ep: a combine was replayed without its dispatch")
        if not step.awaits_combine:
            step.channel.refuse("in a CUDA graph, combines must come in the order of their dispatches, with at most 4 steps in flight")
        if step.combine_blocks(rows, ids, weights, out, False, True, False, None) is None:  # the graph has changed the ids
            weights, skip = _eager.chosen_again(step, ids, weights, dispatch.renumbering)
            step.combine_blocks(rows, None, weights, out, False, True, False, skip)
        dispatch._outcome = step
        return step


def capture_dispatch(batch: Batch, experts: int, replay: Callable[[Dispatch], object], with_hook: bool) -> _padded.Dispatched:
    """Returns the results of low_latency_dispatch in a capture. Each replay of the graph calls replay, which calls Dispatch.run."""
    if batch.differentiable:
        raise ValueError(_NO_GRADIENT)
    stats, dispatch = batch.stats, Dispatch(batch, experts)
    rows, scales, counts = batch.capture()
    _graphs.add_break(functools.partial(replay, dispatch))
    if stats is not None:
        stats.add_(counts)
    if batch.ue8m0:
        unpacked, scales = scales, batch.empty_scales(True, batch.column_major)
        _padded.pack_scales(scales, unpacked, batch.shape.block_rows)
    return _rows.pair(rows, scales), counts, dispatch, EventOverlap(), _nothing if with_hook else None


def capture_combine(results: _padded.Results, replay: Callable[[Combine], object]) -> _padded.Combined:
    """Returns the results of low_latency_combine in a capture. Each replay of the graph calls replay, which calls Combine.run."""
    x, topk_idx, topk_weights, handle, with_hook, zero_copy, out, _ = results
    if not isinstance(handle, Dispatch) or handle.has_combine:
        raise ValueError("in a CUDA graph, handle must come from a dispatch in that graph, and can have only one combine")
    results.check_options(handle.zero_copy_rows is not None)
    on, (tokens, top_k) = handle.batch.rows.device, handle.batch.ids.shape
    rows = _checks.results("x", handle.zero_copy_rows if zero_copy else x, handle.blocks, on)
    ids = _checks.tensor("in a CUDA graph, topk_idx", topk_idx, _checks.IDS, tokens, top_k, on=on).long()
    weights = _checks.weights(topk_weights, *ids.shape, on=on)
    if _autograd.wanted(rows, weights):
        raise ValueError(_NO_GRADIENT)
    if out is None:
        out = rows.new_empty((tokens, rows.shape[-1]))
    combine = Combine(handle, rows, ids, weights, _checks.target("out", out, (rows.dtype,), tokens, rows.shape[-1], on=on))
    _graphs.add_break(functools.partial(replay, combine))
    handle.has_combine, handle.zero_copy_rows = True, None
    return out, EventOverlap(), _nothing if with_hook else None


def _nothing() -> None:
    """Is the hook of a break, which has ended by the time that the next segment starts."""
