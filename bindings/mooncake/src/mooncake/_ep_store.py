"""Buffer.create_elastic: ranks without a process group, which meet in a store and may be connected and masked at any time."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from serry import _graphs
from serry._native import load
from serry._tracing import public
from serry.ep import EventOverlap, _checks, _eager, _kernels, _lane_steps, _lanes, _low_latency, _replay, _world
from serry.ep._padded import Hook
from serry.errors import ranks_of

from ._ep_session import (
    Handle,
    Session,
    Sizes,
    arguments_of,
    batch_of,
    capture_dispatch,
    checked_handle,
    combine_buffer,
    size_hint,
    world_of_one,
)
from ._group import bits

_MAX_RANKS = 1024
_NO_CARD = b"none"

#: How long a rank that has grown waits for a new peer to grow too.
_GROWTH_SECONDS = 10


def _until(condition: Callable[[], bool], seconds: float) -> bool:
    end = time.monotonic() + seconds
    while not (met := condition()) and time.monotonic() < end:
        time.sleep(0.005)
    return met


@public("mooncake.ep.Buffer")
class StoreBuffer:
    """A buffer whose ranks are those that are connected and not masked.

    The first dispatch or barrier of a set of ranks connects them through the store. A rank that is lost, or later than timeout_ms, is
    masked on all others in the same step. The late rank gets serry.Evicted, and connects again when they unmask it.

    Steps in kernels meet in worlds of their own, which the library makes without Python. A loss on either path masks the rank on both.
    """

    get_low_latency_buffer_size_hint = get_rdma_size_hint = staticmethod(size_hint)
    capture = staticmethod(_kernels.KernelSettings.capture)
    get_next_combine_buffer = staticmethod(combine_buffer)

    def __init__(
        self,
        disable_ll_nvlink: bool = False,
        explicitly_destroy: bool = False,
        rank: int = 0,
        tcp_store_group: dist.Store | None = None,
        timeout_ms: int = 30000,
        metadata_timeout_ms: int = 300000,
    ) -> None:
        self.rank = _checks.number("rank", rank, 0, _MAX_RANKS - 1)
        self.group_size = self.num_experts_per_rank = 0
        self._timeout = _checks.number("timeout_ms", timeout_ms, 1) / 1e3
        self._metadata_timeout = _checks.number("metadata_timeout_ms", metadata_timeout_ms, 1) / 1e3
        self._store = tcp_store_group
        self._connected: set[int] = {self.rank}
        self._masked: set[int] = set()
        self._sessions: dict[Session, set[int]] = {}  # with the members that they have not lost
        self._replaying: Session | None = None  # the session of the last replay
        self._lanes: _lanes.Lanes | None = None
        self._unmapped: set[int] = set()  # the connected ranks with which no step can run in kernels
        self._without_lanes: set[int] = set()  # those of them that will not come to a meeting of the lanes

    def update_memory_buffers(self, num_ranks: int, num_experts_per_rank: int, num_rdma_bytes: int = 0) -> None:
        """Sets how many ranks there can ever be, and how many experts each has. Only steps in kernels allocate num_rdma_bytes."""
        if self._lanes is not None and num_ranks != self.group_size:
            raise ValueError(f"mooncake.ep: with {_lanes.VARIABLE}, num_ranks cannot change: make a new buffer")
        self.group_size = _checks.number("num_ranks", num_ranks, max(self._connected) + 1, _MAX_RANKS)
        self.num_experts_per_rank = _checks.number("num_experts_per_rank", num_experts_per_rank, 1, _checks.MAX_EXPERTS // num_ranks)
        if self._lanes is None:
            self._lanes = _lanes.offer(self.rank, self.group_size, int(num_rdma_bytes or 0), self)
            self._without_lanes = self._connected - {self.rank}  # they were told that this rank has none
            if self._lanes is not None:
                self._lanes.meet_in_store()
        self._publish_mask()

    def _publish_mask(self) -> None:
        if self._lanes is not None:
            active = self._connected - self._masked
            self._lanes.set_masked(~bits(active))
            invited = 0 if active & self._without_lanes else bits(active)
            self._lanes.invite(invited, self._store, self._timeout, self._metadata_timeout)

    def _before_new_mask(self) -> None:
        """Waits for the steps in kernels, and masks the ranks that they have lost. The next one asks for its session."""
        if self._lanes is not None:
            self._lanes.reset()
            self._masked |= set(ranks_of(self._lanes.missing())) & self._connected
            self._lanes.retire(0)

    def _follow_lanes(self) -> None:
        """Masks the ranks that steps in kernels have lost, before a step on the host's path."""
        if self._lanes is not None and not (self._connected - self._masked) & self._without_lanes:
            self._lanes.drain()
            self._lanes.check()
            self._masked |= set(ranks_of(self._lanes.missing())) & self._connected
            self._publish_mask()

    def _mask_lost(self, lost: set[int]) -> None:
        """Masks ranks that the host's path has lost. The lanes must not wait for them again."""
        if lost - self._masked and self._lanes is not None:
            self._follow_lanes()
            self._before_new_mask()
            self._lanes.retire(bits(lost))
        self._masked |= lost
        self._publish_mask()

    def _map(self, lanes: _lanes.Lanes, store: dist.Store, peers: set[int]) -> None:
        """Maps the peers' memory now, because their session may form while a gate is waiting."""
        cards = {peer: store.get(f"card/{peer}") for peer in sorted(peers)}
        self._without_lanes |= {peer for peer, card in cards.items() if card == _NO_CARD}
        if grown := sum(lanes.grow_like(card) for card in cards.values() if card != _NO_CARD):
            store.set(f"card/{self.rank}", lanes.card())
        errors: dict[int, object] = {}

        def mapped(peer: int) -> bool:
            try:
                lanes.map(store.get(f"card/{peer}"))
            except dist.DistBackendError as error:
                errors[peer] = error
                return False
            return True

        for peer in cards:
            if peer in self._without_lanes or not _until(functools.partial(mapped, peer), _GROWTH_SECONDS if grown else 0):
                _lanes.warn(errors.get(peer, f"rank {peer} has the variable off, or has warned that it cannot use it"))
                self._unmapped.add(peer)

    def _lanes_agreed(self) -> bool:
        """Reports whether the active ranks use their lanes. A capture waits for no rank, so it forms no session."""
        assert self._lanes is not None
        self._lanes.check()
        if _graphs.thread_is_capturing():
            return not self._unmapped - self._masked
        return not self._without_lanes - self._masked and self._lanes.form()

    def set_tcp_store_group(self, tcp_store_group: dist.Store | None) -> None:
        """Sets the store in which ranks meet from now on. None keeps the last one, which the next dispatch may need."""
        self._store = self._store if tcp_store_group is None else tcp_store_group
        self._publish_mask()

    def _peers(self, name: str, ranks: Iterable[int]) -> set[int]:
        if not self.group_size:
            raise RuntimeError(f"mooncake.ep: rank {self.rank} must call update_memory_buffers first")
        return {_checks.number(f"on rank {self.rank}, {name}", rank, 0, self.group_size - 1) for rank in ranks} - {self.rank}

    def _meeting_place(self) -> dist.Store:
        if self._store is None:
            raise RuntimeError(f"mooncake.ep: rank {self.rank} has no store: pass tcp_store_group, or call set_tcp_store_group")
        return dist.PrefixStore("serry/ep", self._store)

    def connect_ranks(self, remote_ranks: Iterable[int], activate: bool = True) -> None:
        """Waits until these ranks have called it for this one. With activate=False they stay masked."""
        peers = self._peers("each of remote_ranks", remote_ranks) - self._connected
        if not peers:
            return
        store, mine = self._meeting_place(), f"num_ranks={self.group_size}, num_experts_per_rank={self.num_experts_per_rank}"
        store.set(f"sizes/{self.rank}", mine)
        store.set(f"card/{self.rank}", _NO_CARD if self._lanes is None else self._lanes.card())
        calls = {peer: store.add(f"connect/{self.rank}/{peer}", 1) for peer in peers}

        def absent() -> list[int]:
            return sorted(peer for peer, count in calls.items() if store.add(f"connect/{peer}/{self.rank}", 0) < count)

        if not _until(lambda: not absent(), self._metadata_timeout):
            late = absent()
            for peer in peers:  # so that the call can be repeated
                store.add(f"connect/{self.rank}/{peer}", -1)
            raise TimeoutError(f"mooncake.ep: ranks {late} have not connected to rank {self.rank} in {self._metadata_timeout:g} s")
        for peer in sorted(peers):
            if (theirs := store.get(f"sizes/{peer}").decode()) != mine:
                raise ValueError(f"mooncake.ep: rank {peer} has {theirs}, but rank {self.rank} has {mine}")
        if self._lanes is not None:
            self._map(self._lanes, store, peers)
        if activate:
            self._before_new_mask()
        self._masked = self._masked - peers if activate else self._masked | peers
        self._connected |= peers
        self._publish_mask()

    def disconnect_ranks(self, remote_ranks: Iterable[int]) -> None:
        """Ends the connections to these ranks, which may be alive or not. No step with them may be in flight."""
        peers = self._peers("each of remote_ranks", remote_ranks)
        self._before_new_mask()
        self._connected -= peers
        self._masked -= peers
        self._unmapped -= peers
        self._without_lanes -= peers
        if self._lanes is not None:
            self._lanes.retire(bits(peers))
        self._publish_mask()
        for session in [session for session, members in self._sessions.items() if members & peers]:
            self._leave(session)

    def _leave(self, session: Session) -> None:
        del self._sessions[session]
        session.backend.shutdown()
        with contextlib.suppress(dist.DistBackendError):  # it only returns the memory now
            session.buffer.destroy()

    def update_mask_buffer(self, rank_to_mask: int, mask: bool = False) -> None:
        """Masks a connected rank, or unmasks it."""
        peers = self._peers("rank_to_mask", [rank_to_mask])
        if mask and not peers:
            raise ValueError(f"mooncake.ep: rank {self.rank} cannot mask itself")
        if not mask and peers - self._connected:
            raise ValueError(f"mooncake.ep: rank {self.rank} cannot unmask rank {rank_to_mask}, which is not connected")
        self._before_new_mask()
        self._masked = self._masked | peers if mask else self._masked - peers
        self._publish_mask()
        self._forget_evictions()

    def query_mask_buffer(self, mask_status: torch.Tensor) -> None:
        """Writes 0 for each active rank, and 1 for one that is masked or not connected, into int32 [num_ranks]."""
        target = _checks.target(f"on rank {self.rank}, mask_status", mask_status, (torch.int32,), self.group_size)
        if self._lanes is not None:
            self._lanes.query(target)
            return
        active = self._connected - self._masked
        mask = torch.tensor([rank not in active for rank in range(self.group_size)], dtype=torch.int32, device="cpu")
        target.copy_(mask, non_blocking=True)

    def clean_mask_buffer(self) -> None:
        """Unmasks all connected ranks."""
        self._before_new_mask()
        self._masked.clear()
        self._publish_mask()
        self._forget_evictions()

    def _forget_evictions(self) -> None:
        """Drops the sessions that have gone on without this rank. A caller that resets its mask needs no further error."""
        for session in [session for session in self._sessions if _world.is_over(session.backend)]:
            self._leave_evicted(session)

    def _leave_evicted(self, session: Session) -> None:
        if self._lanes is not None:  # the others have retired their worlds with this rank
            self._lanes.retire(bits(self._sessions[session] - {self.rank}))
        self._leave(session)

    def _known_session(self) -> Session | None:
        wanted = self._connected - self._masked
        return next((session for session, members in self._sessions.items() if members == wanted), None)

    def _session(self) -> Session:
        self._peers("", ())
        self._follow_lanes()
        wanted, session = self._connected - self._masked, self._known_session()
        if session is None:
            session = self._meet(sorted(wanted))
            session.buffer.set_timeout(self._timeout)
            self._sessions[session] = set(session.members)
            self._mask_lost(wanted.difference(session.members))
        try:
            session.backend.resume()  # raises if this rank was evicted
        except dist.DistBackendError:
            self._leave_evicted(session)
            raise
        return session

    def _meet(self, wanted: list[int]) -> Session:
        """Makes a world of those ranks that arrive in time. The first to stop waiting decides who they are."""
        if wanted == [self.rank]:
            return Session(world_of_one(), wanted)
        store, name, count = self._meeting_place(), f"{sum(1 << rank for rank in wanted):x}", 0
        while store.check([f"{name}/{count}/members"]):
            count += 1
        name = f"{name}/{count}"
        store.set(f"{name}/{self.rank}", "")
        _until(lambda: bool(store.check([f"{name}/members"]) or store.check([f"{name}/{rank}" for rank in wanted])), self._timeout)
        arrived = " ".join(str(rank) for rank in wanted if store.check([f"{name}/{rank}"]))
        members = [int(rank) for rank in store.compare_set(f"{name}/members", "", arrived).split()]
        if self.rank not in members:
            raise TimeoutError(f"mooncake.ep: rank {self.rank} came too late: ranks {members} have masked it after timeout_ms")
        timeout = timedelta(seconds=self._metadata_timeout)
        return Session(_world.join(store, name, members.index(self.rank), len(members), timeout), members)

    def _record(self, session: Session, lost: list[int]) -> None:
        if session in self._sessions and (newly_lost := self._sessions[session].intersection(lost)):
            self._sessions[session] -= newly_lost
            self._mask_lost(newly_lost)

    def barrier(self) -> None:
        """Waits for the active ranks, and masks those that do not come."""
        session = self._session()
        session.report(session.buffer._agree(), False, self._record)

    def dispatch(
        self,
        x: torch.Tensor,
        topk_idx: torch.Tensor,
        num_max_dispatch_tokens_per_rank: int,
        num_experts: int | None = None,
        cumulative_local_expert_recv_stats: torch.Tensor | None = None,
        dispatch_wait_recv_cost_stats: torch.Tensor | None = None,
        use_fp8: bool = True,
        round_scale: bool = False,
        use_ue8m0: bool = False,
        async_finish: bool = False,
        return_recv_hook: bool = False,
    ) -> tuple[Any, torch.Tensor, Handle, EventOverlap, Hook | None]:
        """Returns (recv_x, recv_count, handle, event, hook). num_experts covers at least the active ranks; None is all that can be."""
        stats = cumulative_local_expert_recv_stats, dispatch_wait_recv_cost_stats
        options, later, limit = (use_fp8, round_scale, use_ue8m0, *stats, None), return_recv_hook, num_max_dispatch_tokens_per_rank
        sizes = functools.partial(self._sizes, num_experts, limit)
        if self._lanes is not None and (not (self._unmapped or self._without_lanes) or self._lanes_agreed()):

            def checked_for_kernels() -> tuple[tuple[Any, ...], _lane_steps.Watch]:
                return arguments_of(x, topk_idx, sizes([self.rank]), options), _lane_steps.UNWATCHED

            if results := _lane_steps.dispatch(self._lanes, checked_for_kernels, self._lanes_agreed, later, async_finish, 4):
                return results
        if load().capturing(x):
            self._peers("", ())
            return capture_dispatch(batch_of(x, topk_idx, sizes([self.rank]), options), self._replay_dispatch, later)
        session = self._session()
        try:
            checked = sizes(session.members)
        except ValueError as error:
            return session.refuse(error, later, use_fp8)
        return session.dispatch(x, topk_idx, checked, options, later, self._record, 4)

    def _sizes(self, experts: int | None, limit: int, members: list[int]) -> Sizes:
        """Finds how many ranks have so many experts. It raises ValueError unless those include the members."""
        local = self.num_experts_per_rank
        experts = self.group_size * local if experts is None else experts
        if experts not in range((members[-1] + 1) * local, self.group_size * local + 1, local):
            raise ValueError(f"num_experts is {experts}, but ranks {members} are active with {local} experts each")
        return experts // local, experts, limit

    def _replay_dispatch(self, ranks: int, local: int, dispatch: _replay.Dispatch) -> None:
        self._follow_lanes()
        session = self._replaying
        if session not in self._sessions or self._sessions[session] != self._connected - self._masked:
            session = self._replaying = self._session()
        if session.members[-1] >= ranks:
            session.buffer._channel.refuse(f"the CUDA graph has the experts of {ranks} ranks, but ranks {session.members} are active")
        try:
            session.replay_dispatch(dispatch, ranks, local, self._record)
        except dist.DistBackendError:
            self._forget_evictions()
            raise

    def combine(
        self,
        x: torch.Tensor,
        topk_idx: torch.Tensor,
        topk_weights: torch.Tensor,
        handle: Handle,
        use_logfmt: bool = False,
        zero_copy: bool = False,
        async_finish: bool = False,
        return_recv_hook: bool = False,
        out: torch.Tensor | None = None,
        combine_wait_recv_cost_stats: torch.Tensor | None = None,
    ) -> tuple[torch.Tensor, EventOverlap, Hook | None]:
        """Returns (combined_x, event, hook)."""
        arguments = x, topk_idx, topk_weights, handle, return_recv_hook, zero_copy, out, combine_wait_recv_cost_stats
        may_not_be_eager = self._lanes is not None or load().capturing(x)
        if may_not_be_eager and (results := _low_latency.combine(arguments, self._lanes, async_finish, self._replay_combine)):
            return results
        try:
            session = checked_handle(handle).session
        except ValueError as error:
            return _eager.refuse_results(self._session().buffer._channel, error, return_recv_hook)
        return session.combine(*arguments, after=self._record)

    def _replay_combine(self, combine: _replay.Combine) -> None:
        combine.dispatch.owner.report(combine.run(), True, self._record)

    def get_comm_stream(self) -> Any:
        """Returns the current stream, which steps follow."""
        return _kernels.current_stream()

    def get_local_buffer_tensor(self, dtype: torch.dtype, size: Any = None, offset: int = 0, use_rdma_buffer: bool = True) -> torch.Tensor:
        """Returns scratch memory that no step uses. vLLM clears it after a fault, which serry does not need."""
        return torch.zeros(0 if size is None else size, dtype=dtype, device="cpu")

    def destroy(self) -> None:
        """Leaves in order. The other ranks need not call it."""
        if self._lanes is not None:
            self._lanes.close()
            self._lanes = None
        for session in list(self._sessions):
            self._leave(session)
        self._connected, self._masked, self._store = {self.rank}, set(), None
