"""Low-latency steps that the library runs from the program's own calls.

For bad input, a call with a hook returns empty tensors, and the hook raises. The other ranks learn of the error only in their hook, and
may start more steps before that. This rank must start them too.
"""

from __future__ import annotations

import array
import functools
from typing import TYPE_CHECKING, Any

import torch

from .._native import load
from . import _abi, _autograd, _checks, _padded
from ._channel import Channel
from ._errors import StepFailed, c_text, detached
from ._handle import Handle, handle_of, refuse_combine, step_of
from ._kernels import EventOverlap, LazyEvent, no_event

if TYPE_CHECKING:
    from .._torch import Batch, Step


def refused(error: ValueError, fp8: bool) -> Batch:
    """Returns a batch that fails the dispatch which the other ranks are making."""
    batch: Batch = load().Batch.refused(c_text(error), fp8)
    return batch


def dispatch(channel: Channel, batch: Batch, experts: int, with_hook: bool, renumbering: bytes = b"") -> _padded.Dispatched:
    """Returns the results of low_latency_dispatch."""
    step, rows, scales, _, counts = channel.steps.dispatch(batch, experts, not with_hook, renumbering, None)
    handle = handle_of(step)
    if renumbering:
        handle._renumbering = renumbering
    if batch.needs_epilogue:
        rows, scales = _epilogue(batch, handle, rows, scales, counts)
    event = no_event() if counts.is_cpu else EventOverlap(LazyEvent(counts.get_device()))
    return rows if scales is None else (rows, scales), counts, handle, event, step.arrive if with_hook else None


def _epilogue(batch: Batch, handle: Handle, rows: torch.Tensor, scales: Any, counts: torch.Tensor) -> tuple[torch.Tensor, Any]:
    """Arranges what torch does when the rows have arrived. It returns the rows and the scales that the caller gets."""
    step = handle._step
    stats, on_host = batch.stats, step.host_counts
    packed = batch.empty_scales(True, batch.column_major) if batch.ue8m0 and not rows.is_cpu else None
    padded_with_zeros = torch.zeros_like(rows) if batch.differentiable else None

    def arrived() -> None:
        if stats is not None:
            stats.add_(counts)
        if packed is not None:
            _padded.pack_scales(packed, scales, max(on_host.tolist(), default=0))
        if padded_with_zeros is not None:
            for i, n in enumerate(on_host.tolist()):
                padded_with_zeros.data[i, :n] = rows[i, :n]

    step.when_arrived(arrived, False)
    if padded_with_zeros is None:
        return rows, scales if packed is None else packed
    return _autograd.dispatched(handle, batch.rows, None, padded_with_zeros, None)[0], None


def combine(
    channel: Channel, x: Any, ids: Any, weights: Any, handle: Any, with_hook: bool, zero_copy: bool, out: Any, costs: Any = None
) -> _padded.Combined:
    """Returns the results of low_latency_combine."""
    step = handle._step if type(handle) is Handle else None
    try:
        if step is None or step.channel is not channel or step.layout != _abi.PADDED:
            step = step_of(channel, handle, padded=True)
        if costs is not None:
            step.refuse(c_text(_padded.NO_COSTS))
        linked = handle._link is not None
        sums = step.combine_blocks(x, ids, weights, out, linked, not with_hook, zero_copy, None)
        if sums is None:
            weights, skip = chosen_again(step, ids, weights, handle._renumbering)
            sums = step.combine_blocks(x, None, weights, out, linked, not with_hook, zero_copy, skip)
    except StepFailed as error:
        if not with_hook:
            raise
        return _failed(error)
    hook = step.complete if with_hook else None
    if step.differentiated or step.marked and not with_hook:
        sums = _autograd.after_weighted_combine(handle, x, weights, sums)
    elif with_hook and torch.is_grad_enabled():
        hook = functools.partial(_complete_with_gradients, step, [(handle, x, weights, sums)])
    return sums, no_event() if sums.is_cpu else EventOverlap(LazyEvent(sums.get_device())), hook


def _complete_with_gradients(step: Step, once: list[tuple[Any, ...]]) -> None:
    """Is the hook of a combine that other ranks may have put into their graphs."""
    arguments = once.pop() if once else ()
    step.complete()
    if arguments and step.marked:
        with torch.enable_grad():
            _autograd.after_weighted_combine(*arguments)


def refuse_results(channel: Channel, why: ValueError, with_hook: bool) -> _padded.Combined:
    """Fails the combine that the other ranks are making."""
    try:
        refuse_combine(channel, why)
    except StepFailed as error:
        if not with_hook:
            raise
        return _failed(error)


def _failed(error: StepFailed) -> _padded.Combined:
    kept = detached(error)

    def hook() -> None:
        raise detached(kept)

    return torch.empty((0, 0), device="cpu"), EventOverlap(), hook


def chosen_again(step: Step, topk_idx: Any, topk_weights: Any, renumbering: bytes) -> tuple[torch.Tensor, torch.Tensor]:
    """Matches the ids and weights of a combine with the ids of its dispatch, of which each token may name any, in any order.

    Returns the weight of each dispatched choice, and on the host whether the combine leaves it out.
    """
    ids, sent, weights = step.channel.fetch(_checks.topk_idx(topk_idx, "tokens")), step.ids(), topk_weights.float()
    not_sent = b"topk_idx differs from that of the dispatch: a token names an expert that it was not sent to"
    if renumbering:
        table = torch.tensor([*array.array("i", renumbering), -1], device="cpu")
        if ((ids < -1) | (ids >= len(table) - 1)).any():
            step.refuse(not_sent)
        ids = table[ids]
    skip = ids == -1
    if ids.shape == sent.shape and ((ids == sent) | skip).all():
        return weights.masked_fill(_abi.upload(step.device, skip)[0], 0), skip
    match = (ids[:, :, None] == sent[:, None, :]) & (ids[:, :, None] >= 0)
    if not (match.any(2) | skip).all():
        step.refuse(not_sent)
    match &= match.cumsum(2) == 1
    return weights[:, :, None].where(_abi.upload(step.device, match)[0], 0).sum(1), ~match.any(1)
