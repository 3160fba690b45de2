"""The ranks that share a model's experts, and the exchanges between them."""

from __future__ import annotations

import io
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from ..ep import _gradients, _team
from ..errors import ranks_of
from . import _serial

_numbers = itertools.count()


class Interrupted(Exception):
    """A rank was lost during a series of exchanges. All survivors get this from the same one."""


class Team(_team.Team):
    """Each meet begins a series of exchanges between its ranks."""

    def __init__(self, world: Any, exists: bool) -> None:
        super().__init__(world, f"serry.transformers {next(_numbers)}", exists=exists)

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

    def copy(
        self, tensor: torch.Tensor, rows: Mapping[int, torch.Tensor], plan: Mapping[tuple[int, int], list[int]]
    ) -> dict[int, torch.Tensor]:
        """Sends rows like those of a tensor as planned. It returns this rank's own and those that it has received, by expert."""
        rows = dict(rows)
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
