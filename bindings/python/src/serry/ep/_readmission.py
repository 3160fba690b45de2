"""Brings ranks that were evicted for being late back into the world that a buffer has made beside a group of another backend.

In DeepEP and Mooncake a late rank is only masked, and takes part again when the masks are cleared. Here it joins as its own replacement.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from ..errors import ranks_of
from ._world import is_over

#: An evicted rank waits at least so long for the others to reach their next dispatch.
_LEAST_WAIT = timedelta(seconds=100)

_WANTED, _ENDED = 1, 2


class Readmission:
    """The state between the clearing of the masks, which waits for nobody, and the next dispatch."""

    def __init__(self) -> None:
        self.evicted = False
        """This rank must call rejoin before admit."""
        self.late: set[int] = set()
        """The ranks that admit waits for. They are the same on all survivors."""
        self._ended: set[int] = set()  # ranks that have died or left, and so cannot return
        self._epoch = 0  # up to which the world's events are known

    @property
    def due(self) -> bool:
        return self.evicted or bool(self.late)

    def request(self, world: Any, newest: Callable[[], tuple[int, int]]) -> None:
        """Notes who should return. newest returns the epoch of the newest step, and its ranks as bits."""
        self.evicted, self.late = self.evicted or is_over(world), set()
        if self.evicted:
            return
        epoch, present = newest()
        missing = {rank for rank in range(world.ranks) if not present >> rank & 1}
        while missing and self._epoch < epoch and (event := world.next_event(timedelta(seconds=1))) and not event["over"]:
            self._epoch = event["epoch"]
            self._ended |= {rank for rank in ranks_of(event["lost"]) if re.search(rf"(^|; )rank {rank} (died|left)", event["why"])}
        self.late = missing - self._ended

    def rejoin(self, world: Any, timeout: timedelta) -> Any:
        """Returns a new backend of the world, once the others call admit."""
        world.abort()  # or the join would ask this rank's evicted self, which still listens
        backend = world.rejoin(max(timeout, _LEAST_WAIT))
        self.evicted, self._epoch = False, backend.info()["epoch"]
        return backend

    def admit(self, world: Any, unmasked: set[int], timeout: timedelta) -> None:
        """Waits until the late ranks among unmasked have joined, or are late again. All ranks call it, also those that have just joined."""
        wanted, self.late = self.late & unmasked, set()
        deadline, options = time.monotonic() + timeout.total_seconds(), dist.AllreduceOptions()
        options.reduceOp, options.timeout = dist.ReduceOp.MAX, timeout
        while True:
            world.boundary(None, timeout)
            votes = torch.zeros(world.ranks, dtype=torch.int32, device="cpu")
            votes[list(wanted)] = _WANTED if time.monotonic() < deadline else 0
            votes[list(self._ended)] = _ENDED
            absent = world.allreduce([votes], options).lost
            self._ended = {rank for rank in absent if votes[rank] == _ENDED}
            if not any(votes[rank] == _WANTED for rank in absent):
                return
            time.sleep(0.01)
