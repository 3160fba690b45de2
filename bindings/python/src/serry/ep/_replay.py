"""Low-latency dispatches and combines as breaks in a CUDA graph.

The GPU idles while a break runs. A break has fixed shapes and addresses, so its arguments are checked and converted at capture, and a
replay is one call of the library. The ranks, the placement and the masks are looked up in each replay, so they may change without a new
capture. Bad input at capture raises ValueError on that rank alone, because nothing is sent then.
"""

from __future__ import annotations

import array
import ctypes
import functools
from collections.abc import Callable
from typing import Any

import torch

from .. import _graphs
from . import _abi, _autograd, _checks, _padded, _rows
from ._abi import pointer
from ._channel import Channel
from ._errors import reason
from ._kernels import EventOverlap
from ._outcome import Outcome, Reports
from ._shape import Shape
from ._step import State, Step

_NO_GRADIENT = "an input requires a gradient, which a step in a CUDA graph does not have: capture it under torch.no_grad()"


class Dispatch(Reports):
    """A captured dispatch, which is also its handle. Each replay puts a live step into it, and the replay of the combine takes that out."""

    captured = True
    _NO_OUTCOME = "serry.ep: the step has no result: its graph was not replayed yet, or the last replay failed"

    def __init__(self, request: _padded.Request, shape: Shape, to: _padded.Destination) -> None:
        self.shape, self.blocks, self.tokens = shape, (request.local, request.block), len(request.rows)
        self.step: Step | None = None
        self.renumbering: _abi.Renumbering | None = None
        self.owner: Any = None
        """What the caller of run wants to find again in the replay of the combine."""
        self.has_combine = False
        self.zero_copy_rows: torch.Tensor | None = None
        self._batch = _abi.Batch(tokens=self.tokens, x=pointer(request.rows), experts64=pointer(request.ids), into=to.into)
        self._batch.layer = request.layer
        self._result = _abi.Result()

    def run(self, channel: Channel, experts: int, renumbering: _abi.Renumbering | None) -> None:
        """Replays the dispatch on a layer of so many experts."""
        if experts != self.shape.experts:
            self.shape = self.shape._replace(experts=experts)
        if renumbering is not self.renumbering:
            self.renumbering = self._batch.renumber = renumbering
            self._batch.renumber_count = len(renumbering or ())
        self.step = self._outcome = None
        self.step = channel.replay(self.shape, self._batch, self._result)

    def results(self) -> torch.Tensor:
        """Returns the memory for a combine with zero_copy."""
        if self.has_combine:
            raise ValueError("serry.ep: the combine of this handle has been captured already")
        if self.zero_copy_rows is None:
            self.zero_copy_rows = torch.empty((*self.blocks, self.shape.hidden), dtype=self.shape.dtype, device=self.shape.device)
        return self.zero_copy_rows

    def __getitem__(self, index: int) -> int:
        """Returns the numbers at the end of DeepEP's handle."""
        if not isinstance(index, int) or index not in (2, 3, 4, -3, -2, -1):
            raise RuntimeError("serry.ep: the handle of a dispatch in a CUDA graph has no src_info and no layout_range")
        return (0, 0, self.shape.max_tokens, self.shape.hidden, self.shape.experts)[index]

    @property
    def source_rank(self) -> torch.Tensor:
        """Raises RuntimeError, as source_token does."""
        raise RuntimeError("serry.ep: the handle of a dispatch in a CUDA graph does not have the sources of the rows")

    source_token = source_rank


class Combine:
    """A captured combine."""

    def __init__(self, dispatch: Dispatch, rows: torch.Tensor, ids: torch.Tensor, weights: torch.Tensor, out: torch.Tensor) -> None:
        self.dispatch, self._tensors = dispatch, _graphs.weak((rows, ids, weights, out))
        self._outcome = Outcome(dispatch.tokens, dispatch.shape.top_k, out.device)
        self._dispatched = array.array("i", [0]) * ids.numel()
        self._arguments = _abi.ReplayedCombine(
            options=ctypes.pointer(_abi.CombineOptions(dtype=_abi.DTYPES[rows.dtype], hidden=rows.shape[-1], sums=pointer(out))),
            y=pointer(rows),
            weights=pointer(weights),
            experts=pointer(ids),
            dispatched=self._dispatched.buffer_info()[0],
            output=ctypes.pointer(self._outcome.output(out)),
        )

    def run(self) -> Outcome:
        """Replays the combine."""
        dispatch = self.dispatch
        step, dispatch.step = dispatch.step, None
        if step is None:
            raise RuntimeError("serry.ep: a combine was replayed without its dispatch")
        if step.state != State.RECEIVED:
            step.channel.refuse("in a CUDA graph, combines must come in the order of their dispatches, with at most 4 steps in flight")
        routed = step.replay_combine(self._arguments, self._outcome.result)
        dispatch._outcome = self._outcome if routed else self._combine_chosen(step)
        return dispatch._outcome

    def _combine_chosen(self, step: Step) -> Outcome:
        """Is the slow way for ids that the graph has changed since the dispatch."""
        rows, ids, weights, out = self._tensors
        sent = _abi.copy(torch.empty(ids.shape, dtype=torch.int32, device="cpu"), self._dispatched.buffer_info()[0])
        ids, table = step.channel.fetch(ids), self.dispatch.renumbering
        try:
            if table is not None:
                for bound in ids.aminmax():
                    _checks.number("each expert in topk_idx", int(bound), -1, len(table) - 1)
                ids = torch.tensor([*table, -1], device="cpu")[ids]
            weights, skip = _checks.chosen_again(ids, step.channel.fetch(weights), sent)
        except ValueError as error:
            step.fail(reason(error))
        step.combine(rows, weights.to(out.device), skip, sums=out)
        return step.result(out)


def capture_dispatch(
    request: _padded.Request, shape: Shape, replay: Callable[[Dispatch], object], column_major: bool, with_hook: bool
) -> _padded.Dispatched:
    """Returns the results of low_latency_dispatch in a capture. Each replay of the graph calls replay, which calls Dispatch.run."""
    if request.differentiable:
        raise ValueError(_NO_GRADIENT)
    ue8m0 = request.options.use_ue8m0
    to = _padded.Destination(request, column_major and not ue8m0)
    dispatch, scales = Dispatch(request, shape, to), to.scales
    _graphs.add_break(functools.partial(replay, dispatch))
    if request.stats is not None:
        request.stats.add_(to.counts)
    if ue8m0 and to.scales is not None:
        scales = _padded.empty_scales(to.scales, ue8m0, column_major)
        _padded.copy_scales(scales, to.scales, request.block)
    return _rows.pair(to.rows, scales), to.counts, dispatch, EventOverlap(), _nothing if with_hook else None


def capture_combine(results: _padded.Results, replay: Callable[[Combine], object]) -> _padded.Combined:
    """Returns the results of low_latency_combine in a capture. Each replay of the graph calls replay, which calls Combine.run."""
    x, topk_idx, topk_weights, handle, with_hook, zero_copy, out, _ = results
    if not isinstance(handle, Dispatch) or handle.has_combine:
        raise ValueError("in a CUDA graph, handle must come from a dispatch in that graph, and can have only one combine")
    results.check_options(handle.zero_copy_rows is not None)
    on, tokens = handle.shape.device, handle.tokens
    rows = _checks.results("x", handle.zero_copy_rows if zero_copy else x, handle.blocks, on)
    ids = _checks.tensor("in a CUDA graph, topk_idx", topk_idx, _checks.IDS, tokens, handle.shape.top_k, on=on).long()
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
