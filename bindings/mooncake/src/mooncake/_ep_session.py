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
from serry._tracing import hidden
from serry.ep import _abi, _checks, _eager, _padded, _replay, _world
from serry.ep._errors import Deadlock, reason
from serry.ep._lane_steps import LaneHandle
from serry.ep._lanes import Lanes, Link
from serry.ep._padded import Combined, Dispatched, Hook, PaddedHandle
from serry.errors import ranks_of

Policy = Literal["drop", "fail"]
OnLoss = Callable[["Session", list[int]], None]
"""Gets the members that a session has lost, which may be none, when a dispatch or combine has ended."""


class MasksDiffer(dist.DistBackendError):  # type: ignore[misc]
    """Ranks have waited for each other in different sessions, which cannot run another step."""


class Handle(PaddedHandle):
    """Mooncake's handle, (src_info, layout_range, ...), with what serry needs for the combine."""

    session: Session


class Steps(serry.ep.Buffer):
    """The buffer of a session. That of all ranks links the lanes of its pool, which then find their ranks by the mask."""

    _lends, _routes_by_mask = False, True

    def __init__(self, backend: Any, policy: Policy, lanes: Lanes | None) -> None:
        self._borrowed = lanes
        super().__init__(backend, on_failure=policy)

    def _offer_lanes(self) -> Lanes | None:
        return self._borrowed


@dataclass(frozen=True)
class Sizes:
    """The numbers of a dispatch, as its caller counts them."""

    ranks: int
    experts: int
    max_tokens: int

    def local_experts(self) -> int:
        """Returns how many experts each rank has. It raises ValueError."""
        experts = _checks.number("num_experts", self.experts, 1, _checks.MAX_EXPERTS)
        if experts % self.ranks:
            raise ValueError(f"num_experts must be a multiple of the {self.ranks} ranks, but is {experts}")
        return experts // self.ranks

    def request(self, x: Any, topk_idx: Any, options: _padded.Options) -> _padded.Request:
        return _padded.Request(x, topk_idx, self.max_tokens, self.local_experts(), self.ranks, None, options)

    def in_graph(self, x: Any, topk_idx: Any, options: _padded.Options, replay: Callable[..., None]) -> tuple[_padded.Request, Any, Any]:
        """Checks a captured dispatch. It needs no session: each replay chooses one."""
        request = self.request(x, topk_idx, options)
        return request, request.shape(self.experts, False), functools.partial(replay, self.ranks, request.local)


#: Mooncake's own hint is four times as large at DeepSeek's shape. serry allocates the size only for steps in kernels.
size_hint = serry.ep.Buffer.get_low_latency_rdma_size_hint


