"""Mooncake's low-latency steps among some of the ranks, on a serry.ep.Buffer of those ranks.

In Mooncake each rank has a mask and skips the ranks in it. In serry all members of a group take part in every step, so each set of
unmasked ranks has a group of its own. Experts keep Mooncake's numbering: rank r has those from r * experts_per_rank on.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal

import serry
import torch
import torch.distributed as dist
from serry.ep import _abi, _checks, _hooks, _world
from serry.ep._padded import PaddedHandle
from serry.errors import ranks_of

Policy = Literal["drop", "fail"]
Hook = Callable[[], None]
Numbering = tuple[tuple[int, ...], int, int]
"""The members of a session, the number of all ranks, and that of the experts on each."""
OnLoss = Callable[[list[int]], None]
"""Gets the members that are lost, which may be none, when a dispatch or combine has ended."""


class MasksDiffer(dist.DistBackendError):  # type: ignore[misc]
    """Ranks have waited for each other in different sessions, which cannot run another step."""


class Handle(PaddedHandle):
    """Mooncake's handle, (src_info, layout_range, ...), with what serry needs for the combine."""

    session: Session
    numbering: Numbering | None


class Steps(serry.ep.Buffer):
    """The buffer of a session."""

    _column_major_scales, _lends = True, False
    routing: torch.Tensor | None = None
    """The experts of the next dispatch on the host, if the session has them there already."""

    def _start(self, shape: Any, ids: torch.Tensor, **pointers: Any) -> serry.ep.Handle:
        _checks.not_capturing(ids)
        return super()._start(shape, ids if self.routing is None else self.routing, **pointers)


@dataclass(frozen=True)
class Sizes:
    """The numbers of a dispatch, as its caller counts them."""

    ranks: int
    experts: int
    max_tokens: int


def size_hint(num_max_dispatch_tokens_per_rank: int, hidden: int, num_ranks: int, num_experts: int) -> int:
    """Returns the bytes that Mooncake needs for these steps. serry allocates nothing in advance."""
    return 16 * num_experts + 4 * num_experts * num_max_dispatch_tokens_per_rank * (32 + 2 * hidden)


class Session:
    """The buffer of a set of ranks."""

    def __init__(self, backend: Any, members: list[int], policy: Policy = "drop") -> None:
        self.backend, self.members = backend, members
        self.buffer = Steps(backend, on_failure=policy)
        self.broken = False
        """A step has ended with MasksDiffer."""

    def grow(self) -> None:
        """Takes in the ranks that the world has gained. It waits for nobody, since they may not have a buffer yet."""
        if len(self.members) < self.backend.ranks:
            self.buffer._place(None, 1, None)  # each step compares the placements
            self.members = list(range(self.backend.ranks))

    @contextlib.contextmanager
    def _watched(self) -> Iterator[None]:
        try:
            with explained(self.members[self.buffer.rank], self.members):
                yield
        except MasksDiffer:
            self.broken = True
            raise

    def lost(self) -> list[int]:
        """Returns the members that the last dispatch or barrier went without. All survivors get the same list."""
        return self._absent(ranks_of(_abi.mask(self.buffer._channel.dispatch_ranks)))

    def missing(self) -> int:
        """Returns the members, as bits, that the newest dispatch, combine or join lacked. All living members get the same."""
        _, present = self.buffer._agreed_ranks()
        return sum(1 << rank for rank in self._absent(ranks_of(present)))

    def _absent(self, active: tuple[int, ...]) -> list[int]:
        return [rank for i, rank in enumerate(self.members) if i not in active]

    def refuse(self, error: ValueError, later: bool, fp8: bool) -> tuple[Any, torch.Tensor, Handle, serry.ep.EventOverlap, Hook]:
        """Fails the dispatch that the other ranks are making. It raises, or if later, returns a hook that does."""
        if not later:
            self.buffer._channel.refuse(str(error))
        received, counts, step, event, hook = _hooks.refused_dispatch(self.buffer._channel, error, fp8)
        handle = Handle()
        handle.session, handle.native, handle.numbering = self, step, None
        return received, counts, handle, event, hook

    def refuse_combine(self, error: ValueError, later: bool) -> tuple[torch.Tensor, serry.ep.EventOverlap, Hook]:
        """Fails the combine that the other ranks are making, likewise."""
        try:
            self.buffer._channel.refuse_combine(str(error))
        except serry.ep.StepFailed as failure:
            if not later:
                raise
            return _hooks.failed_combine(failure)

    def dispatch(
        self,
        x: Any,
        topk_idx: Any,
        sizes: Sizes,
        more: tuple[int, ...],
        after: OnLoss,
        return_recv_hook: bool,
        on_host: torch.Tensor | None = None,
        **options: Any,
    ) -> tuple[Any, torch.Tensor, Handle, serry.ep.EventOverlap, Hook | None]:
        """Runs a dispatch. more are the last elements of the handle. on_host is a copy of topk_idx, if the caller has one."""
        try:
            experts = _checks.number("num_experts", sizes.experts, 1, _checks.MAX_EXPERTS)
            limit = _checks.number("num_max_dispatch_tokens_per_rank", sizes.max_tokens, 1)
            if experts % sizes.ranks:
                raise ValueError(f"num_experts must be a multiple of the {sizes.ranks} ranks, but is {experts}")
            local = experts // sizes.ranks
            numbering = None if len(self.members) == sizes.ranks else (tuple(self.members), sizes.ranks, local)
            if numbering is not None:
                on_host = self.buffer._channel.fetch(_checks.topk_idx(topk_idx, "tokens")) if on_host is None else on_host
                on_host = _translate(numbering, on_host)
        except ValueError as error:
            return self.refuse(error, return_recv_hook, options["use_fp8"])
        self.buffer.routing = on_host
        try:
            with self._watched():
                received, counts, step, event, arrive = self.buffer.low_latency_dispatch(
                    x, topk_idx, limit, local * len(self.members), return_recv_hook=True, rows_per_expert=sizes.ranks * limit, **options
                )
        finally:
            self.buffer.routing = None
        handle = Handle.of(step, tuple(self.members), sizes.ranks, more)
        handle.session, handle.numbering = self, numbering

        def hook() -> None:
            assert arrive is not None
            with self._watched():
                arrive()
            after(self.lost())

        return received, counts, handle, event, _now_or_later(hook, return_recv_hook)

    def combine(
        self, x: Any, topk_idx: Any, topk_weights: Any, handle: Handle, after: OnLoss, return_recv_hook: bool, **options: Any
    ) -> tuple[torch.Tensor, serry.ep.EventOverlap, Hook | None]:
        try:
            ids = _translate(handle.numbering, topk_idx)  # again: the caller may have masked ids in place
        except ValueError as error:
            return self.refuse_combine(error, return_recv_hook)
        out, event, arrive = self.buffer.low_latency_combine(x, ids, topk_weights, handle.native, return_recv_hook=True, **options)

        def hook() -> None:
            assert arrive is not None
            arrive()
            after(self._absent(handle.native.active_ranks))

        return out, event, _now_or_later(hook, return_recv_hook)


