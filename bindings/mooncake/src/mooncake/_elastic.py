"""How ranks come into a group and leave it.

Mooncake's groups know nothing of each other: each has members, an epoch and newcomers of its own. So each is a world of serry's. A newcomer asks
its members to let it in (join_group), and waits until they do, at a Boundary that lies inside get_peer_state and activate_ranks: all active ranks
call these at the same places of their program, as Mooncake's own programs and SGLang do. A newcomer enters for all of them or for none, so
get_peer_state never says "ready" on one rank and "not yet" on another, whose programs would part there.
"""

import sys
import time
import weakref

import serry
import torch.distributed as dist
from serry._backend import create
from serry._private import world_state

from ._alone import Alone
from ._group import Group, bits, ranks
from ._notices import Notices

PATIENCE = 20.0  # seconds that the members wait for each other where they change who is active
CATCH_UP = 2.0  # seconds in which a group learns of a death that another one has seen
PAUSE = 0.002
STOOD = 0.5  # who was longer than this in get_peer_state waited there for other members, in vain
SETTLE = 0.002  # after this a change that a process has noticed is among its events too


class Rejected(Exception):
    """Who is active was not changed, and why."""


def until(f, why):
    """Waits until f() is true; why() is the reason if that does not happen."""
    end = time.monotonic() + PATIENCE
    while not f():
        if time.monotonic() > end:
            raise Rejected(why())
        time.sleep(PAUSE)


def _handle(engine: object | None) -> int:
    """Returns serry_config.engine for a TransferEngine or its get_engine(). Any other object has no listeners to share."""
    module = sys.modules.get("mooncake.engine")
    if module and isinstance(engine, module.TransferEngine):
        engine = engine.get_engine()
    return engine.handle if module and isinstance(engine, module.InnerTransferEngine) else 0


