"""Mooncake's low-latency steps among some of the ranks, on a serry.ep.Buffer of those ranks.

In Mooncake each rank has a mask and skips the ranks in it. In serry all members of a group take part in every step, so each set of
unmasked ranks has a group of its own. Experts keep Mooncake's numbering: rank r has those from r * experts_per_rank on.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal

import serry
import torch
import torch.distributed as dist
from serry._native import load
from serry._tracing import hidden
from serry.ep import _abi, _checks, _eager, _padded, _replay, _world
from serry.ep._errors import Deadlock, reason
from serry.ep._lane_steps import LaneHandle
from serry.ep._lanes import Lanes, Link
from serry.ep._padded import Combined, Dispatched, Hook, PaddedHandle

if TYPE_CHECKING:
    from serry._torch import Batch, Step

Policy = Literal["drop", "fail"]
OnLoss = Callable[["Session", list[int]], None]
"""Gets the members that a session has lost, if there are any, when a dispatch or combine has ended."""


class MasksDiffer(dist.DistBackendError):  # type: ignore[misc]
    """Ranks have waited for each other in different sessions, which cannot run another step."""


class Handle(PaddedHandle):
    """Mooncake's handle, (src_info, layout_range, ...), with what serry needs for the combine."""

    session: Session


class Steps(serry.ep.Buffer):
    """The buffer of a session. That of all ranks links the lanes of its pool, which then find their ranks by the mask."""

    _routes_by_mask = True

    def __init__(self, backend: Any, policy: Policy, lanes: Lanes | None) -> None:
        self._borrowed = lanes
        super().__init__(backend, on_failure=policy)

    def _offer_lanes(self) -> Lanes | None:
        return self._borrowed


Sizes = tuple[int, Any, Any]
"""The numbers of a dispatch, as its caller counts them: the ranks, the experts, and the most tokens."""


def arguments_of(x: Any, topk_idx: Any, sizes: Sizes, options: _padded.Options) -> tuple[Any, ...]:
    """Returns the arguments of Batch.padded for a dispatch. It raises ValueError for a bad number of experts."""
    ranks, experts, limit = sizes
    local, rest = divmod(_checks.number("num_experts", experts, 1, _checks.MAX_EXPERTS), ranks)
    if rest:
        raise ValueError(f"num_experts must be a multiple of the {ranks} ranks, but is {experts}")
    return x, topk_idx, limit, local, ranks, None, None, True, *options


def batch_of(x: Any, topk_idx: Any, sizes: Sizes, options: _padded.Options) -> Batch:
    """Checks the arguments of a dispatch. It raises ValueError."""
    batch: Batch = load().Batch.padded(*arguments_of(x, topk_idx, sizes, options))
    return batch


def capture_dispatch(batch: Batch, replay: Callable[..., None], later: bool) -> Dispatched:
    """It needs no session: each replay chooses one."""
    return _replay.capture_dispatch(batch, batch.ranks * batch.local, functools.partial(replay, batch.ranks, batch.local), later)


#: Mooncake's own hint is four times as large at DeepSeek's shape. serry allocates the size only for steps in kernels.
size_hint = serry.ep.Buffer.get_low_latency_rdma_size_hint


