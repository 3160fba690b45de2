"""Carries out the rounds: it serves the other ranks, repairs and admits until it is this rank's turn."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from .. import _control
from ..ep import Buffer, StepFailed, _errors, _world
from ..ep._blame import SHARED_REASONS, Batch
from ..ep._team import loading
from ..errors import Code, Evicted, Failure, RankLost, SourceLost
from . import _default_group, _saving
from ._blocks import Blocks
from ._model import UNFILLED, Model, Tokens
from ._repair import Options
from ._rounds import Call, Kind, Sweep, awaited_model, decide, is_due, out_of_phase
from ._standby import Standby
from ._state import State
from ._team import Interrupted, Team

T = TypeVar("T")

_log = logging.getLogger("serry.transformers")

_SAVE_WAIT = 1.0  # seconds for which a save inside a block waits for other ranks that may save too

_STOP_SPREAD = 2.0  # seconds by which the ranks of a job may differ when they are told to stop
_SPARES_OTHERS = "in generate or serving(), so that no other rank waits for it"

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
        self._sweep = Sweep()
        self._idle_since = 0.0  # since when no round has had work, or 0
        self._may_sleep = False  # the last round had no work, and this rank has not rung since
        self._missed: Exception | None = None  # what all ranks would have raised while this one only served
        self._departure = ""  # why this rank has left the world
        self._unraised: BaseException | None = None  # with which the standby has ended
        self._checked = UNFILLED  # the epoch for which the missing experts were last counted
        self.wants_drain = False
        """The program has called drain."""
        self._refused_at = 0.0
        self.standby, self.blocks = Standby(self._stand_by, self._sleep), Blocks(self)

    def add(self, state: State, options: Options, holds: bool) -> Model:
        """Spreads a model. A replacement only learns which experts it will hold."""
        with loading(self._world, self._world.settings.timeout):  # the others may still be in from_pretrained
            return self._add(state, options, holds)

    def _add(self, state: State, options: Options, holds: bool) -> Model:
        buffer = Buffer(self._world, num_experts=state.layers[0].experts, on_failure="fail", strict=True)
        if not self._count:
            self.team, self._on_probation = Team(self._world, buffer._joined), buffer._joined
        model = self._models[self._count] = Model(self._count, self.team, buffer, state, options, holds)
        self._count += 1
        try:
            self.meet(Call(Kind.JOIN if buffer._joined else Kind.START, model.index))
            if not buffer._joined:
                model.check_replicas()
        except BaseException:
            del self._models[model.index]
            raise
        if not buffer._joined and not model.index and len(self.team.ranks) == self.team.admitted:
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
        if self._is_unfilled():
            self.meet(Call(Kind.FILL))

    def _is_unfilled(self) -> bool:
        return any(model.epoch == UNFILLED for model in self._models.values())

    def infer(self, model: Model, call: Call, tokens: Tokens) -> torch.Tensor:
        """Runs a layer without gradients. The error of a bad batch is raised here, and only on its rank."""
        batch = Batch(len(tokens[0]))
        with self.standby.excluded():
            self._or_leave(self._infer, model, call, tokens, batch)
        if call.layer + 1 < len(model.state.layers):
            self.standby.expect_call(1.0)
        return batch.take()

    def _infer(self, model: Model, call: Call, tokens: Tokens, batch: Batch) -> None:
        ids = tokens[1] if tokens[1].is_cpu else None  # to read them from a GPU would take one more wait for its stream
        while batch.outcome is None:
            self.wake()  # also a thread that sleeps with the lock
            with self._lock:
                calls = self._meet(call._replace(suspect=1) if batch.is_suspect else call, ids=ids)
                model.infer(call, tokens, batch, _has_suspect(call, calls))

    def finish(self, patience: float = math.inf, raises_missed: bool = True) -> bool:
        """Serves the others until all have finished their blocks, or have been idle for so long. It reports which."""
        with self.standby.excluded():
            calls = self._or_leave(self._meet, Call(Kind.FINISH), patience=patience)
        if self.wants_drain and calls and not self.blocks.any_open():
            self._departure = "after its drain"
            self.team.leave()
            return True
        missed, self._missed = self._missed, None
        is_over = isinstance(missed, SourceLost) and not any(model.missing() for model in self._models.values())
        if missed and raises_missed and not is_over:
            raise missed
        return bool(calls)

    def _sleep(self) -> None:
        if self._idle_since:
            self.team.sleep()

    def wake(self) -> None:
        """Wakes the ranks if they may be asleep."""
        if self._may_sleep:
            self._may_sleep = False
            self.team.ring()

    def _stand_by(self) -> bool:
        try:
            self._or_leave(self._meet, Call(Kind.IDLE))
        except BaseException as error:
            if not self.blocks.is_guest():  # the block has ended, and its thread reports what has happened
                return False
            _log.error("serry.transformers: rank %d no longer computes its experts: %r", self.team.rank, error)
            self._unraised = error
            return False
        return True

    def _or_leave(self, function: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Leaves the world after any exception that the other ranks do not share, because they wait in a round or its step."""
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            is_shared = isinstance(error, StepFailed) and error.reason in SHARED_REASONS
            if not is_shared and not isinstance(error, dist.DistBackendError):
                self.leave(error)
            elif self._departure:  # another thread has left, which is the better reason
                self.check_member()
            raise

    def leave(self, error: BaseException) -> None:
        """Tells the other ranks, if there are any, that this one no longer takes part."""
        if len(self.team.ranks) > 1 and not self._departure:
            self._departure = f"after {error!r} {_SPARES_OTHERS}"
            if not self.team.has_left:
                self.team.leave()

    def check_member(self) -> None:
        """Raises an error if this rank no longer takes part."""
        unraised, self._unraised = self._unraised, None
        if unraised is not None:
            self._departure = self._departure or f"after {unraised!r} {_SPARES_OTHERS}"
            raise unraised
        if self._departure:
            text = (
                f"serry.transformers: rank {self.team.rank} has left the world {self._departure}. "
                "Only a new process can take its place"
            )
            raise Evicted(text, Failure(Code.EVICTED, text, (self.team.rank,), self.team.epoch))

    @contextlib.contextmanager
    def turn(self, own: Call) -> Iterator[dict[int, Call]]:
        """Is meet, and keeps other threads from starting a round during the block."""
        own = own._replace(in_block=own.kind in (Kind.MEAN, Kind.SAVE) and self.blocks.has(own.model))
        try:
            with self.standby.excluded(), self._lock:
                yield self._meet(own)
        except BaseException as error:
            if own.in_block and _errors.is_interrupt(error):
                self.leave(error)
            raise

    def meet(self, own: Call, admits: bool = True) -> dict[int, Call]:
        """Takes part in rounds until it is this call's turn. It returns the calls of the last round."""
        with self.standby.excluded():
            return self._meet(own, admits)

    def _meet(
        self, own: Call, admits: bool = True, ids: torch.Tensor | None = None, patience: float = math.inf
    ) -> dict[int, Call]:
        """ids are as for Team.meet. An IDLE call ends after one round.

        It returns no calls if the other ranks have been idle for as long as patience.
        """
        with self._lock:
            if own.kind != Kind.IDLE:
                self.check_member()
                self.wake()
            if own.kind > Kind.START and self._is_unfilled():
                self._meet(Call(Kind.FILL))
            is_main, began = threading.current_thread() is threading.main_thread(), time.monotonic()
            while True:
                table = self.team.meet(self._complete(own, admits, is_main, time.monotonic() - began), ids)
                calls = {rank: Call(*numbers) for rank, numbers in table.items()}
                if (awaited := awaited_model(calls.values())) is not None:
                    if awaited != own.model:
                        self._lock.wait(0.005)
                    continue
                with contextlib.suppress(Interrupted, RankLost):
                    if self._round(own, calls):
                        self._on_probation &= own.kind != Kind.REDUCE
                        return calls
                if own.kind == Kind.IDLE:
                    return calls
                if self._idle_since:
                    if time.monotonic() - max(began, self._idle_since) > patience:
                        return {}
                    self._lock.wait(0.001)  # another thread may have work
                    self._sleep()

    def _complete(self, own: Call, admits: bool, is_main: bool, waited: float) -> Call:
        models, is_default = list(self._models.values()), not self._own_world
        infers, holds = own.kind == Kind.INFER, any(model.repairer.holds for model in models)
        drains = self.wants_drain and own.kind == Kind.FINISH and not self.blocks.any_open()
        is_needed = drains and holds and any(model.missing() for model in models)
        return own._replace(
            drains=self.team.min_ranks() if drains and not is_needed else 0,
            holds=holds,
            models=self._count,
            placed=min(model.epoch for model in models),
            trains=any(model.state.trains for model in models),
            sees_newcomer=admits and is_default and bool(self._world.waiting()),
            on_probation=self._on_probation,
            forgives=is_default and not self.blocks.is_guest() and _default_group.has_no_policy(self._world),
            threaded=not is_main and waited < dist.constants.default_pg_timeout.total_seconds(),
            behind=infers and self._sweep.is_behind(own, len(self._models[own.model].state.layers)),
            impatient=own.in_block and waited > (_SAVE_WAIT if own.kind == Kind.SAVE else self.team.timeout.total_seconds()),
        )

    def _round(self, own: Call, calls: dict[int, Call]) -> bool:
        """Does what the ranks have decided, and reports whether it is this call's turn."""
        team, decision = self.team, decide(calls)
        first = decision.call
        self._idle_since = (self._idle_since or time.monotonic()) if first.kind == Kind.IDLE else 0.0
        self._may_sleep = first.kind == Kind.IDLE
        if self._checked != team.epoch:
            self._show_missing()
        if len(decision.errors) == len(calls):
            if self._evict(out_of_phase(calls)):
                return False
            raise RuntimeError(decision.errors[team.rank])
        if team.rank in decision.errors:
            with self._failing_alone():
                raise RuntimeError(decision.errors[team.rank])
        if decision.errors or decision.admits and self._admit(calls):
            self._idle_since = 0.0
            return False
        if own.kind == Kind.FINISH and self.wants_drain and team.rank not in decision.leaving:
            self._note_refusal()
        if decision.leaving:
            return self._hand_over(own, first, calls, team.rank in decision.leaving)
        if decision.may_repair and any(call.placed != team.epoch for call in calls.values()):
            with self._failing_alone():
                self._repair(own, first, max(call.models for call in calls.values()))
            self._show_missing()
        if decision.may_forgive and self._forgiven != team.epoch:
            _default_group.forgive(self._world)
            self._forgiven = team.epoch
        try:
            self._take_part(own, first, calls)
        except (SourceLost, StepFailed) as error:
            if own.kind not in (Kind.IDLE, Kind.FINISH) or team.has_left:
                raise
            self._missed = error  # a rank that left its block now could not help when the experts are back
        return first.key == own.key

    def _note_refusal(self) -> None:
        """Warns once, and not while the other ranks may just be getting the same signal."""
        self._refused_at = self._refused_at or time.monotonic()
        if time.monotonic() - self._refused_at > _STOP_SPREAD:
            self._refused_at = math.inf
            _log.warning(
                "serry.transformers: rank %d cannot drain yet, and goes on serving: at least %d ranks must stay, "
                "and every expert needs a holder among them; add a rank",
                self.team.rank,
                self.team.min_ranks(),
            )

    def _hand_over(self, own: Call, first: Call, calls: dict[int, Call], leaves: bool) -> bool:
        """Moves the experts off the ranks whose drains are granted. It reports whether this rank may now leave."""
        models = list(self._models.values())
        for model in models:
            model.repairer.leaves, model.is_outdated = leaves, True
        try:
            self._repair(own, first._replace(kind=Kind.FINISH), max(call.models for call in calls.values()))
        finally:
            for model in models:
                model.repairer.leaves = False
        self._show_missing()
        self._idle_since = 0.0
        return leaves and not any(model.state.layers[0].held for model in models)

    def _take_part(self, own: Call, first: Call, calls: dict[int, Call]) -> None:
        """Does this rank's share of the call that goes first, unless that is its own."""
        helps = first.key != own.key
        if first.kind == Kind.INFER:
            self._sweep.advance(first)
        if first.kind in (Kind.INFER, Kind.NEXT_STEP):
            model = self._model(first.model)
            model.check_replicas()
            if helps:
                model.serve(first, _has_suspect(first, calls))
        elif first.kind == Kind.MEAN and helps:
            self.team.mean(0.0, 0.0)
        elif first.kind == Kind.SAVE and helps:
            model = self._model(first.model)
            model.check_replicas()
            _saving.assist(self.team, model.state, model.repairer.placement, training=bool(first.layer))

    def _show_missing(self) -> None:
        filled = [model for model in self._models.values() if model.epoch != UNFILLED]
        self._checked = self.team.epoch
        self.team.show_missing(sum(len(model.missing()) * len(model.state.layers) for model in filled))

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

    def _admit(self, calls: dict[int, Call]) -> bool:
        for model in self._models.values():
            model.buffer.synchronize()
        program_runs = calls[self.team.rank].kind == Kind.IDLE or self.blocks.is_guest()
        with self.team.admitting_only_if_quiet() if program_runs else contextlib.nullcontext():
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


def _has_suspect(first: Call, calls: dict[int, Call]) -> bool:
    return any(call.suspect and call.key == first.key for call in calls.values())
