"""Keeps independent servers in lockstep, so that each one computes its experts for all of them.

A round admits replacements, puts repaired replicas into service, and agrees on the lowest layer that any rank needs. All ranks then
run that layer and the following ones, with their own tokens or without. A step that lacks an expert ends the round; the ranks that
had tokens ask for the same layer again, and get it once every expert has a live replica.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import serry
import serry.ep
import torch
import torch.distributed as dist
from serry.ep import _world

from ._layer import Layer
from ._plan import Shares
from ._state import Coverage

#: The longest time between rounds while no rank has tokens, or experts are missing. A request can wait for so long.
PAUSE = 0.1

_URL_BYTES = 96


class MustReload(Exception):
    """This rank must restart, because it is the one that reads a missing expert from the checkpoint."""


class Rounds:
    """One rank's part. All ranks make it together, and a replacement makes the same call.

    Args:
        world: a serry backend that goes on after a loss.
        timeout: how late a rank may be. The world's own timeout is far longer, because it also covers the start.
        weights: for each layer, tensors [slots, ...] whose first slots hold this rank's share.
        url: of this rank's server.
        observe: is called in each round, with the new coverage if that has changed.
        weights_version: identifies the contents of the weights.
    """

    def __init__(
        self,
        world: Any,
        timeout: timedelta,
        shares: Shares,
        experts: int,
        layers: Sequence[Layer],
        weights: Sequence[Sequence[torch.Tensor]],
        url: str,
        observe: Callable[[Coverage | None], None],
        weights_version: int = 0,
    ) -> None:
        self._world, self._shares, self._experts, self._layers, self._url, self._observe = world, shares, experts, layers, url, observe
        self._group, self._timeout = _world.subgroup(world, list(range(shares.ranks)), "rounds", timeout), timeout
        self._buffer = serry.ep.Buffer(self._group, num_experts=experts, on_failure="rerun", strict=True)
        loaded = shares.of(world.rank(), experts)
        # Reading an expert's weights is most of its cost in a decode step, so only one rank should do that.
        self._repair = serry.ep.Repair(
            self._buffer,
            weights,
            loaded=loaded,
            replicas=shares.replicas,
            rebalance_every=None,
            primary_only=True,
            weights_version=weights_version,
        )
        self._version = 0
        self._vote, self._votes = 0, [0, 0]  # this rank's, and the lowest and highest of the last round
        self._next = len(layers)  # the layer that the ranks run next; after the last one, the round is over
        self._lowest = dist.AllreduceOptions()
        self._lowest.reduceOp = dist.ReduceOp(dist.ReduceOp.MIN)

    def run(self, index: int, x: torch.Tensor, weights: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
        """Runs a layer on this rank's tokens. It waits while experts are missing."""
        while True:
            if self._next < index or index < self._next < len(self._layers):
                self._step(*self._layers[self._next].no_tokens)
            elif self._next == index:
                if (out := self._step(x, weights, ids)) is not None:
                    return out
            elif not self._begin(index):
                time.sleep(PAUSE)

    def serve(self) -> bool:
        """Takes part in a round without tokens. It returns False if there was nothing to compute."""
        if self._next == len(self._layers) and not self._begin(len(self._layers)):
            return False
        while self._next < len(self._layers):
            self._step(*self._layers[self._next].no_tokens)
        return True

    def meet(self, vote: int) -> list[int] | None:
        """Is serve with a vote, or 0. If all ranks have given one in this round, it returns the lowest and the highest."""
        self._vote, self._votes = vote, [0, 0]
        try:
            if not self.serve() and not self._votes[0]:
                time.sleep(PAUSE / 10)
        finally:
            self._vote = 0
        return self._votes if self._votes[0] else None

    def rewrite(self, weights_version: int, write: Callable[[list[list[int]]], None]) -> None:
        """Lets write change the weights, on all ranks after the same meet. It gets the expert in each slot of each layer, or -1."""
        experts = []
        for index in range(len(self._layers)):
            by_slot = dict(zip(self._repair.select(index), self._buffer.local_experts(), strict=True))
            experts.append([by_slot.get(slot, -1) for slot in range(self._shares.slots(self._experts))])
        self._repair.rewrite(weights_version, lambda: write(experts))

    def _step(self, x: torch.Tensor, weights: torch.Tensor, ids: torch.Tensor) -> torch.Tensor | None:
        """Runs the next layer. It returns None, on all ranks, if the step has failed and the round is over."""
        index = self._next
        try:
            out = self._layers[index].step(self._buffer, self._repair.select(index), x, weights, ids)
        except serry.ep.StepFailed as error:
            if "uncovered expert" not in str(error) and error.rank in (None, self._buffer.rank):
                raise  # the others go on without this rank
            self._next = len(self._layers)
            return None
        self._next += 1
        return out

    def _begin(self, wanted: int) -> bool:
        """Begins a round, and returns whether it has any layers."""
        serry.boundary(group=self._world, timeout=self._timeout)
        status = self._repair.sync()
        changed, self._version = status.version != self._version, status.version
        self._observe(self._exchange() if changed else None)
        if status.missing:
            return False
        least = torch.tensor([wanted, self._vote, -self._vote], dtype=torch.int64)
        self._group.allreduce([least], self._lowest).wait()
        self._next, lowest, highest = least.tolist()
        self._votes = [lowest, -highest]
        return self._next < len(self._layers)

    def _exchange(self) -> Coverage:
        """Counts the replicas, and learns the ranks' URLs."""
        now, ranks, cells = time.monotonic(), self._shares.ranks, len(self._layers) * self._experts
        sums = torch.zeros(cells + ranks * _URL_BYTES, dtype=torch.int32)
        replicas, urls = sums[:cells].view(-1, self._experts), sums[cells:].view(ranks, -1)
        for index, row in enumerate(replicas):
            self._repair.select(index)
            row[self._buffer.local_experts()] = 1
        urls[self._buffer.rank, : len(self._url)] = torch.tensor(list(self._url.encode()))
        self._group.allreduce([sums]).wait()
        texts = [bytes(row).rstrip(b"\0").decode() for row in urls.tolist()]
        missing = (replicas == 0).nonzero().tolist()
        # A replacement brings only its own share, which lacks the experts that had moved to its predecessor.
        if missing and all(texts) and self._shares.holders(missing[0][1])[0] == self._buffer.rank:
            raise MustReload(f"no rank has expert {missing[0][1]} of layer {missing[0][0]}; restarting to load it")
        return Coverage(texts, len(missing), int((self._shares.replicas - replicas).clamp(min=0).sum()), now, len(self._layers))