class Session:
    """The buffer of a set of ranks."""

    def __init__(self, backend: Any, members: list[int], policy: Policy = "drop", lanes: Lanes | None = None) -> None:
        self.backend, self.members = backend, members
        self.buffer = Steps(backend, policy, lanes)
        self.broken = False
        """A step has ended with MasksDiffer."""
        self._layout: tuple[Any, int, bytes] = None, 0, b""

    @property
    def link(self) -> Link | None:
        """Is None unless the members run their steps in kernels."""
        link = self.buffer._channel.link
        return None if link is None or link.refused else link

    def grow(self) -> None:
        """Takes in the ranks that the world has gained. It waits for nobody, since they may not have a buffer yet."""
        if len(self.members) < self.backend.ranks:
            self.buffer._place(None, 1, None)  # each step compares the placements
            self.members = list(range(self.backend.ranks))

    def set_timeout(self, seconds: float | None) -> None:
        if int((seconds or 0) * 1e9) != self.buffer._channel.timeout:  # each half of a step passes one
            self.buffer.set_timeout(seconds)

    def _differ(self, error: Deadlock) -> MasksDiffer:
        self.broken = True
        return _explain(error, self.members[self.buffer.rank], self.members)

    def report(self, step: Step, in_combine: bool, after: OnLoss) -> None:
        """Reports the members that a half of a step went without. All survivors get the same list."""
        if absent := step.absent(in_combine):
            after(self, [self.members[i] for i in absent])

    def missing(self) -> int:
        """Returns the members, as bits, that the newest dispatch, combine or join lacked. All living members get the same."""
        _, present = self.buffer._agreed_ranks()
        return sum(1 << rank for i, rank in enumerate(self.members) if not present >> i & 1)

    def _layer(self, ranks: int, local: int) -> tuple[int, bytes]:
        """Returns how many experts the members have, and the table from the ids of all ranks' experts to theirs."""
        members = self.members
        if self._layout[0] != (members, ranks, local):
            ids = [members.index(r) * local + i if r in members else -1 for r in range(ranks) for i in range(local)]
            self._layout = (members, ranks, local), local * len(members), b"" if len(members) == ranks else _abi.renumbering(ids)
        return self._layout[1:]

    def refuse(self, error: ValueError, later: bool, fp8: bool) -> Dispatched:
        """Fails the dispatch that the other ranks are making. It raises, or if later, returns a hook that does."""
        received, counts, native, event, hook = _eager.dispatch(self.buffer._channel, _eager.refused(error, fp8), 0, later)
        handle = Handle()
        handle.session, handle.native = self, native
        return received, counts, handle, event, hook

    def dispatch(
        self, x: Any, topk_idx: Any, sizes: Sizes, options: _padded.Options, later: bool, after: OnLoss, fields: int
    ) -> Dispatched:
        """Runs an eager dispatch, whose handle has so many fields."""
        try:
            try:
                batch = batch_of(x, topk_idx, sizes, options)
                experts, table = self._layer(sizes[0], batch.local)
                self.buffer._experts(experts)
            except ValueError as error:
                return self.refuse(error, later, options[0])
            received, counts, native, event, hook = _eager.dispatch(self.buffer._channel, batch, experts, later, table)
        except Deadlock as error:
            raise self._differ(error) from error
        handle = Handle(native._step.fields(sizes[0], sizes[1])[:fields])
        handle.session, handle.native, handle.members = self, native, self.members
        if hook is None:
            self.report(native._step, False, after)
        return received, counts, handle, event, hook and functools.partial(self._complete, hook, native._step, False, after)

    def combine(self, x: Any, ids: Any, weights: Any, handle: Handle, later: bool, *more: Any, after: OnLoss) -> Combined:
        """Runs an eager combine. The arguments are those of a Results."""
        out, event, hook = _eager.combine(self.buffer._channel, x, ids, weights, handle.native, later, *more)
        if hook is None:
            self.report(handle.native._step, True, after)
        return out, event, hook and functools.partial(self._complete, hook, handle.native._step, True, after)

    def _complete(self, hook: Hook, step: Step, in_combine: bool, after: OnLoss) -> None:
        try:
            hook()
        except Deadlock as error:
            raise self._differ(error) from error
        self.report(step, in_combine, after)

    def replay_dispatch(self, dispatch: _replay.Dispatch, ranks: int, local: int, after: OnLoss) -> None:
        dispatch.owner = self
        try:
            step = dispatch.run(self.buffer._channel, *self._layer(ranks, local))
        except Deadlock as error:
            raise self._differ(error) from error
        self.report(step, False, after)


@hidden
def combine_buffer(handle: Any) -> torch.Tensor:
    """Returns memory for the experts' results, which combine takes with zero_copy=True."""
    if isinstance(handle, _replay.Dispatch | LaneHandle):
        return handle.results()
    return checked_handle(handle).session.buffer.get_next_low_latency_combine_buffer(handle.native)


def world_of_one() -> Any:
    """Returns the backend for the steps of a rank that is alone."""
    return _world.join(dist.HashStore(), "ep", 0, 1, timedelta(minutes=1))


@contextlib.contextmanager
def explained(rank: int, members: list[int]) -> Iterator[None]:
    try:
        yield
    except Deadlock as error:
        raise _explain(error, rank, members) from error


def _explain(error: Deadlock, rank: int, members: list[int]) -> MasksDiffer:
    """Explains a deadlock: ranks with different masks wait for each other in the groups of different sessions."""
    waiting = sorted({int(r) for r in re.findall(r"rank (\d+)", reason(error))})  # only for the message
    return MasksDiffer(
        f"mooncake.ep: ranks {waiting} wait for each other, most likely because their active_ranks differ; on rank {rank} it selects"
        f" ranks {members}. Make a new Buffer on all ranks, and pass the same active_ranks on each ({reason(error)})"
    )


def checked_handle(handle: Any) -> Handle:
    if not isinstance(handle, Handle):
        raise ValueError(f"handle must be the one that dispatch has returned, but is a {type(handle).__name__}")
    return handle
