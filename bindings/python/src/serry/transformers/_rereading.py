"""Shares the reading of lost experts among the survivors. They read on threads, and go on meeting, so none is late."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Hashable, Mapping, Sequence

from . import _placement
from ._checkpoint import Checkpoint, Rows
from ._team import Team

_log = logging.getLogger("serry.transformers")

_POLL = 0.05
_STUCK_AFTER = 30.0  # seconds after which other ranks try too, unless half of the timeout is less


class Reader:
    """Reads the experts of one model. It outlives a repair, because a read that hangs does."""

    def __init__(self, team: Team, checkpoint: Checkpoint) -> None:
        self._team, self._checkpoint = team, checkpoint
        self._limit = min(_STUCK_AFTER, team.timeout.total_seconds() / 2)
        self._thread, self._began = threading.Thread(), 0.0
        self._at_once = 1  # so many experts take a fraction of the limit
        self._found: list[tuple[list[int], Rows]] = []  # the thread appends to it
        self._has_failed = False

    def read(self, missing: Sequence[int], hosts: Mapping[int, Hashable]) -> tuple[_placement.Holdings, Rows] | None:
        """Returns which experts each rank has read, and this rank's rows. All ranks call it.

        It returns None if all ranks have failed, or none has made progress for the timeout.
        """
        team, left, progress_at = self._team, len(missing), time.monotonic()
        self._has_failed = False
        while True:
            is_busy, found, now = self._thread.is_alive(), list(self._found), time.monotonic()
            own = {expert for experts, _ in found for expert in experts}
            facts = self._has_failed, is_busy and now - self._began > self._limit, now - progress_at > team.timeout.total_seconds()
            table = team.gather([*facts, *map(own.__contains__, missing)])
            failed, stuck, expired = ({rank for rank in hosts if table[rank][i]} for i in range(len(facts)))
            read = {rank: [e for e, has in zip(missing, table[rank][len(facts) :], strict=True) if has] for rank in hosts}
            unread = set(missing).difference(*read.values())
            if len(unread) < left:
                left, progress_at, expired = len(unread), now, set()
            readers = _placement.readers(hosts, failed, stuck)
            if not unread or not readers or expired:
                self._found = []
                if unread and readers:
                    _log.warning("serry.transformers: no rank has read a lost expert for %s; check the storage", team.timeout)
                return None if unread else (read, _merged(found))
            share = missing[readers.index(team.rank) :: len(readers)] if team.rank in readers else ()
            if (experts := [e for e in share if e in unread][: self._at_once]) and not is_busy:
                self._thread, self._began = threading.Thread(target=self._run, args=(experts, self._found), daemon=True), now
                self._thread.start()
            if self._thread.is_alive():
                self._thread.join(_POLL)

    def _run(self, experts: list[int], found: list[tuple[list[int], Rows]]) -> None:
        try:
            found.append((experts, self._checkpoint.read(experts)))
        except Exception as error:
            _log.warning("serry.transformers: rank %d cannot read the lost experts again: %s", self._team.rank, error)
            self._has_failed = True
        else:
            self._at_once = max(1, int(len(experts) * self._limit / 4 / (time.monotonic() - self._began)))


def _merged(found: list[tuple[list[int], Rows]]) -> Rows:
    merged: Rows = {}
    for _, rows in found:
        for tensor, by_expert in rows.items():
            merged.setdefault(tensor, {}).update(by_expert)
    return merged
