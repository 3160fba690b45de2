"""Keeps independent servers in lockstep, so that each one computes its experts for all of them.

A round admits replacements, puts repaired replicas into service, and agrees on the lowest layer that any rank needs. All ranks then
run that layer and the following ones, with their own tokens or without. A step that lacks an expert ends the round; the ranks that
had tokens ask for the same layer again, and get it once every expert has a live replica.

Before each layer the ranks add up their rows for each expert, and choose its replica from that. A rank can then ask for the
previous layer again, for a further chunk. A round does that at most as often as the model has layers, so nobody starves.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Collection, Sequence
from datetime import timedelta
from typing import Any

import serry
import serry.ep
import torch
import torch.distributed as dist
from serry.ep import _balance
from serry.ep._blame import Batch, LayerStep
from serry.ep._team import Team, loading

from ._layer import Layer
from ._plan import PAUSE, Shares
from ._restore import Read, Restorer
from ._state import Coverage

_URL_BYTES = 96

Tokens = tuple[torch.Tensor, torch.Tensor, torch.Tensor]
"""The hidden states, their weights, and their experts."""


class _Buffer(serry.ep.Buffer):
    """Steps wait for missing experts, so the library must not warn that tokens go without them."""

    _quiet = True


class _Step(LayerStep):
    """run is Layer.step with the tokens and the owners left open."""

    def __init__(
        self,
        team: Team,
        layer: Layer,
        run: Callable[..., torch.Tensor],
        tokens: Tokens,
        slots: Sequence[int],
        holders: Sequence[Sequence[int]],
        speeds: Sequence[int],
        shares: Shares,
    ) -> None:
        super().__init__(team)
        self._shares = shares
        self._layer, self._run, self._tokens, self._slots, self._holders, self._speeds = layer, run, tokens, slots, holders, speeds

    def step(self, sends: bool, together: bool) -> torch.Tensor:
        tokens, owners = self._tokens if sends else self._layer.no_tokens, None
        if together and len(tokens[0]):
            owners = _balance.choose(self.team.rows(len(self._holders)), self._holders, self._speeds)
        try:
            return self._run(*tokens, slots=self._slots, owners=owners)
        finally:
            self.has_failed = self._layer.has_failed

    def test(self) -> None:
        self._layer.test(self._slots)

    def can_spare(self, ranks: Collection[int]) -> bool:
        staying = set(self.team.ranks).difference(ranks)
        # With one replica nearly every rank is a last holder, but the others have room to read one rank's experts.
        can_reload = self._shares.replicas == 1 and len(staying) == self._shares.ranks - 1
        return can_reload or not any(map(staying.isdisjoint, self._holders))


class Rounds:
    """One rank's part. All ranks make it together, and a replacement makes the same call.

    Args:
        world: a serry backend that goes on after a loss.
        timeout: how late a rank may be. The world's own timeout is far longer, because it also covers the start.
        weights: for each layer, tensors [slots, ...] whose first slots hold this rank's share.
        read: prepares experts that no rank holds.
        url: of this rank's server.
        observe: is called in each round, with the new coverage if that has changed.
        weights_version: identifies the contents of the weights.
        reach: as for Restorer.
    """

    def __init__(
        self,
        world: Any,
        timeout: timedelta,
        shares: Shares,
        experts: int,
        layers: Sequence[Layer],
        weights: Sequence[Sequence[torch.Tensor]],
        read: Read,
        url: str,
        observe: Callable[[Coverage | None], None],
        weights_version: int = 0,
        reach: Callable[[], None] = lambda: None,
    ) -> None:
        self._world, self._shares, self._experts, self._layers, self._url, self._observe = world, shares, experts, layers, url, observe
        self._team = Team(world, "rounds", timeout)
        self._group, self._timeout = self._team.backend, timeout
        self._slots = shares.slots(experts)
        self._buffer = _Buffer(self._group, num_experts=experts, on_failure="fail", strict=True)
        self._restorer = Restorer(weights, functools.partial(_patiently, world, timeout, read), reach, 2 * timeout.total_seconds())
        self._repair = serry.ep.Repair(
            self._buffer,
            weights,
            loaded=shares.of(world.rank(), experts),
            replicas=max(2, shares.replicas),  # Repair gives second replicas as far as the slots allow
            rebalance_every=None,
            weights_version=weights_version,
            avoid_slow_ranks=True,
            load=self._restorer.load,
        )
        self._holders: list[list[list[int]]] = []  # by layer and expert; empty while experts are missing
        self._speeds: list[int] = []
        self._missing: list[tuple[int, int]] = []  # layers and experts
        self._version = 0
        self._vote, self._votes = 0, [0, 0]  # this rank's, and the lowest and highest of the last round
        self._next = len(layers)  # the layer that the ranks run next; after the last one, the round is over
        self._steps_back = 0  # those that this round may still make
        self._lowest = dist.AllreduceOptions()
        self._lowest.reduceOp = dist.ReduceOp(dist.ReduceOp.MIN)

    def run(self, index: int, x: torch.Tensor, weights: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
        """Runs a layer on this rank's tokens. It waits while experts are missing.

        If it raises an error, such as that of a bad batch, this rank must end. The others go on.
        """
        batch = Batch(len(x))
        while batch.outcome is None:
            if self._next == index:
                self._step(batch, (x, weights, ids))
            elif self._next < len(self._layers):
                self._step(wants_previous=index == self._next - 1 and self._steps_back > 0)
            elif not self._begin(index):
                time.sleep(PAUSE)
        return batch.take()

    def serve(self) -> bool:
        """Takes part in a round without tokens. It returns False if there was nothing to compute."""
        if self._next == len(self._layers) and not self._begin(len(self._layers)):
            return False
        while self._next < len(self._layers):
            self._step()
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
        experts = [self._held(index) for index in range(len(self._layers))]
        with self._restorer.paused():
            self._repair.rewrite(weights_version, lambda: write(experts))

    def _held(self, index: int) -> list[int]:
        """Returns the expert in each of this rank's slots of a layer, or -1."""
        by_slot = dict(zip(self._repair.select(index), self._buffer.local_experts(), strict=True))
        return [by_slot.get(slot, -1) for slot in range(self._slots)]

    def _step(self, batch: Batch | None = None, tokens: Tokens | None = None, wants_previous: bool = False) -> None:
        """Tries the next layer. The round goes on to the one after it, or back, or repeats it after a loss, or ends."""
        index, layer = self._next, self._layers[self._next]
        own = [wants_previous, batch is not None and batch.is_suspect]
        goes_back, alone = map(any, zip(*self._team.meet(own, tokens[2] if tokens else None).values(), strict=True))
        if goes_back:
            self._next, self._steps_back = index - 1, self._steps_back - 1
            return
        run, slots = functools.partial(layer.step, self._buffer, number=index), self._repair.select(index)
        step = _Step(self._team, layer, run, tokens or layer.no_tokens, slots, self._holders[index], self._speeds, self._shares)
        try:
            self._next += step.run(batch, alone)
        except serry.ep.StepFailed as error:
            if error.reason != serry.ep.Reason.UNCOVERED:
                raise
            self._next = len(self._layers)

    def _begin(self, wanted: int) -> bool:
        """Begins a round, and returns whether it has any layers."""
        serry.boundary(group=self._world, timeout=self._timeout)
        status = self._repair.sync()
        changed, self._version = status.version != self._version, status.version
        self._observe(self._exchange() if changed else None)
        self._restorer.answer(self._missing, self._repair._planned)
        if not self._holders:
            return False
        least = torch.tensor([wanted, self._vote, -self._vote], dtype=torch.int64)
        self._group.allreduce([least], self._lowest).wait()
        self._next, lowest, highest = least.tolist()
        self._votes, self._steps_back = [lowest, -highest], len(self._layers)
        return self._next < len(self._layers)

    def _exchange(self) -> Coverage:
        """Learns where the replicas are, and the ranks' speeds and URLs."""
        now, ranks, layers = time.monotonic(), self._shares.ranks, len(self._layers)
        sums = torch.zeros((ranks, _URL_BYTES + layers * self._slots), dtype=torch.int32)
        own = [*self._url.encode().ljust(_URL_BYTES, b"\0"), *(expert + 1 for index in range(layers) for expert in self._held(index))]
        sums[self._buffer.rank] = torch.tensor(own)
        self._group.allreduce([sums]).wait()
        urls = [bytes(row).rstrip(b"\0").decode() for row in sums[:, :_URL_BYTES].tolist()]
        held = (sums[:, _URL_BYTES:] - 1).view(ranks, layers, self._slots).transpose(0, 1).tolist()
        holders: list[list[list[int]]] = [[[] for _ in range(self._experts)] for _ in held]
        for by_expert, by_rank in zip(holders, held, strict=True):
            for rank, slots in enumerate(by_rank):
                for expert in set(slots) - {-1}:
                    by_expert[expert].append(rank)
        missing = [(index, e) for index, layer in enumerate(holders) for e, found in enumerate(layer) if not found]
        self._holders, self._missing, self._speeds = [] if missing else holders, missing, self._repair.speeds()
        lacking = sum(max(0, self._shares.replicas - len(found)) for layer in holders for found in layer)
        return Coverage(urls, len(missing), lacking, now, layers)


def _patiently(world: Any, timeout: timedelta, read: Read, layer: int, experts: list[int]) -> Sequence[torch.Tensor]:
    """Reads on the main thread, for which the other ranks wait."""
    with loading(world, timeout):
        return read(layer, experts)
