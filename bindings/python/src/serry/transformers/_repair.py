"""Gives the active ranks their experts: at the start, after a loss, and when a replacement has joined.

Unlike serry.ep.Repair, it makes all ranks wait for the copies. In return the weights may change in each step, may be on a GPU, and move
together with their optimizer state.
"""

from __future__ import annotations

import socket
import zlib
from typing import NamedTuple

import torch

from ..errors import Code, Failure, SourceLost
from . import _placement
from ._layer import replace_data, stack
from ._placement import Holdings
from ._state import State, fingerprint
from ._team import Team


class _Report(NamedTuple):
    """What a rank tells the others, before the list of its experts."""

    placed: int
    """It has been through a repair, so its weights are the present ones."""
    replacement: int
    trains: int
    weights: int
    host: int
    replicas: int


class Repairer:
    """Moves the experts of one model. A repair changes nothing until all its copies have arrived on all ranks."""

    def __init__(self, team: Team, state: State, replicas: int, replacement: bool) -> None:
        self._team, self._state, self._replicas, self._replacement = team, state, replicas, replacement
        self._loaded = fingerprint(list(state.others().values()))
        self.placement: Holdings = {}

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def run(self) -> None:
        """Raises Interrupted if a rank is lost meanwhile, and SourceLost if an expert has no holder."""
        team, state = self._team, self._state
        count, held = state.layers[0].experts, state.layers[0].held
        weights = fingerprint(list(state.others().values())) if self.placement else self._loaded
        own = _Report(
            bool(self.placement), self._replacement, state.trains, weights, zlib.crc32(socket.gethostname().encode()), self._replicas
        )
        table = team.meet([*own, *map(set(held).__contains__, range(count))])
        reports = {rank: _Report(*row[: len(own)]) for rank, row in table.items()}
        have = _usable(reports, {rank: [e for e, has in enumerate(row[len(own) :]) if has] for rank, row in table.items()})
        if missing := sorted(set(range(count)).difference(*have.values())):
            lost = tuple(rank for rank in range(team.size) if rank not in table)
            text = f"serry.transformers: the experts {missing} have no replica left, after the loss of the ranks {list(lost)}. " + (
                "Restart from the last checkpoint" if any(r.trains for r in reports.values()) else "Start those ranks again"
            )
            raise SourceLost(text, Failure(Code.SOURCE_LOST, text, lost, team.epoch))
        placed = [rank for rank, report in reports.items() if report.placed]
        if placed and (newcomers := [rank for rank in reports if rank not in placed]):
            self._welcome(placed[0], newcomers)
        want = _placement.place(count, team.size, self._replicas, {rank: report.host for rank, report in reports.items()})
        self._move(_placement.copies(have, want), want)

    def _welcome(self, source: int, newcomers: list[int]) -> None:
        """Gives the newcomers all but the experts' rows."""
        team, state = self._team, self._state
        for tensor in state.others().values():
            if got := team.send((tensor.detach(), state.of(tensor)), source, newcomers, tensor.device):
                tensor.copy_(got[0])
                state.of(tensor).update(got[1])
        for tensor in state.experts().values():
            without_rows = state.of(tensor) | {key: state.of(tensor)[key][:0].clone() for key in state.by_expert(tensor)}
            state.of(tensor).update(team.send(without_rows, source, newcomers, tensor.device) or {})
        if got := team.send((state.trains, state.steps, state.settings()), source, newcomers, tensor.device):
            state.trains = got[0]
            state.restore(*got[1:])

    def _move(self, plan: dict[tuple[int, int], list[int]], want: Holdings) -> None:
        team, state = self._team, self._state
        held, mine = state.layers[0].held, want[team.rank]
        tensors = [t for weights in state.experts().values() for t in (weights, *state.moments(weights))]
        fetched = [team.copy(t, held, plan) if plan else dict(zip(held, t.detach(), strict=False)) for t in tensors]
        changes = list(held) != mine or any(destination == team.rank for _, destination in plan)
        while changes and tensors:  # one at a time, so that only one tensor exists twice
            tensor = tensors.pop()
            replace_data(tensor, stack(fetched.pop(), mine, tensor))
        for layer in state.layers:
            layer.hold(mine)
        self.placement = want


def _usable(reports: dict[int, _Report], held: Holdings) -> Holdings:
    """Returns the experts that may be copied from each rank. What a replacement has loaded counts only if no other rank has it."""
    placed = [rank for rank, report in reports.items() if report.placed]
    leader = min(placed or reports)
    for rank, report in reports.items():
        if report.replicas != reports[leader].replicas:
            raise ValueError(
                f"serry.transformers: rank {rank} has replicas={report.replicas}, but rank {leader} has {reports[leader].replicas}"
            )
        if not placed and report.weights != reports[leader].weights:
            raise ValueError(f"serry.transformers: the ranks {leader} and {rank} have different weights; load one model, or use one seed")
    if not placed:
        return {} if all(report.replacement for report in reports.values()) else held
    present = {expert for rank in placed for expert in held[rank]}
    unchanged = [rank for rank, report in reports.items() if not reports[leader].trains and report.weights == reports[leader].weights]
    return {rank: [e for e in experts if rank in placed or rank in unchanged and e not in present] for rank, experts in held.items()}
