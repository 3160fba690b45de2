"""Low-latency steps that the library runs from the program's own calls.

For bad input, a call with a hook returns empty tensors, and the hook raises. The other ranks learn of the error only in their hook, and
may start more steps before that. This rank must start them too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import torch

from . import _abi, _autograd, _checks, _padded, _rows
from ._abi import pointer
from ._channel import Channel
from ._errors import StepFailed, detached, reason
from ._handle import Handle, before_combine, start
from ._kernels import EventOverlap, event_after
from ._shape import Shape
from ._step import State


def dispatch(
    channel: Channel,
    checked: Callable[[], tuple[_padded.Request, Shape]],
    column_major: bool,
    with_hook: bool,
    fp8: bool,
    ids: torch.Tensor | None = None,
    **more: Any,
) -> _padded.Dispatched:
    """Returns the results of low_latency_dispatch. ids is a copy of topk_idx on the host, and more has fields of serry_ep_batch."""
    try:
        request, shape = checked()
    except ValueError as error:
        return refuse(channel, error, with_hook, fp8)
    local, ue8m0 = request.local, request.options.use_ue8m0
    to = None if request.rows.is_cpu else _padded.Destination(request, column_major and not ue8m0)
    handle = start(channel, shape, request.ids if ids is None else ids, request.layer, x=pointer(request.rows), into=to and to.into, **more)
    step, handle._rows = handle._step, (local, request.block)
    if to is None:
        step.reserve()
        (in_place, scales), counts = _rows.received(handle, zero_padding=False), torch.empty(local, dtype=torch.int32, device="cpu")
    else:
        step.destination, in_place, scales, counts = to, to.rows, to.scales, to.counts
    received = torch.zeros_like(in_place) if request.differentiable else in_place
    laid_out = scales
    if scales is not None and (ue8m0 or column_major and to is None):
        laid_out = _padded.empty_scales(scales, ue8m0, column_major)

    def receive() -> None:
        on_host = handle._receive().counts
        if to is None:
            _abi.copy(counts, on_host)
        if request.stats is not None:
            request.stats.add_(counts)
        if laid_out is not None and scales is not None and laid_out is not scales:
            _padded.copy_scales(laid_out, scales, max(_abi.integers(on_host, local), default=0))
        for i, n in enumerate(_abi.integers(on_host, local) if request.differentiable else ()):
            received.data[i, :n] = in_place[i, :n]

    step.pending = receive
    if not with_hook:
        step.complete()
    rows = _autograd.dispatched(handle, request.rows, None, received, None)[0] if request.differentiable else _rows.pair(received, laid_out)
    return rows, counts, handle, event_after(counts), step.arrive if with_hook else None


def refuse(channel: Channel, error: ValueError, with_hook: bool, fp8: bool) -> _padded.Dispatched:
    """Fails the dispatch that the other ranks are making."""
    if not with_hook:
        channel.refuse(reason(error))
    step, rows = channel.refuse_later(reason(error)), torch.empty((0, 0, 0), device="cpu")
    counts, ids = torch.empty(0, dtype=torch.int32, device="cpu"), torch.empty((0, 0), dtype=torch.int64, device="cpu")
    return (rows, rows) if fp8 else rows, counts, Handle(channel, step, ids), EventOverlap(), step.complete


def combine(channel: Channel, results: _padded.Results, refusal: ValueError | None = None) -> _padded.Combined:
    """Returns the results of low_latency_combine. With a refusal, it fails the combine that the other ranks are making."""
    try:
        if refusal is not None:
            channel.refuse_combine(str(refusal))
        handle = before_combine(channel, results.handle, padded=True)
        out = _combine_chosen(handle, _checked_rows(handle, results), results.topk_idx, results.topk_weights, results.out)
    except StepFailed as error:
        if not results.with_hook:
            raise
        kept = detached(error)

        def hook() -> None:
            raise detached(kept)

        return torch.empty((0, 0), device="cpu"), EventOverlap(), hook
    if not results.with_hook:
        handle._step.complete()
    return out, event_after(out), handle._step.complete if results.with_hook else None


def _checked_rows(handle: Handle, results: _padded.Results) -> torch.Tensor:
    """Checks the arguments of a combine, except for its choices, and returns its rows."""
    step, (x, _, weights, _, _, zero_copy, out, _) = handle._step, results
    shape, on = step.shape, step.shape.device
    try:
        rows = _checks.results("x", x, handle._rows, on)
        if zero_copy:
            _checks.tensor("with zero_copy, x", rows, (shape.dtype,), *handle._rows, shape.hidden)
        if out is not None:
            _checks.target("out", out, (rows.dtype,), step.tokens, rows.shape[-1], on=on)
        if zero_copy and _autograd.wanted(rows, weights if isinstance(weights, torch.Tensor) else None, handle._link):
            raise ValueError("zero_copy has no gradient, but an input of this step has requires_grad: pass zero_copy=False")
        results.check_options(step.has_results and step.state == State.RECEIVED)
    except ValueError as error:
        step.refuse(error)
    if not zero_copy:
        return rows
    step.lends = True
    return step.results(rows.shape)


def _combine_chosen(handle: Handle, rows: torch.Tensor, topk_idx: Any, topk_weights: Any, out: Any) -> torch.Tensor:
    """Starts a combine of the experts that topk_idx names. They are usually those of the dispatch."""
    step, on = handle._step, handle._step.shape.device
    try:
        ids = _checks.topk_idx(topk_idx, step.tokens, on)
        weights = _checks.weights(topk_weights, *ids.shape, on=on)
    except ValueError as error:
        step.refuse(error)
    if ids.shape[1] == step.shape.top_k:
        # To compare ids on a GPU here would wait for the stream. The library does it in a wait that it needs anyway.
        deferred = step.on_gpu and step.state == State.RECEIVED
        if deferred and (sums := combine_weighted(handle, rows, weights, out, ids=ids)) is not None:
            return sums
        if not deferred and _abi.contents(ids) == handle._ids:
            return cast(torch.Tensor, combine_weighted(handle, rows, weights, out))
    try:
        weights, skip = _checks.chosen_again(ids, weights, handle._sent_ids())
    except ValueError as error:
        step.refuse(error)
    return cast(torch.Tensor, combine_weighted(handle, rows, weights, out, skip))


def combine_weighted(
    handle: Handle,
    rows: torch.Tensor,
    weights: torch.Tensor,
    out: torch.Tensor | None,
    skip: torch.Tensor | None = None,
    ids: torch.Tensor | None = None,
    wait: bool = False,
) -> torch.Tensor | None:
    """Starts a combine. The result is valid when the handle's step is complete. It is None if ids are not those of the dispatch."""
    step = handle._combining_step()
    sums = step.channel.sums.empty(step.tokens, rows.shape[-1], rows.dtype, step.shape.device) if out is None else out
    differentiated, may_be = _autograd.wanted(rows, weights, handle._link), torch.is_grad_enabled()
    early = sums if out is None else None  # a failed step must not change out
    if not step.combine(rows, weights, skip, ids=ids, sums=early, differentiated=differentiated):
        return None

    def finish() -> None:
        handle._outcome = outcome = step.result(sums)
        if may_be and not differentiated and outcome.differentiated:  # other ranks will need this one in their backward pass
            with torch.enable_grad():
                sums.copy_(_autograd.weighted(handle, rows.detach().requires_grad_(), weights, sums))

    step.pending = finish
    if wait:
        step.complete()
    return _autograd.weighted(handle, rows, weights, sums) if differentiated else sums
