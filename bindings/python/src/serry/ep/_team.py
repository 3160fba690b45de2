"""The ranks of a serving loop, and what they tell each other between its steps."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any

import numpy
import torch
import torch.distributed as dist

from ..errors import ranks_of
from . import _abi, _world

# All exchanges of a round must have one size, whatever the models. In a larger model, experts share their counters.
_COUNTERS = 512

_BEGIN_LOAD, _END_LOAD, _COUNT_OUTAGE, _ADMIT_IF_QUIET, _RING, _SLEEP, _MIN_RANKS = range(7)  # as in steps.h

_IDLE_POLL = 250_000_000  # nanoseconds: how soon idle ranks admit a replacement


@contextlib.contextmanager
def loading(world: Any, timeout: timedelta) -> Iterator[None]:
    """Keeps all ranks from being late during the block, for as long as they would wait for Buffer.load_experts."""
    token = _tell(world.handle, _BEGIN_LOAD, int(timeout.total_seconds() * 1e9))
    try:
        yield
    finally:
        _tell(0, _END_LOAD, token)


def _tell(group: int, verb: int, value: int) -> int:
    """Ignores a closed group, whose next operation raises a better error."""
    word = ctypes.c_int64(value)
    code = _abi.load().serry_serving(ctypes.c_uint64(group), verb, ctypes.byref(word), None)
    return 0 if code else word.value


class Team:
    """A group of all ranks that continues after a loss, whatever the program has chosen for its own groups.

    name, timeout and exists are as for _world.subgroup.
    """

    def __init__(self, world: Any, name: str, timeout: timedelta = timedelta(0), exists: bool = False) -> None:
        self.rank, self.size = int(world.rank()), int(world.info()["capacity"])
        """size includes the ranks to which the world may grow."""
        self.backend = _world.subgroup(world, list(range(self.size)), name, timeout, exists)
        self.timeout: timedelta = timeout or world.settings.timeout
        self.epoch, self.ranks = 0, tuple(range(world.ranks))
        """As the newest exchange has shown them, so they are equal on all survivors."""
        self.has_left = False
        self._world, self._handle, self._missing = world, int(world.handle), 0
        self._counters = numpy.zeros(_COUNTERS, numpy.int64)

    @property
    def admitted(self) -> int:
        """The present size of the world, with its lost ranks. It changes only at a boundary."""
        return int(self._world.ranks)

    def min_ranks(self) -> int:
        """Returns the fewest ranks that a drain may leave."""
        return max(_tell(self._handle, _MIN_RANKS, 0), 1)

    def leave(self) -> None:
        """Takes this rank out of the world, so that the others go on at once."""
        self.has_left = True
        try:
            self._world.leave(timedelta(0))
        except RuntimeError:  # a step is in flight, or the membership has ended
            self._world.abort()

    def meet(self, numbers: Sequence[int], ids: torch.Tensor | None = None) -> dict[int, list[int]]:
        """Returns the numbers of each active rank.

        ids are the experts that this rank is about to use, on the CPU. The same exchange counts them for :meth:`rows`.
        """
        width = len(numbers)
        sums = numpy.zeros(_COUNTERS + self.size * width, numpy.int64)  # torch takes several times as long for all this
        table = sums[_COUNTERS:].reshape(self.size, width)
        table[self.rank] = numbers
        if ids is not None:
            sums[:_COUNTERS] = numpy.bincount(ids.numpy().ravel() % _COUNTERS, minlength=_COUNTERS)
        work = self.backend.allreduce([torch.from_numpy(sums)], dist.AllreduceOptions())
        work.wait()
        self.epoch, self.ranks, self._counters = work.epoch, ranks_of(work.active), sums[:_COUNTERS]
        found = table.tolist()
        return {rank: found[rank] for rank in self.ranks}

    def rows(self, experts: int) -> list[int]:
        """Returns about how many rows the ranks had for each expert at the last :meth:`meet`."""
        counters: list[int] = self._counters[:experts].tolist()
        return counters if experts <= _COUNTERS else [counters[e % _COUNTERS] for e in range(experts)]

    def sleep(self) -> None:
        """Waits after a meet at which no rank had work, at most until a rank rings or is lost."""
        _tell(self._handle, _SLEEP, _IDLE_POLL)

    def ring(self) -> None:
        """Ends the present or next sleep of all ranks."""
        _tell(self._handle, _RING, 0)

    def show_missing(self, experts: int) -> None:
        """Shows a number of missing experts in the metrics and in serry status."""
        if experts != self._missing:
            _tell(self._handle, _COUNT_OUTAGE, experts - self._missing)
            self._missing = experts

    @contextlib.contextmanager
    def admitting_only_if_quiet(self) -> Iterator[None]:
        """Makes a boundary in the block admit nobody while the program has a collective in flight."""
        _tell(self._handle, _ADMIT_IF_QUIET, 1)
        try:
            yield
        finally:
            _tell(self._handle, _ADMIT_IF_QUIET, 0)
