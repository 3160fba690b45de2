"""Sums the gradients of an expert over its replicas. A backward pass gives each replica only the gradient of its own rows."""

from __future__ import annotations

import functools
import warnings
import weakref
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ..errors import RankLost
from . import _abi
from ._errors import Reason, StepFailed, loss

_WARNING = (
    "serry.ep: each replica of an expert has only the gradient of its own rows, so the replicas drift apart. "
    "Call buffer.reduce_gradients(parameters) after the backward pass"
)

_watched: weakref.WeakSet[Unreduced] = weakref.WeakSet()


class Unreduced:
    """The backward passes of a buffer since its gradients were last summed."""

    def __init__(self) -> None:
        self.ranks = 0
        """All that took part in any of them, as bits."""
        self.expects_call = True
        """The program has neither summed any gradients nor been warned."""
        self._warning: weakref.finalize[Any, Any] | None = None

    def watch(self) -> None:
        """Warns at the next step of an optimizer, or else at the end of the buffer, unless the gradients are summed before."""
        self.expects_call, self._warning = False, weakref.finalize(self, warnings.warn, _WARNING)
        _watched.add(self)
        _watch_optimizers()

    def warn(self) -> None:
        if self._warning is not None:
            self._warning()

    def take(self) -> int:
        """Returns ranks, and starts over."""
        if self._warning is not None:
            self._warning.detach()
        ranks, self.ranks, self.expects_call = self.ranks, 0, False
        return ranks


@functools.cache
def _watch_optimizers() -> None:
    def warn(*_: Any) -> None:
        while _watched:
            _watched.pop().warn()

    register_optimizer_step_pre_hook(warn)


def reduce(channel: Any, experts: int, local: list[int], parameters: Any, slots: Sequence[int] | None) -> None:
    """Is Buffer.reduce_gradients. local has this rank's experts."""
    took_part, gradients, refusal = channel.gradients.take(), [], None
    try:
        if slots is not None and len(slots) != len(local):
            raise ValueError(f"slots has {len(slots)} elements, but this rank has {len(local)} experts")
        gradients = _by_expert(parameters, range(len(local)) if slots is None else slots)
    except (ValueError, TypeError) as error:
        refusal = str(error)
    table, work = gather(channel.backend, [bool(refusal), len(gradients), *map(set(local).__contains__, range(experts))])
    for rank, (refused, *_) in enumerate(table):
        if refused:
            text = f"serry.ep: reduce_gradients has bad input on group rank {rank}: {refusal or 'see its error'}"
            raise StepFailed(text, rank, Reason.INPUT)
    holders = [[e for e, has in enumerate(row[2:]) if has] for row in table]
    counts = {row[1] for row, held in zip(table, holders, strict=True) if held}
    if len(counts) > 1:
        text = f"serry.ep: the ranks pass different numbers of trained parameters to reduce_gradients: {sorted(counts)}"
        raise StepFailed(text, None, Reason.MISMATCH, "parameters")
    took_part |= work.active
    for i in range(max(counts, default=0)):
        work = sum_replicas(channel.backend, holders, gradients[i] if local else [])
    if (lost := took_part & ~work.active) and channel.settings.policy != _abi.CONTINUE:
        raise loss(RankLost, "with their part of the gradients; repeat the step", lost, work.epoch)


def _by_expert(parameters: Any, slots: Sequence[int]) -> list[list[torch.Tensor]]:
    """Returns, for each trained parameter, its gradient for the expert in each slot."""
    given = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
    if given and all(isinstance(module, torch.nn.Module) for module in given):
        if len(given) <= max(slots, default=-1):
            raise ValueError(f"parameters has {len(given)} modules, but this rank has {len(slots)} experts")
        modules = [[gradient(p) for p in given[slot].parameters() if p.requires_grad] for slot in slots]
        if len({tuple((g.shape, g.dtype) for g in module) for module in modules}) > 1:
            raise ValueError("the modules in parameters must all have the same parameters")
        return [list(same) for same in zip(*modules, strict=True)]
    for i, p in enumerate(given):
        if not isinstance(p, torch.Tensor) or not p.dim() or len(p) <= max(slots, default=-1) or not p.is_leaf:
            found = f"has the shape {list(p.shape)}" if isinstance(p, torch.Tensor) and p.is_leaf else "is no leaf tensor"
            raise ValueError(f"parameters[{i}] must be a leaf tensor with a row for each of the {len(slots)} local experts, but {found}")
    return [[rows[slot] for slot in slots] for rows in (gradient(p) for p in given if p.requires_grad)]


def gradient(parameter: torch.Tensor) -> torch.Tensor:
    """Returns the gradient of a parameter. A missing one becomes zeros."""
    if parameter.grad is None:
        parameter.grad = torch.zeros_like(parameter)
    return parameter.grad


def gather(backend: Any, numbers: Sequence[int]) -> tuple[list[list[int]], Any]:
    """Returns each rank's numbers, which are zeros for a lost rank, and the finished work."""
    table = torch.zeros((backend.ranks, len(numbers)), dtype=torch.int64, device="cpu")
    table[backend.rank()] = torch.tensor(numbers, device="cpu")
    work = backend.allreduce([table], dist.AllreduceOptions())
    work.wait()
    return table.tolist(), work


def exchange(backend: Any, parts: list[list[torch.Tensor]], counts: list[int], like: torch.Tensor) -> tuple[Sequence[torch.Tensor], Any]:
    """Sends parts[r] to rank r. It returns [counts[r], ...] from each rank, and the finished work. All parts are like the given one."""
    flat = [t for part in parts for t in part]
    sent, received = torch.stack(flat) if flat else like.new_empty(0), like.new_empty((sum(counts), *like.shape))
    as_bytes = (t.view(-1).view(torch.uint8) for t in (received, sent))  # a rank without experts does not know their type
    sizes = ([n * like.nbytes for n in numbers] for numbers in (counts, map(len, parts)))
    work = backend.alltoall_base(*as_bytes, *sizes, dist.AllToAllOptions())
    work.wait()
    return received.split(counts), work


@torch.no_grad()  # type: ignore[untyped-decorator]
def sum_replicas(backend: Any, holders: list[list[int]], gradients: list[torch.Tensor]) -> Any:
    """Replaces this rank's gradients of one parameter with their sums, and returns the finished work.

    holders has the experts of each rank, ascending. All replicas add in the order of the ranks and round once, so they get the same bits.
    """
    rank = backend.rank()
    mine = dict(zip(holders[rank], gradients, strict=True))
    shared = [[e for e in experts if e in mine and other != rank] for other, experts in enumerate(holders)]
    like = gradients[0] if gradients else torch.empty(0, device="cpu")
    received, work = exchange(backend, [[mine[e] for e in experts] for experts in shared], [len(experts) for experts in shared], like)
    terms = [mine if other == rank else dict(zip(experts, received[other], strict=True)) for other, experts in enumerate(shared)]
    for e, own in mine.items():
        first, *rest = (of_rank[e] for of_rank in terms if e in of_rank)
        if rest:
            own.copy_(sum(rest, first.to(torch.promote_types(like.dtype, torch.float32))))
    return work
