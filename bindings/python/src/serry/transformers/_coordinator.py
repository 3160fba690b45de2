"""Carries out the rounds: it serves the other ranks, repairs and admits until it is this rank's turn."""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist

from .. import _control
from ..ep import Buffer, _world
from ..errors import Code, Evicted, Failure, RankLost
from . import _default_group
from ._model import UNFILLED, Model
from ._repair import Options
from ._rounds import Call, Kind, awaited_model, decide, is_due, out_of_phase
from ._state import State
from ._team import Interrupted, Team

_coordinators: weakref.WeakKeyDictionary[Any, Coordinator] = weakref.WeakKeyDictionary()  # by default group


def coordinator() -> Coordinator:
    """Returns that of the default group. It joins the world if there is none."""
    if not dist.is_initialized():
        _control.join()
    if dist.group.WORLD not in _coordinators:
        _coordinators[dist.group.WORLD] = Coordinator()
    return _coordinators[dist.group.WORLD]


class Coordinator:
    """All models of a process share one, so a rank that waits in one model still serves the others.

    It keeps no model alive. Ranks free a model at different times, so each repair first asks who has which.
    """

    team: Team

    def __init__(self) -> None:
        self._world, self._own_world = _world.backend_of(None)
        self._models: weakref.WeakValueDictionary[int, Model] = weakref.WeakValueDictionary()
        self._count = 0
        self._lock = threading.Condition()
        self._on_probation = False
        self._forgiven = UNFILLED  # the epoch up to which the default group has acknowledged the losses
        self._step_order: dict[int, int] = {}  # each trained model's position in the program's loop
        self._position = 0  # that of the last next_step
        self.serving: dict[int, int] = {}
        """The thread of each model's open serving block."""

    def add(self, state: State, options: Options) -> Model:
        """Spreads a model. A replacement only learns which experts it will hold."""
        buffer = Buffer(self._world, num_experts=state.layers[0].experts, on_failure="fail", strict=True)
        if not self._count:
            self.team, self._on_probation = Team(self._world, buffer._joined), buffer._joined
        model = self._models[self._count] = Model(self._count, self.team, buffer, state, options)
        self._count += 1
        try:
            self.meet(Call(Kind.JOIN if buffer._joined else Kind.START, model.index))
            if not buffer._joined:
                model.check_replicas()
        except BaseException:
            del self._models[model.index]
            raise
        if not buffer._joined and not model.index and len(self.team.ranks) == self.team.size:
            self._forgiven = self.team.epoch
        return model

    def next_step(self, model: Model) -> None:
        """Begins a step of a model, and of those that have no next_step of their own."""
        for other in list(self._models.values()):
            if other is model or not other.state.kept:
                other.begin_step()
        position = self._step_order.setdefault(model.index, len(self._step_order))
        begins_loop, self._position = position <= self._position, position
        self.meet(Call(Kind.NEXT_STEP, model.index), admits=begins_loop)  # a replacement starts there

    def fill(self) -> None:
        """Gives a replacement the weights of all its models, unless it has them."""
        if any(model.epoch == UNFILLED for model in self._models.values()):
            self.meet(Call(Kind.FILL))

    @contextlib.contextmanager
    def turn(self, own: Call, ids: torch.Tensor | None = None) -> Iterator[dict[int, Call]]:
        """Is meet, and keeps other threads from starting a round during the block."""
        with self._lock:
            yield self.meet(own, ids=ids)

    def meet(self, own: Call, admits: bool = True, ids: torch.Tensor | None = None) -> dict[int, Call]:
        """Takes part in rounds until it is this call's turn. It returns the calls of the last round.

        ids are as for Team.meet.
        """
        with self._lock:
            if own.kind > Kind.START:
                self.fill()
            is_main = threading.current_thread() is threading.main_thread()
            deadline = time.monotonic() + dist.constants.default_pg_timeout.total_seconds()
            while True:
                own = own._replace(threaded=not is_main and time.monotonic() < deadline)
                table = self.team.meet(self._complete(own, admits), ids)
                calls = {rank: Call(*numbers) for rank, numbers in table.items()}
                if (awaited := awaited_model(calls.values())) is not None:
                    if awaited != own.model:
                        self._lock.wait(0.005)
                    continue
                with contextlib.suppress(Interrupted, RankLost):
                    if self._round(own, calls):
                        self._on_probation &= own.kind != Kind.REDUCE
                        return calls

    def _complete(self, own: Call, admits: bool) -> Call:
        models, is_default = list(self._models.values()), not self._own_world
        return own._replace(
            models=self._count,
            placed=min(model.epoch for model in models),
            trains=any(model.state.trains for model in models),
            sees_newcomer=admits and is_default and bool(self._world.waiting()),
            on_probation=self._on_probation,
            forgives=is_default and _default_group.has_no_policy(self._world),
        )

    def _round(self, own: Call, calls: dict[int, Call]) -> bool:
        """Does what the ranks have decided, and reports whether it is this call's turn."""
        team, decision = self.team, decide(calls)
        first = decision.call
        if len(decision.errors) == len(calls):
            if self._evict(out_of_phase(calls)):
                return False
            raise RuntimeError(decision.errors[team.rank])
        if team.rank in decision.errors:
            with self._failing_alone():
                raise RuntimeError(decision.errors[team.rank])
        if decision.errors or decision.admits and self._admit():
            return False
        if decision.may_repair and any(call.placed != team.epoch for call in calls.values()):
            with self._failing_alone():
                self._repair(own, first, max(call.models for call in calls.values()))
        if decision.may_forgive and self._forgiven != team.epoch:
            _default_group.forgive(self._world)
            self._forgiven = team.epoch
        if first.kind in (Kind.INFER, Kind.NEXT_STEP):
            model = self._model(first.model)
            model.check_replicas()
            if first.key != own.key:
                model.serve(first)
        elif first.kind == Kind.MEAN and own.key != first.key:
            team.mean(0.0, 0.0)
        return first.key == own.key

    def _evict(self, errors: dict[int, str]) -> bool:
        """Makes some ranks leave with their errors, unless an expert needs them. It reports whether they leave."""
        if not errors:
            return False
        team = self.team
        needed = any(model.missing_without(errors) for model in self._models.values())
        if [1] in team.gather([needed]):
            return False
        if text := errors.get(team.rank):
            team.leave()
            raise Evicted(text, Failure(Code.EVICTED, text, tuple(errors), team.epoch))
        return True

    def _model(self, index: int) -> Model:
        if (model := self._models.get(index)) is not None:
            return model
        with self._failing_alone():
            raise RuntimeError(
                f"serry.transformers: other ranks run their model {index + 1}, which rank {self.team.rank} "
                "does not have. Parallelize all models before the first one is used"
            )

    def _admit(self) -> bool:
        for model in self._models.values():
            model.buffer.synchronize()
        return bool(_control.boundary())

    def _repair(self, own: Call, first: Call, count: int) -> None:
        """Repairs the models that are due. It raises Interrupted or RankLost if a rank is lost meanwhile."""
        team, models = self.team, dict(self._models)
        table = team.gather([models[index].status() if index in models else 0 for index in range(count)])
        for index, model in models.items():
            if not is_due(first, index, [table[rank][index] for rank in team.ranks]):
                if own.kind == first.kind == Kind.FILL and model.epoch == UNFILLED:
                    raise RuntimeError(f"serry.transformers: other ranks do not have the model {index + 1}")
            elif first.kind == Kind.JOIN:
                model.repairer.greet(joins=own.key == first.key)
            else:
                model.repair(in_loop=bool(self._step_order))

    @contextlib.contextmanager
    def _failing_alone(self) -> Iterator[None]:
        """Makes a replacement leave the world after an error, so that the others go on at once."""
        try:
            yield
        except (Interrupted, RankLost):
            raise
        except Exception:
            if self._on_probation:
                self.team.leave()
            raise
