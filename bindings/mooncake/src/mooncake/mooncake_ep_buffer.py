"""Mooncake's expert-parallel buffer: low-latency dispatch and combine that go on without lost ranks.

All survivors see a loss in the same step, and a death is noticed at once, whatever the timeout.
"""

from __future__ import annotations

import functools
import itertools
from typing import Any

import torch
from serry._native import load
from serry._tracing import public
from serry.ep import EventOverlap, _checks, _eager, _lane_steps, _low_latency, _replay
from serry.ep._lanes import Lanes
from serry.ep._padded import Hook

from ._ep_pool import Pool
from ._ep_session import Handle, OnLoss, Session, arguments_of, batch_of, capture_dispatch, checked_handle, combine_buffer, size_hint
from ._ep_store import StoreBuffer
from ._group import Group

__all__ = ["Buffer", "EventOverlap"]

_BITS = [1 << rank for rank in range(1024)]


@public("mooncake.ep.Buffer")
class Buffer:
    """Dispatch and combine over a process group. Rank r holds the r-th share of the experts. Only steps in kernels use the size."""

    create_elastic = StoreBuffer
    capture = staticmethod(StoreBuffer.capture)
    get_ep_buffer_size_hint = get_low_latency_buffer_size_hint = get_rdma_size_hint = staticmethod(size_hint)
    get_next_combine_buffer = staticmethod(combine_buffer)
    _use_fallback = False

    def __init__(self, group: Any, num_ep_buffer_bytes: int = 0, disable_p2p: bool = False) -> None:
        self.group, self.backend, self.num_ep_buffer_bytes = group, group, num_ep_buffer_bytes
        self.rank, self.group_size = int(group.rank()), int(group.size())
        self._pool = Pool.for_new_buffer(group, "drop")
        self._pool.offer_lanes(group, int(num_ep_buffer_bytes or 0))
        self.connect()

    def connect(self, is_update: bool = False) -> None:
        """Takes new and returned ranks into the buffer. It does not wait for them, so they may make theirs at their first step."""
        self._connection = self._pool.connect(self.group)
        self._start_over()

    def update_ep_member(self) -> None:
        """Is :meth:`connect`."""
        self.connect(is_update=True)

    def _start_over(self) -> None:
        self._world, self._unmasked = self._pool.world, -1
        self._last: Session | None = None
        if self._world is not None:
            self.group_size = self._world.ranks

    def _session(self, unmasked: int | None = None) -> Session:
        """Returns the session for the unmasked ranks, as bits. None stands for those of the last dispatch."""
        if self._pool.follow(self.group) is not self._world:
            self._start_over()
        if unmasked is not None:
            self._unmasked = unmasked
        lane = self._pool.connections - self._connection
        if self._world is None or not self._unmasked >> self.rank & 1:
            self._last = self._pool.session(lane, 1 << self.rank)
        else:
            self._last = self._pool.for_mask(self.group, lane, self.group_size, self._unmasked)
        return self._last

    def _watch(self, active_ranks: Any, timeout_us: Any) -> _lane_steps.Watch:
        """Checks the mask and the timeout of a step in kernels."""
        has_mirror = isinstance(self.group, Group)
        mask, seconds = None if active_ranks is None and not has_mirror else self._mask(active_ranks), _seconds(timeout_us)
        self._pool.note_step(has_mirror and mask is self.group.mirror, seconds)
        return mask, int(min(seconds, 1e9) * 1e9) if seconds else 0

    def _mask(self, active_ranks: Any) -> torch.Tensor:
        """Checks the caller's mask. Elements beyond the group's size are ignored."""
        if active_ranks is None:
            return self.group.mirror if isinstance(self.group, Group) else torch.ones(self.group_size, dtype=torch.int32)
        mask = load().tensor("active_ranks", active_ranks, (torch.int32,), ("ranks",), None, True)
        if mask.numel() < self.group_size:
            raise ValueError(f"active_ranks has {len(mask)} elements, but the group has {self.group_size} ranks")
        return mask

    def dispatch(
        self,
        x: torch.Tensor,
        topk_idx: torch.Tensor,
        active_ranks: torch.Tensor | None,
        num_max_dispatch_tokens_per_rank: int,
        num_experts: int,
        timeout_us: int,
        use_fp8: bool | None = None,
        async_finish: bool = False,
        return_recv_hook: bool = False,
        topk_weights: torch.Tensor | None = None,
    ) -> tuple[Any, torch.Tensor, Handle, EventOverlap, Hook | None]:
        """Sends each token to its experts on the unmasked ranks, and returns (recv_x, recv_count, handle, event, hook).

        Args:
            active_ranks: int32 [ranks], 0 for a rank to leave out; None is the group's mask. Ranks that are lost become 0 in it.
            timeout_us: how late a living rank may be before it is evicted; -1 is the timeout of the group.
            use_fp8: None is True.
        """
        options, later = (use_fp8 is not False, False, False, None, None, None), return_recv_hook
        sizes = num_experts, num_max_dispatch_tokens_per_rank
        if self._pool.lanes is not None and (lanes := self._linked_lanes()):

            def checked() -> tuple[tuple[Any, ...], _lane_steps.Watch]:
                return arguments_of(x, topk_idx, (self.group_size, *sizes), options), self._watch(active_ranks, timeout_us)

            if results := _lane_steps.dispatch(lanes, checked, self._pool.lanes_agreed, later, async_finish):
                return results
        captured = load().capturing(x)
        try:
            mask, timeout = self._mask(active_ranks), _seconds(timeout_us)
        except ValueError as error:
            if captured:
                raise
            return self._session().refuse(error, later, options[0])
        if captured:
            replay = functools.partial(self._replay_dispatch, active_ranks, timeout)
            return capture_dispatch(batch_of(x, topk_idx, (self.group_size, *sizes), options), replay, later)
        session, record = self._session_for(mask, timeout), functools.partial(_record, self._pool, active_ranks)
        return session.dispatch(x, topk_idx, (self.group_size, *sizes), options, later, record, 5)

    def _linked_lanes(self) -> Lanes | None:
        if self._pool.follow(self.group) is not self._world:
            self._start_over()
        return self._pool.linked_lanes()

    def _session_for(self, mask: torch.Tensor, timeout: float | None) -> Session:
        """Returns the session of a dispatch."""
        # The group's own mask may show a loss that only this rank knows of. Such a rank stays in the step, which reports it on all.
        gone = self.group.gone() if mask is getattr(self.group, "mirror", None) else 0
        if not mask.is_cpu:
            mask = self._last.buffer._channel.fetch(mask) if self._last is not None and self._last.backend.open else mask.cpu()
        unmasked = gone | sum(itertools.compress(_BITS, mask.tolist()))
        self._pool.readmit(unmasked, timeout)
        session = self._session(unmasked)
        session.set_timeout(timeout)
        return session

    def _replay_dispatch(
        self, active_ranks: torch.Tensor | None, timeout: float | None, ranks: int, local: int, dispatch: _replay.Dispatch
    ) -> None:
        session = self._session_for(self._mask(active_ranks), timeout)
        if self.group_size != ranks:
            session.buffer._channel.refuse(f"the CUDA graph is for {ranks} ranks, but the group has {self.group_size}: capture it again")
        session.replay_dispatch(dispatch, ranks, local, functools.partial(_record, self._pool, active_ranks))

    def combine(
        self,
        x: torch.Tensor,
        topk_idx: torch.Tensor,
        topk_weights: torch.Tensor,
        active_ranks: torch.Tensor | None,
        timeout_us: int,
        handle: Handle,
        zero_copy: bool = False,
        async_finish: bool = False,
        return_recv_hook: bool = False,
        out: torch.Tensor | None = None,
    ) -> tuple[torch.Tensor, EventOverlap, Hook | None]:
        """Sums the experts' rows at each token's source, and returns (combined_x, event, hook). Lost ranks become 0 in active_ranks."""
        arguments = x, topk_idx, topk_weights, handle, return_recv_hook, zero_copy, out, None
        if self._pool.lanes is not None and isinstance(handle, _lane_steps.LaneHandle):
            return _lane_steps.combine(self._pool.lanes, arguments, async_finish, lambda: self._watch(active_ranks, timeout_us))
        record = functools.partial(_record, self._pool, active_ranks)
        if self._pool.lanes is not None or load().capturing(x):
            replay, watch = functools.partial(_replay_combine, timeout_us, record), functools.partial(self._watch, active_ranks, timeout_us)
            if results := _low_latency.combine(arguments, self._pool.lanes, async_finish, replay, watch):
                return results
        try:
            session, _, timeout = checked_handle(handle).session, self._mask(active_ranks), _seconds(timeout_us)
        except ValueError as error:
            return _eager.refuse_results(self._session().buffer._channel, error, return_recv_hook)
        session.set_timeout(timeout)
        return session.combine(*arguments, after=record)


def _replay_combine(timeout_us: Any, record: OnLoss, combine: _replay.Combine) -> None:
    session = combine.dispatch.owner
    session.set_timeout(_seconds(timeout_us))
    session.report(combine.run(), True, record)


def _record(pool: Pool, active_ranks: torch.Tensor | None, _: Session, lost: list[int]) -> None:
    pool.members_changed()
    if active_ranks is not None:
        for rank in lost:  # a list as the index would be copied to the GPU, which waits for it
            active_ranks[rank : rank + 1].zero_()


def _seconds(timeout_us: Any) -> float | None:
    return None if timeout_us == -1 else _checks.number("timeout_us, unless it is -1,", timeout_us, 1, 1 << 62) / 1e6
