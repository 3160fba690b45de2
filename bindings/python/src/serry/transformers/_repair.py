"""Gives the active ranks their experts: at the start, after a loss, and when a replacement is ready.

Unlike serry.ep.Repair, it makes all ranks wait for the copies. In return the weights may change in each step, and move
together with their optimizer state.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch

from . import _exact, _filling, _placement
from ._checkpoint import Checkpoint, Rows
from ._layer import replace_data, stack
from ._placement import Holdings
from ._rereading import Reader
from ._state import State, fingerprint
from ._team import Team

_log = logging.getLogger("serry.transformers")


class Options(NamedTuple):
    """The arguments of parallelize, which must be the same on all ranks."""

    replicas: int
    bit_identical: bool


class _Report(NamedTuple):
    """What a rank tells the others, before the list of its experts."""

    current: int
    """Its weights are the present ones."""
    replacement: int
    trains: int
    in_loop: int
    has_optimizer: int
    weights: int
    loads: int
    """How often load_state_dict has written its experts."""
    merged: int
    """A checksum of which adapters are merged into its experts."""
    host: int
    holds: int
    """It is to hold experts."""
    replicas: int
    bit_identical: int


class Repairer:
    """Moves the experts of one model. A repair changes nothing until all its copies have arrived on all ranks."""

    def __init__(self, team: Team, state: State, options: Options, replacement: bool, holds: bool) -> None:
        self.holds, self.leaves = holds, False
        """This rank was asked to hold experts, and it is now handing them over for a drain."""
        self._team, self._state, self._options, self._replacement = team, state, options, replacement
        self._current = False
        self._loaded = set(state.layers[0].held)  # until then, the rows that came from the program's files
        self._weights: int | None = None
        share = _placement.first_guess(state.layers[0].experts, team.rank, team.admitted, options.replicas)
        self._checkpoint = Checkpoint(state, [] if replacement else share)
        self._reader = Reader(team, self._checkpoint)
        self.placement: Holdings = {}
        self.missing: list[int] = []
        """The experts for which the last repair found no holder, and which it could not read again. It has then changed nothing."""
        self.others_train = False
        """This is a replacement, and it has joined ranks that train the model."""
        self.provisional = False
        """This replacement was filled before its next_step, and may still load old weights.

        Nothing is copied from it, and the others keep their extra replicas until it is filled again.
        """

    def greet(self, joins: bool) -> None:
        """Tells a replacement which experts it will hold, so that it can drop the others before its setup."""
        reports, held = self._exchange(in_loop=False)
        if not joins:
            return
        present = {expert for rank, report in reports.items() if report.current for expert in held[rank]}
        self.others_train = any(report.trains for report in reports.values())
        self.placement = self._place(reports)
        mine = sorted({*self.placement[self._team.rank], *(self._loaded - present)})
        with self._writing():
            for tensor in self._state.inventory.experts().values():
                rows = dict.fromkeys(mine, tensor.new_zeros(tensor.shape[1:]))
                rows.update(zip(self._state.layers[0].held, tensor, strict=True))
                replace_data(tensor, stack(rows, mine, tensor))
        self._hold(mine)
        self._loaded &= set(mine)

    def run(self, in_loop: bool) -> None:
        """Raises Interrupted if a rank is lost meanwhile."""
        team, state = self._team, self._state
        if self._current or self._weights is None:  # an interrupted filling overwrites what was loaded
            self._weights = fingerprint([t for _, t in sorted(state.inventory.others().items())])
        reports, held = self._exchange(in_loop)
        have = _usable(reports, held)
        self.missing = sorted(set(range(state.layers[0].experts)).difference(*have.values()))
        source = next((rank for rank, report in reports.items() if report.current), None)
        newcomers = [rank for rank, report in reports.items() if not report.current]
        early = [rank for rank in newcomers if source is not None and _is_early(reports[rank], reports[source])]
        early = [rank for rank in early if not have[rank]]
        want, is_start = self._place(reports), source is None and bool(have)
        if not any(want.values()):
            if is_start and len(reports) == team.admitted:
                raise ValueError("serry.transformers: no rank holds experts; leave out holds_experts=False on some")
            self.missing = list(range(state.layers[0].experts))
            return
        if early:
            want = {**want, **self._place({rank: reports[rank] for rank in reports if rank not in early})}
        with self._writing():
            if len({report.merged for report in reports.values()}) > 1:  # a copy would have the wrong adapters in it
                for layer in state.layers:
                    layer.adapters.unmerge()
            if (found := self._read_missing(reports, is_start)) is None:
                return
            read, reread = found
            if is_start:  # some checksums may have been left to ranks that hold no experts
                self._checkpoint.complete()
                self._checkpoint.learn(team.gather(self._checkpoint.checksums))
            have = {rank: [*have[rank], *read.get(rank, ())] for rank in have}
            self.missing = []
            if source is not None and newcomers:
                _filling.fill(team, state, self._options._asdict(), source, newcomers)
            self._move(_placement.copies(have, want), want[team.rank], reread)
        self.placement, self.provisional = want, team.rank in early
        self._current, self._loaded = not self.provisional, set()

    def _read_missing(self, reports: dict[int, _Report], is_start: bool) -> tuple[Holdings, Rows] | None:
        """Reads the missing experts from the model's files, as Reader.read does.

        At the start, experts are missing if own_experts has left them to ranks that hold none.
        """
        if not self.missing:
            return {}, {}
        changed = [report.trains or report.loads for report in reports.values() if report.current or is_start]
        readers = {rank: report.host for rank, report in reports.items() if report.holds}
        if not changed or any(changed) or not self._checkpoint.covers(self.missing, is_start):
            return None
        has_changed = self._current and self._checkpoint.has_changed()
        if has_changed:
            text = "serry.transformers: rank %d cannot read the lost experts again: the experts have changed since parallelize"
            _log.warning(text, self._team.rank)
        if [1] in self._team.gather([has_changed]):
            return None
        return self._reader.read(self.missing, readers)

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        """Tensors that are made in inference mode cannot be trained, so the mode is that of the weights."""
        with torch.inference_mode(self._state.layers[0].tensors()[0].is_inference()), torch.no_grad():
            yield

    def _exchange(self, in_loop: bool) -> tuple[dict[int, _Report], Holdings]:
        team, state, layer = self._team, self._state, self._state.layers[0]
        held, host = (
            set(layer.held) if self._current else self._loaded,
            zlib.crc32(socket.gethostname().encode()),
        )
        progress = state.trains, in_loop, bool(state.kept), self._weights or 0, layer.loads
        merged = zlib.crc32(repr([each.adapters.merged() for each in state.layers]).encode())
        holds = self.holds and not self.leaves
        own = _Report(self._current, self._replacement, *progress, merged, host, holds, *self._options)
        table = team.gather([*own, *map(held.__contains__, range(layer.experts)), *self._checkpoint.checksums])
        reports = {rank: _Report(*table[rank][: len(own)]) for rank in team.ranks}
        self._checkpoint.learn(table[rank][-layer.experts :] for rank in reports)
        return reports, {rank: [e for e in range(layer.experts) if table[rank][len(own) + e]] for rank in reports}

    def _place(self, reports: dict[int, _Report]) -> Holdings:
        hosts = {rank: report.host for rank, report in reports.items() if report.holds}
        experts, replicas = self._state.layers[0].experts, self._options.replicas
        placed = _placement.place(experts, self._team.admitted, replicas, hosts) if hosts else {}
        return {rank: placed.get(rank, []) for rank in reports}

    def _move(self, plan: dict[tuple[int, int], list[int]], mine: Sequence[int], reread: Rows) -> None:
        team, state, held = self._team, self._state, self._state.layers[0].held
        tensors = [
            t for weights in state.inventory.experts().values() for t in (weights, *state.moments(weights))
        ]
        fetched = [dict(zip(held, t.detach(), strict=False)) | reread.get(t, {}) for t in tensors]
        if plan:
            fetched = [team.copy(t, rows, plan) for t, rows in zip(tensors, fetched, strict=True)]
        changes = list(held) != mine or bool(reread) or any(destination == team.rank for _, destination in plan)
        changes |= self._options.bit_identical and any(map(_is_misaligned, tensors))
        while changes and tensors:  # one at a time, so that only one tensor exists twice
            tensor = tensors.pop()
            replace_data(tensor, stack(fetched.pop(), mine, tensor))
            reread.pop(tensor, None)
        self._hold(mine)

    def _hold(self, experts: Sequence[int]) -> None:
        for layer in self._state.layers:
            layer.hold(experts)


def _is_misaligned(tensor: torch.Tensor) -> bool:
    """Weights that are mapped from a file can be, and might then give other bits than a copy of them."""
    return bool(tensor.is_cpu and _exact.is_plain(tensor) and tensor.data_ptr() % _exact.ALIGNMENT)


def _is_early(newcomer: _Report, source: _Report) -> bool:
    """Reports whether a replacement has yet to reach a next_step that the others have called."""
    return source.in_loop > newcomer.in_loop or source.has_optimizer > newcomer.has_optimizer


def _usable(reports: dict[int, _Report], held: Holdings) -> Holdings:
    """Returns the experts that may be copied from each rank.

    What a replacement has loaded counts only if no other rank has it, and the model is still the loaded one.
    """
    current = [rank for rank, report in reports.items() if report.current]
    if not current:
        if all(report.replacement for report in reports.values()):
            return {}
        _check_founders(reports)
        return held
    leader, present = reports[current[0]], {expert for rank in current for expert in held[rank]}
    usable = {}
    for rank, report in reports.items():
        unchanged = not leader.trains and report.weights == leader.weights and report.loads in (0, leader.loads)
        usable[rank] = [e for e in held[rank] if report.current or unchanged and e not in present]
    return usable


def _check_founders(reports: dict[int, _Report]) -> None:
    leader = min(reports)
    for rank, report in reports.items():
        for name in Options._fields:
            if (own := getattr(report, name)) != (other := getattr(reports[leader], name)):
                raise ValueError(
                    f"serry.transformers: rank {rank} has {name}={own}, but rank {leader} has {other}"
                )
        if report.weights != reports[leader].weights:
            raise ValueError(
                f"serry.transformers: the ranks {leader} and {rank} have different weights; "
                "load one model, or use one seed"
            )