def world_of_one() -> Any:
    """Returns the backend for the steps of a rank that is alone."""
    return _world.join(dist.HashStore(), "ep", 0, 1, timedelta(minutes=1))


@contextlib.contextmanager
def explained(rank: int, members: list[int]) -> Iterator[None]:
    """Explains a deadlock: ranks with different masks wait for each other in the groups of different sessions."""
    try:
        yield
    except dist.DistBackendError as error:
        if not (cycle := re.search(r"deadlock: (.*)", str(error))):
            raise
        waiting = sorted({int(r) for r in re.findall(r"rank (\d+)", cycle[1])})
        raise MasksDiffer(
            f"mooncake.ep: ranks {waiting} wait for each other, most likely because their active_ranks differ; on rank {rank} it selects"
            f" ranks {members}. Make a new Buffer on all ranks, and pass the same active_ranks on each ({cycle[0]})"
        ) from error


def _now_or_later(hook: Hook, later: bool) -> Hook | None:
    if later:
        return hook
    hook()
    return None


@functools.lru_cache(maxsize=16)
def _table(members: tuple[int, ...], ranks: int, local: int, device: torch.device) -> torch.Tensor:
    """Returns each expert's id among the experts of the members, or -1. The last element stands for the id -1."""
    ids = [members.index(r) * local + i if r in members else -1 for r in range(ranks) for i in range(local)]
    return torch.tensor([*ids, -1], device="cpu").to(device)


def _translate(numbering: Numbering | None, topk_idx: Any) -> Any:
    """Returns the ids among the experts of the members. It waits for no GPU: there an id that is out of range stays so."""
    if numbering is None:
        return topk_idx
    ids = _checks.topk_idx(topk_idx, "tokens")
    table = _table(*numbering, ids.device)
    if ids.is_cpu:
        for bound in ids.aminmax() if ids.numel() else ():
            _checks.number("each expert in topk_idx", int(bound), -1, len(table) - 2)
        return table[ids]
    within = ids.clamp(-1, len(table) - 2)
    return table[within].where(within == ids, ids)


def checked_handle(handle: Any) -> Handle:
    if not isinstance(handle, Handle):
        raise ValueError(f"handle must be the one that dispatch has returned, but is a {type(handle).__name__}")
    return handle
