"""The sessions of a process group, which outlive the buffers that use them.

Mooncake's constructors and update_ep_member are the same collective, so one rank may make a new buffer while the others keep theirs. A
serry.ep.Buffer cannot be replaced on one rank. The sessions therefore belong to the group, and a new buffer takes them over.

A program may also use several buffers side by side. Each then has a lane: the number of constructor and update_ep_member calls on the
group since its own last one. That is equal on all ranks without a message, and it is always 0 in a program with one buffer.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from serry.ep import _lanes, _world
from serry.ep._readmission import Readmission
from torch.distributed import DistBackendError

from ._ep_session import MasksDiffer, Policy, Session, explained, world_of_one
from ._group import Group, ranks

_pools: weakref.WeakKeyDictionary[Any, dict[Policy, Pool]] = weakref.WeakKeyDictionary()

#: How long update_ep_member waits for a late rank, if the steps in kernels have no timeout of their own.
_READMISSION_SECONDS = 100.0


class Pool:
    """The sessions of one group and failure policy. It must not refer to the group, whose end frees it."""

    def __init__(self, rank: int, policy: Policy) -> None:
        self.rank, self._policy = rank, policy
        self.world: Any = None
        """The backend of all ranks. None for a newcomer, which is alone until join_group."""
        self.connections = 0
        """How many constructor and update_ep_member calls there have been."""
        self.lanes: _lanes.Lanes | None = None
        """For steps in kernels. All buffers share them."""
        self._mirrored = False  # the mask of those steps is the group's own
        self._step_timeout: float | None = None  # that of the last one
        self._group: Callable[[], Any] = lambda: None
        self._own_world = self._broken = False
        self._stops: Callable[[], bool] = lambda: False  # Mooncake's own groups continue after a loss
        self._renewals = 0
        self._readmission = Readmission()
        self._sessions: dict[tuple[int, int], Session] = {}  # by their lane, and their members as bits; 0 stands for all ranks

    @staticmethod
    def for_new_buffer(group: Any, policy: Policy) -> Pool:
        """Returns the group's pool, without what cannot run another step. In that case all ranks must be making a new buffer."""
        pool = _pools.setdefault(group, {}).setdefault(policy, Pool(int(group.rank()), policy))
        pool.reset_lanes()
        if pool._own_world and (_world.is_over(pool.world) or pool.world.info()["active"].bit_count() < pool.world.ranks):
            pool._forget_world()  # the new one has all ranks again
        if pool._broken or any(session.broken for session in pool._sessions.values()):
            pool._sessions, pool._broken, pool._renewals = {}, False, pool._renewals + 1
        return pool

    def offer_lanes(self, group: Any, size: int) -> None:
        """Makes the lanes for the group's first buffer, if the variable asks for them."""
        if not self.connections and self.lanes is None:
            self._group, self.lanes = weakref.ref(group), _lanes.offer(self.rank, int(group.size()), size, self)
            self._route_lanes()
            if self.lanes is not None and isinstance(group, Group):
                group.watchers.add(self)

    def _route_lanes(self) -> None:
        """Lets a newcomer run steps alone. In a world, the lanes fail until its session has linked them."""
        if self.lanes is not None and self.world is None:
            self.lanes.meet_in_store()
        elif self.lanes is not None:
            self.lanes.route(None)

    def note_step(self, mirrored: bool, timeout: float | None) -> None:
        """Takes note of the arguments of a step in kernels."""
        self._step_timeout = timeout
        if mirrored != self._mirrored:
            self._mirrored = mirrored
            self.members_changed()

    def members_changed(self) -> None:
        """Tells the lanes which losses all ranks know of. They choose their session as for_mask does."""
        if self.lanes is not None and (0, 0) in self._sessions:
            group = self._group()
            with contextlib.suppress(DistBackendError):  # the world has ended, which the next step reports
                self.lanes.know(*self._newest(group), group.gone() if self._mirrored else 0)

    def _newest(self, group: Any) -> tuple[int, int]:
        """Returns the epoch and the ranks of the newest step, collective or join."""
        newest = self.session(0).buffer._agreed_ranks()
        return max(newest, group.agreed) if isinstance(group, Group) else newest

    def reset_lanes(self) -> None:
        if self.lanes is not None:
            self.lanes.reset()

    def linked_lanes(self) -> _lanes.Lanes | None:
        """Returns the lanes if all ranks have linked theirs."""
        return self.lanes if self.lanes and (self.world is None or self.session(0).buffer._channel.link) else None

    def lanes_agreed(self) -> bool:
        """Reports whether the ranks with linked lanes can have a session."""
        return self.world is None or self.session(0).link is not None

    def _forget_world(self) -> None:
        self.world, self._own_world, self._sessions, self._readmission = None, False, {}, Readmission()

    def follow(self, group: Any) -> Any:
        """Brings the world up to date, and returns it. A rank gets another one each time it joins the group."""
        if not isinstance(group, Group):
            if self.world is None:
                self.world, self._own_world = _world.backend_of(group)
                self._stops = _world.stopping(group)
                self._route_lanes()
        elif (world := group.backend if group.joined else None) is not self.world:
            self.reset_lanes()
            self.world, self._sessions = world, {}
            self._route_lanes()
        return self.world

    def connect(self, group: Any) -> int:
        """Counts a constructor or update_ep_member call, and returns its number.

        It waits only the first time on a founding rank. With lanes, it also waits for ranks that have joined or return.
        """
        self.reset_lanes()
        if self.follow(group) is not None:
            self.session(0).grow()
            if self.lanes is not None and (link := self.session(0).link) is not None:
                self.lanes.map_members(link)
            elif self.lanes is not None and not self.lanes.captured:
                self.lanes.close()
                self.lanes = None
        if self._own_world:
            whole = [session for session in self._sessions.values() if len(session.members) == self.world.ranks]
            self._readmission.request(self.world, lambda: max(session.buffer._agreed_ranks() for session in whole))
            if self.lanes is not None:  # a replay runs no Python
                self.readmit((1 << self.world.ranks) - 1, self._step_timeout or _READMISSION_SECONDS)
        self.members_changed()
        self.connections += 1
        return self.connections

    def readmit(self, unmasked: int, seconds: float | None) -> None:
        """Brings back late ranks that update_ep_member has found missing, if a dispatch has them in its mask again."""
        readmission = self._readmission
        if not readmission.due or not any(unmasked >> rank & 1 for rank in readmission.late or [self.rank]):
            return
        timeout = self.world.settings.timeout if seconds is None else timedelta(seconds=seconds)
        if readmission.evicted:
            for session in self._sessions.values():
                session.backend.abort()
            self.world, self._sessions = readmission.rejoin(self.world, timeout), {}
            self.session(0)
        for session in self._sessions.values():
            session.buffer.synchronize()
        readmission.admit(self.world, set(ranks(unmasked)), timeout)

    def for_mask(self, group: Any, lane: int, size: int, unmasked: int) -> Session:
        """Returns the session for the unmasked ones of size ranks. Lost ranks stay members, so that a loss needs no new session.

        All unmasked ranks must choose the same one without a message. So a rank counts as lost only if a step, a collective or a join
        has told all of them, and never because this rank has seen it die.
        """
        everybody = (1 << size) - 1
        members = unmasked & everybody
        if members != everybody:
            members |= everybody & ~self._newest(group)[1]
            # Only the members of a smaller session know of the losses in its steps.
            wider = [m for (n, m), s in self._sessions.items() if n == lane and m & members == members and m == members | s.missing()]
            members = max(wider, default=members)
        return self.session(lane, members)

    def session(self, lane: int, members: int = 0) -> Session:
        """Returns the session of some ranks, or of all. They connect when they first ask for it."""
        everybody = -1 if self.world is None else (1 << self.world.ranks) - 1
        members = members or everybody
        key = (0, 0) if (lane, members) == (0, everybody) else (lane, members)
        if key not in self._sessions:
            try:
                with explained(self.rank, ranks(members)):
                    backend = self.world if key == (0, 0) else self._subgroup(lane, members)  # only the world itself can grow
                    self._sessions[key] = Session(backend, ranks(members), self._policy, self.lanes if key == (0, 0) else None)
                    self._sessions[key].buffer._channel.stops = self._stops
                    self.members_changed()
            except MasksDiffer:
                self._broken = True
                raise
        return self._sessions[key]

    def _subgroup(self, lane: int, members: int) -> Any:
        if members == 1 << self.rank:
            return world_of_one()
        name = f"mooncake.ep {self._policy} {self._renewals} {lane} of {members:x} in {self.world.info()['id']}"
        return _world.subgroup(self.world, ranks(members), name)

    def close(self, lane: int) -> None:
        """Returns the memory of a lane."""
        for key in [key for key in self._sessions if key[0] == lane]:
            session = self._sessions.pop(key)
            session.buffer.destroy()
            if session.backend is not self.world:
                session.backend.shutdown()
        if self._own_world and not self._sessions:
            self.world.shutdown()
            self._forget_world()