class Session:
    """The buffer of a set of ranks."""

    def __init__(self, backend: Any, members: list[int], policy: Policy = "drop", lanes: Lanes | None = None) -> None:
        self.backend, self.members = backend, members
        self.buffer = Steps(backend, policy, lanes)
        self.broken = False
        """A step has ended with MasksDiffer."""
        self._layout: tuple[Any, int, _abi.Renumbering | None] = None, 0, None
        self._absence: tuple[bytes, list[int]] = b"", []

    @property
    def link(self) -> Link | None:
        """Is None unless the members run their steps in kernels."""
        link = self.buffer._channel.link
        return None if link is None or link.refused else link

    def grow(self) -> None:
        """Takes in the ranks that the world has gained. It waits for nobody, since they may not have a buffer yet."""
        if len(self.members) < self.backend.ranks:
            self.buffer._place(None, 1, None)  # each step compares the placements
            self.members, self._absence = list(range(self.backend.ranks)), (b"", [])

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
        return self._absent_from(self.buffer._channel.dispatch_ranks)

    def missing(self) -> int:
        """Returns the members, as bits, that the newest dispatch, combine or join lacked. All living members get the same."""
        _, present = self.buffer._agreed_ranks()
        return sum(1 << rank for rank in self._absent(ranks_of(present)))

    def _absent(self, active: tuple[int, ...]) -> list[int]:
        return [rank for i, rank in enumerate(self.members) if i not in active]

    def _absent_from(self, words: Any) -> list[int]:
        """Is _absent for a set of the library's. The last answer is kept, because it is needed after each half of a step."""
        if (active := bytes(words)) != self._absence[0]:
            self._absence = active, self._absent(ranks_of(_abi.mask(active)))
        return self._absence[1]

    def _layer(self, ranks: int, local: int) -> tuple[int, _abi.Renumbering | None]:
        """Returns how many experts the members have, and the table from the ids of all ranks' experts to theirs."""
        members = self.members
        if self._layout[0] != (members, ranks, local):
            ids = [members.index(r) * local + i if r in members else -1 for r in range(ranks) for i in range(local)]
            self._layout = (members, ranks, local), local * len(members), None if len(members) == ranks else _abi.renumbering(ids)
        return self._layout[1:]

    def refuse(self, error: ValueError, later: bool, fp8: bool) -> Dispatched:
        """Fails the dispatch that the other ranks are making. It raises, or if later, returns a hook that does."""
        received, counts, step, event, hook = _eager.refuse(self.buffer._channel, error, later, fp8)
        handle = Handle()
        handle.session, handle.native = self, step
        return received, counts, handle, event, hook

    def dispatch(
        self, x: Any, topk_idx: Any, sizes: Sizes, options: _padded.Options, later: bool, after: OnLoss, fields: int, on_host: Any = None
    ) -> Dispatched:
        """Runs an eager dispatch, whose handle has so many fields. on_host is a copy of topk_idx, if the caller has one."""
        try:
            experts, table = self._layer(sizes.ranks, sizes.local_experts())
            limit = _checks.number("num_max_dispatch_tokens_per_rank", sizes.max_tokens, 1)
        except ValueError as error:
            return self.refuse(error, later, options.use_fp8)
        checked = functools.partial(self.buffer._request, x, topk_idx, limit, experts, sizes.ranks * limit, options)
        with self._watched():
            received, counts, step, event, arrive = _eager.dispatch(
                self.buffer._channel, checked, True, True, options.use_fp8, on_host, renumber=table, renumber_count=len(table or ())
            )
        more = sizes.max_tokens, x.shape[-1] if isinstance(x, torch.Tensor) and x.dim() else 0, sizes.experts
        handle = Handle.of(step, tuple(self.members), sizes.ranks, more[: fields - 2])
        handle.session = self

        def hook() -> None:
            assert arrive is not None
            with self._watched():
                arrive()
            after(self, self.lost())

        return received, counts, handle, event, _now_or_later(hook, later)

    def combine(self, results: _padded.Results, after: OnLoss) -> Combined:
        """Runs an eager combine."""
        native = results.handle.native
        out, event, arrive = _eager.combine(self.buffer._channel, results._replace(handle=native, with_hook=True))

        def hook() -> None:
            assert arrive is not None
            arrive()
            after(self, self._absent(native.active_ranks))

        return out, event, _now_or_later(hook, results.with_hook)

    def replay_dispatch(self, dispatch: _replay.Dispatch, ranks: int, local: int, after: OnLoss) -> None:
        channel, dispatch.owner = self.buffer._channel, self
        try:
            dispatch.run(channel, *self._layer(ranks, local))
        except dist.DistBackendError:
            with self._watched():
                raise
        if lost := self._absent_from(channel.dispatch_ranks):
            after(self, lost)

    def replay_combine(self, combine: _replay.Combine, after: OnLoss) -> None:
        if lost := self._absent_from(combine.run().result.active):
            after(self, lost)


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
    """Explains a deadlock: ranks with different masks wait for each other in the groups of different sessions."""
    try:
        yield
    except Deadlock as error:
        waiting = sorted({int(r) for r in re.findall(r"rank (\d+)", reason(error))})  # only for the message
        raise MasksDiffer(
            f"mooncake.ep: ranks {waiting} wait for each other, most likely because their active_ranks differ; on rank {rank} it selects"
            f" ranks {members}. Make a new Buffer on all ranks, and pass the same active_ranks on each ({reason(error)})"
        ) from error


def _now_or_later(hook: Hook, later: bool) -> Hook | None:
    if later:
        return hook
    hook()
    return None


def checked_handle(handle: Any) -> Handle:
    if not isinstance(handle, Handle):
        raise ValueError(f"handle must be the one that dispatch has returned, but is a {type(handle).__name__}")
    return handle
