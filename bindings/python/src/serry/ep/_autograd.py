"""Gradients. The backward pass of a dispatch is a combine with the same routing, and that of a combine is a dispatch.

The exchanges have run, or started, before these functions put their results into the graph.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed import DistBackendError

from ._errors import LostSinceForward, Reason, StepFailed, loss
from ._handle import Handle

_Gradients = tuple[torch.Tensor | None, ...]


class _Attach(torch.autograd.Function):  # type: ignore[misc]
    """Makes finished tensors the outputs of a node with a given backward function."""

    @staticmethod
    def forward(ctx: Any, backward: Callable[..., _Gradients], outputs: _Gradients, saved: _Gradients, *_: Any) -> _Gradients:
        ctx.gradients = backward
        ctx.save_for_backward(*saved)
        return tuple(None if t is None else t.detach() for t in outputs)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> _Gradients:
        if torch.is_grad_enabled():
            raise RuntimeError("serry.ep: dispatch and combine can be differentiated only once; do not pass create_graph=True")
        return None, None, None, *ctx.gradients(*ctx.saved_tensors, *gradients)


def _exchanging(handle: Handle) -> Callable[[Callable[..., _Gradients]], Callable[..., _Gradients]]:
    """Decorates a backward function that uses the routing of a handle: it records the pass, and explains its failures."""

    def run(backward: Callable[..., _Gradients], *tensors: torch.Tensor) -> _Gradients:
        channel, ranks = handle._first.channel, handle._first.dispatched_to
        if channel.gradients.expects_call and channel.has_replicas():
            channel.gradients.watch()
        channel.gradients.ranks |= ranks
        try:
            return backward(*tensors)
        except DistBackendError as error:
            channel.gradients.ranks = 0  # the program must start the step over
            if not isinstance(error, StepFailed):
                raise
            if error.reason == Reason.STALE_ROUTING:
                active, epoch = channel.agreed_ranks(handle._step.shape.experts)
                if lost := ranks & ~active:
                    raise loss(LostSinceForward, "after the forward pass (stale routing); repeat it", lost, epoch) from None
            if error.reason != Reason.MISMATCH:  # the ranks have not made different calls
                raise
            cause = "the ranks run different backward passes, probably because requires_grad of x or topk_weights differs between them"
            error.args = (f"{str(error).partition(' (check ')[0]}: {cause}",)
            raise

    return lambda backward: functools.partial(run, backward)


def wanted(*tensors: torch.Tensor | None) -> bool:
    """Reports whether a call with these inputs belongs in the graph."""
    for tensor in tensors:
        if tensor is not None and tensor.requires_grad:
            return bool(torch.is_grad_enabled())
    return False


def dispatched(
    handle: Handle, x: torch.Tensor, weights: torch.Tensor | None, rows: torch.Tensor, row_weights: torch.Tensor | None
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Returns the received rows and weights as functions of x and weights."""
    x_wanted, weights_wanted, renormalise = wanted(x), wanted(weights), handle._step.channel.settings.renormalise
    local, linked, handle = handle._local_choices, handle, handle._without_link()

    @_exchanging(handle)
    def backward(weights: torch.Tensor | None, to_rows: torch.Tensor, to_row_weights: torch.Tensor, _: torch.Tensor) -> _Gradients:
        to_x = handle._sum(to_rows)[0] if x_wanted else None
        if not weights_wanted:
            return to_x, None
        to_weights, step = handle._sum(by_choice(handle, to_row_weights) if local is None else to_row_weights.where(local, 0))
        if renormalise:
            to_weights = _through_renormalisation(handle, weights, step.missing_experts.to(step.device), to_weights)
        return to_x, to_weights

    handle._step.channel.in_graph = True
    rows, row_weights, linked._link = _Attach.apply(
        backward, (rows, row_weights, torch.empty(0, device=rows.device)), (weights,), x, weights
    )
    return rows, row_weights


