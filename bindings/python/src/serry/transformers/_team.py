"""The ranks that share a model's experts, and the exchanges between them."""

from __future__ import annotations

import io
import itertools
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

import numpy
import torch
import torch.distributed as dist

from ..ep import _gradients, _world
from ..errors import ranks_of
from . import _serial

_numbers = itertools.count()

# All exchanges of a round must have one size, whatever the models. In a larger model, experts share their counters.
_COUNTERS = 512


class Interrupted(Exception):
    """A rank was lost during a series of exchanges. All survivors get this from the same one."""


class Team:
    """A group of all ranks that continues after a loss, whatever the program has chosen for its own groups."""

    def __init__(self, world: Any, exists: bool) -> None:
        self.rank, self.size = int(world.rank()), int(world.ranks)
        self.backend = _world.subgroup(world, list(range(self.size)), f"serry.transformers {next(_numbers)}", exists=exists)
        self.epoch, self.ranks = 0, tuple(range(self.size))
        """As the newest exchange has shown them, so they are equal on all survivors."""
        self._world, self.has_left = world, False
        self._counters = numpy.zeros(_COUNTERS, numpy.int64)

    def leave(self) -> None:
        """Takes this rank out of the world after an error, so that the others go on at once."""
        self.has_left = True
        try:
            self._world.leave(timedelta(0))
        except RuntimeError:  # a step is in flight, or the membership has ended
            self._world.abort()

    def meet(self, numbers: Sequence[int], ids: torch.Tensor | None = None) -> dict[int, list[int]]:
        """Returns the numbers of each active rank, and begins a series of exchanges between those ranks.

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

    def check(self, work: Any) -> None:
        """Waits for an exchange of the series."""
        work.wait()
        if work.epoch != self.epoch:
            self.epoch, self.ranks = work.epoch, ranks_of(work.active)
            raise Interrupted

    def gather(self, numbers: Sequence[int]) -> list[list[int]]:
        """Returns the numbers of each rank, which are zeros for a lost one."""
        table, work = _gradients.gather(self.backend, numbers)
        self.check(work)
        return table

    def agrees(self, number: int) -> bool:
        """Reports whether all ranks have the same number."""
        table = self.gather([number])
        return all(table[rank] == [number] for rank in self.ranks)

    def mean(self, value: float, weight: float) -> float:
        """Returns the weighted mean over the ranks that survive this exchange."""
        sums = torch.tensor([value * weight if weight else 0.0, weight], dtype=torch.float64, device="cpu")
        self.backend.allreduce([sums], dist.AllreduceOptions()).wait()
        return float(sums[0] / sums[1])

    def copy(self, tensor: torch.Tensor, held: Sequence[int], plan: Mapping[tuple[int, int], list[int]]) -> dict[int, torch.Tensor]:
        """Sends rows of a tensor as planned. It returns this rank's own rows and those that it has received, by expert."""
        rows = dict(zip(held, tensor.detach(), strict=False))
        sent = [[rows[expert] for expert in plan.get((self.rank, other), ())] for other in range(self.size)]
        expected = [plan.get((other, self.rank), []) for other in range(self.size)]
        received, work = _gradients.exchange(self.backend, sent, [len(some) for some in expected], tensor.new_empty(tensor.shape[1:]))
        self.check(work)
        for experts, part in zip(expected, received, strict=True):
            rows.update(zip(experts, part, strict=True))
        return rows

    def send(self, value: Any, source: int, destinations: Sequence[int], device: torch.device) -> Any:
        """Returns the source's value on the destinations. Its tensors from any GPU arrive on the device.

        If the value cannot be saved or loaded, only the destinations raise an error.
        """
        data = io.BytesIO()
        if self.rank == source:
            try:
                torch.save((value, None), data)
            except Exception as error:  # pickle passes on whatever an object raises
                data = io.BytesIO()
                torch.save((None, repr(error)), data)
        size = self.gather([data.tell()])[source][0]
        own = [torch.frombuffer(data.getbuffer(), dtype=torch.uint8)] if self.rank == source else []
        sent = [own if other in destinations else [] for other in range(self.size)]
        counts = [int(other == source and self.rank in destinations) for other in range(self.size)]
        received, work = _gradients.exchange(self.backend, sent, counts, torch.empty(size, dtype=torch.uint8, device="cpu"))
        self.check(work)
        if self.rank not in destinations:
            return None
        data = io.BytesIO(received[source].numpy().tobytes())
        value, problem = _serial.load(data, lambda s, at: s if "cpu" in (at, device.type) else s.to(device=device))
        if problem:
            raise ValueError(f"serry.transformers: rank {source} cannot send the state of the training: {problem}")
        return value