class Elastic(Group):
    """A group whose members come and go."""

    all = weakref.WeakSet()  # the groups of this process
    host: str | None = None  # the address given to set_host_ip
    engine: object | None = None  # the one given to set_transfer_engine
    _lost: dict[int, float] = {}  # when a group has lost a rank of the default group

    def __init__(self, opts, options, device):
        super().__init__(opts, options, device)
        self._members = list(opts.global_ranks_in_group)  # of the default group; empty there
        opts.global_ranks_in_group = []  # it is no part of another one
        self._in_vain = 0
        self._let_in = 0  # the ranks for which get_peer_state has said last that all are active
        self._known: dict[int, float] = {}  # when this group has last heard whether a rank lives
        self._heard = 0  # the epoch of the last event
        self._notices = None
        self._retired = 0  # the ranks that have deactivated themselves since they were last activated
        if not self.extension:
            self._enter(rejoin=False)
        Elastic.all.add(self)

    def _enter(self, rejoin: bool):
        options = serry.Options(capacity=self.capacity, on_failure="continue", rejoin=rejoin)
        self.backend = create(self.opts, options, host=Elastic.host, engine=_handle(Elastic.engine))
        self.joined, self._notices = True, Notices(self.backend)
        now = self.backend.info()
        epoch, active = now["epoch"], now["active"]
        for first in self._events()[:1]:  # somebody is lost already: the next operation tells it, to all alike
            epoch, active = first.epoch - 1, bits(first.active + first.lost)
        self.view(epoch, active)

    def _isolate(self):
        self.backend, self.joined = Alone(self.opts.group_rank, self.opts.group_size), False
        self._notices, self._retired, self.departed, self.unreported = None, 0, 0, 0
        self.agreed = 0, 0
        self.show(self.me)

    def _events(self) -> list[serry.Event]:
        """The changes of the world since this was last called. All ranks have the same ones, but at a given moment one may know more than another."""
        events = list(serry.events(SETTLE, self.backend))
        self._heard = max([self._heard, *(e.epoch for e in events)])
        return events

    def _adopt(self, meant):
        """Takes over the view that the last change has made for which meant(event) is true."""
        now, events, end = self.backend.info()["epoch"], self._events(), time.monotonic() + CATCH_UP
        while max(self._heard, self.epoch) < now and time.monotonic() < end:  # on a busy host an event takes longer than SETTLE
            events += self._events()
        for event in [e for e in events if e.epoch > self.epoch and meant(e)][-1:]:
            self.view(event.epoch, bits(event.active))

    def view(self, epoch, active):
        super().view(epoch, active)
        self._let_in &= active

    def notice(self, absent):
        retired = self.deactivated()
        if self.joined and (lost := absent & self.active & ~retired & ~self.live()):
            self.noted(lost)
            self.unsynced = True
            if not self.manual:
                self.unreported |= lost
                self._remove(lost)

    def deactivated(self):
        if self.joined and (retired := self._notices.received()):
            self._retired |= retired
            end = time.monotonic() + CATCH_UP  # the notice comes just before the rank leaves
            while retired & self.live() and time.monotonic() < end:
                time.sleep(PAUSE)
            self.noted(retired)
            self._remove(retired)
        return self._retired

    def _remove(self, gone: int):
        """Removes ranks from the mask ahead of the next collective. The epoch follows if nothing else has changed."""
        self.departed |= gone
        self._let_in &= ~gone
        self.show(self.active & ~gone)
        now = self.backend.info()
        if now["active"] == self.active:
            self.epoch = now["epoch"]

    def gone(self) -> int:
        return ~(self.active | self._let_in)

    def live(self) -> int:
        """Who is in the world: the next operation tells all ranks."""
        return self.backend.info()["active"] if self.joined else self.me

    def _process(self, rank: int) -> int:
        """Its rank in the default group; -1 for a place that was not there when this group was made."""
        if not self._members:
            return rank
        return self._members[rank] if rank < len(self._members) else -1

    def noted(self, lost):
        self._lost.update(dict.fromkeys(map(self._process, ranks(lost)), time.monotonic()))

    def _catch_up(self, wanted: int):
        """Who is dead for another group is so for this one in a moment: until then it would say that the old process is there."""
        old = [r for r in ranks(wanted) if (p := self._process(r)) >= 0 and self._known.get(r, 0) < self._lost.get(p, 0)]
        if old:
            end = time.monotonic() + CATCH_UP
            while bits(old) & self.live() and time.monotonic() < end:
                time.sleep(PAUSE)
            self._known.update(dict.fromkeys(old, time.monotonic()))

    def present(self) -> int:
        """Who is active, or waits to be."""
        return self.live() | (bits(serry.waiting(self.backend)) if self.joined else 0)

    def join(self):
        if self.joined:
            try:
                self.backend.resume()  # nothing is to be resumed in this mode: it says whether the others have gone on without this process
                return
            except dist.DistBackendError:
                self.backend.abort()
                self._isolate()
        self._enter(rejoin=True)

    def ready(self, wanted: int) -> int:
        """Which of the ranks are active, or wait to be. If these are all, they are active from here on."""
        if wanted >> self.capacity:
            raise ValueError(f"group ranks {ranks(wanted)} are out of range: max_group_size is {self.capacity}")
        if not self.joined:
            return wanted & self.me
        self.deactivated()
        self._catch_up(wanted)
        come, begin = not wanted & ~self.present(), time.monotonic()
        there = self.backend.admit(wanted)
        if absent := wanted & ~there & self.active:
            self.notice(absent)
        self._let_in = wanted if there == wanted else 0
        self.tell_watchers()
        if there == wanted:
            self._in_vain = 0
        elif come and time.monotonic() - begin > STOOD:
            self._in_vain += 1
            if self._in_vain == 2:  # the others do not ask: this rank does it for them, and they will all call activate_ranks
                self._in_vain, there = 0, wanted
        return there

    def activate(self, wanted: int):
        """All active ranks call it, and return when all that they want are active."""
        if not self.joined:
            raise Rejected("this process has not joined the group; call join_group first")
        if wanted >> self.capacity:
            raise Rejected(f"group ranks {ranks(wanted)} are out of range: max_group_size is {self.capacity}")
        if wanted & ~self._let_in:  # for the others get_peer_state has said it; if one has died since, the next operation does
            self._catch_up(wanted)
            until(lambda: self.backend.admit(wanted) == wanted,
                  lambda: f"timed out: group ranks {ranks(wanted & ~self.live())} have not called join_group, or an active rank has not called activate_ranks")
        self._let_in = 0
        self.deactivated()  # a notice from before the activation must not count after it
        self._retired, self.departed, self.unreported = self._retired & ~wanted, self.departed & ~wanted, self.unreported & ~wanted
        self._adopt(lambda event: event.joined)
        self.show(self.active | wanted)
        numbering = world_state("pg_group_ranks", dict, "torch may refuse the ranks that a mooncake.pg group has gained")
        if not self._members and (known := numbering.get(self)) is not None:
            known.update({r: r for r in range(self.size())})  # torch refuses ranks that it does not know

    def deactivate(self, unwanted: int):
        if not self.joined:
            raise Rejected("this process has not joined the group; call join_group first")
        if unwanted & self.me:
            self._notices.send(ranks(self.live() & ~self.me), PATIENCE)
            serry.leave(self.backend)
            return self._isolate()
        until(lambda: not unwanted & self.live(),
              lambda: f"group ranks {ranks(unwanted & self.live())} are still running; a running rank must call deactivate_ranks itself")
        self.unreported &= ~unwanted
        self.show(self.active & ~unwanted)
        self._adopt(lambda event: bits(event.lost) & unwanted)