def summed(handle: Handle, rows: torch.Tensor, out: torch.Tensor) -> torch.Tensor:
    """Returns the result of a combine without weights as a function of the rows."""

    @_exchanging(handle)
    def backward(to_out: torch.Tensor) -> _Gradients:
        to_rows, padding = handle._send(to_out)[0], handle._padding()
        return to_rows if padding is None else to_rows.masked_fill_(padding[:, None], 0), None

    link, handle._link, handle._step.channel.in_graph = handle._link, None, True
    return _Attach.apply(backward, (out,), (), rows, link)[0]


def biased(out: torch.Tensor, biases: list[torch.Tensor]) -> torch.Tensor:
    """Returns a sum that already contains the biases as a function of them."""
    return _Attach.apply(lambda to_out: (to_out,) * (1 + len(biases)), (out,), (), out, *biases)[0]


def after_weighted_combine(handle: Handle, rows: torch.Tensor, weights: torch.Tensor, sums: torch.Tensor) -> torch.Tensor:
    """Returns the sums of a combine that some rank has put into its graph. That rank needs all others in its backward pass."""
    if handle._step.differentiated:
        return weighted(handle, rows.contiguous(), weights.float(), sums)
    if torch.is_grad_enabled():
        sums.copy_(weighted(handle, rows.detach().contiguous().requires_grad_(), weights.float(), sums))
    return sums


def weighted(handle: Handle, rows: torch.Tensor, weights: torch.Tensor, out: torch.Tensor) -> torch.Tensor:
    """Returns the result of a weighted combine as a function of the rows and the weights."""
    weights_wanted, renormalise = wanted(weights), handle._step.channel.settings.renormalise

    @_exchanging(handle)
    def backward(rows: torch.Tensor, weights: torch.Tensor, to_out: torch.Tensor) -> _Gradients:
        missing = handle.missing_experts
        to_sums, all_weights = handle._send(to_out, (_renormalised(handle, weights, missing) if renormalise else weights).contiguous())
        assert handle._choice is not None
        valid = (handle._choice >= 0).nonzero()[:, 0]
        to_sums, flat = to_sums[valid].float(), rows.flatten(end_dim=-2)
        to_rows = torch.zeros_like(flat)
        to_rows[valid] = (to_sums * all_weights[valid, handle._choice[valid], None]).to(rows.dtype)
        to_weights = None
        if weights_wanted:
            products = torch.zeros(len(flat), dtype=torch.float32, device=flat.device).index_put_(
                (valid,), (to_sums * flat[valid].float()).sum(1)
            )
            to_weights = handle._sum(by_choice(handle, products))[0]
            if renormalise:
                to_weights = _through_renormalisation(handle, weights, missing, to_weights)
        return to_rows.view(rows.shape), to_weights, None

    link, handle._link, handle._step.channel.in_graph = handle._link, None, True
    return _Attach.apply(backward, (out,), (rows, weights), rows, weights, link)[0]


def by_choice(handle: Handle, values: torch.Tensor) -> torch.Tensor:
    """Puts one value for each row into the column of its choice, so that a combine gives [tokens, top_k]."""
    assert handle._choice is not None
    return values[:, None].where(handle._choice[:, None] == torch.arange(handle._step.shape.top_k, device=values.device), 0)


def _renormalised(handle: Handle, weights: torch.Tensor, missing_experts: torch.Tensor) -> torch.Tensor:
    """Returns the weights that the library applies under the policy "renormalise"."""
    named = handle._sent_ids() >= 0
    live = weights.where(named & (missing_experts < 0), 0)
    all_sum, live_sum = weights.where(named, 0).sum(1, keepdim=True), live.sum(1, keepdim=True)
    scaled = (missing_experts >= 0).any(1, keepdim=True) & (live_sum != 0)
    return torch.where(scaled, live * all_sum / live_sum.where(scaled, 1), live)


def _through_renormalisation(handle: Handle, weights: Any, missing_experts: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
    with torch.enable_grad():
        weights = weights.detach().requires_grad_()
        return torch.autograd.grad(_renormalised(handle, weights, missing_experts), weights, gradient)[0]
