"""One parallelized model: the steps of its buffer, and the ranks for which they are valid."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Collection

import torch

from .._tracing import Group, span
from ..ep import Buffer, StepFailed, _balance, _errors
from ..ep._blame import Batch, LayerStep
from ..errors import Code, Failure, RankLost, SourceLost
from ._placement import holders_of, uncovered
from ._repair import Options, Repairer
from ._retry import Retrying
from ._rounds import Call, Kind, Status
from ._state import State
from ._team import Team

UNFILLED = -1
"""The epoch of a model that waits for its weights."""

_DTYPES = (None, torch.float32, torch.bfloat16, torch.float16)  # by their numbers in a Call

Tokens = tuple[torch.Tensor, torch.Tensor, torch.Tensor]
"""The hidden states, the experts of each, and their weights."""


class Model:
    """Keeps the buffer's placement equal to what the ranks hold. A loss raises in the buffer, so that a round follows before any repeat."""

    def __init__(self, index: int, team: Team, buffer: Buffer, state: State, options: Options, holds: bool) -> None:
        self.index, self.buffer, self.state = index, buffer, state
        self._team, self._options = team, options
        for layer in state.layers:
            layer.capacity = team.size
        buffer._channel.gradients.take()  # Experts.reduce_gradients sums them, and its guard insists on that
        self.repairer = Repairer(team, state, options, buffer._joined, holds)
        self.epoch = UNFILLED
        """Of the placement."""
        self.is_outdated = False
        """A drain has been granted since the last repair."""
        self.step: tuple[int, tuple[int, ...]] | None = None
        """The epoch and the ranks with which the open step of the training began."""
        self._step_failed = False
        self._known = set(range(team.admitted))  # later growth can leave gaps, which are no losses
        self._holders: list[list[int]] = []  # of each expert, in the buffer's placement

    def status(self) -> int:
        facts = {
            Status.PRESENT: True,
            Status.UNFILLED: self.epoch == UNFILLED,
            Status.STALE: self.epoch != self._team.epoch or self.is_outdated,
            Status.TRAINS: self.state.trains,
            Status.HAS_OPTIMIZER: bool(self.state.kept),
        }
        return sum(flag for flag, holds in facts.items() if holds)

    def _place(self) -> tuple[Group, int]:
        return self.buffer._channel._place()

    @span("repair")
    def repair(self, in_loop: bool) -> None:
        """Raises Interrupted or RankLost if a rank is lost meanwhile. in_loop: next_step has been called."""
        self._known.update(self._team.ranks)
        self.repairer.run(in_loop)
        if not self.repairer.missing:
            placement = self.repairer.placement
            slots = max(map(len, placement.values()))
            held = (placement.get(rank, ()) for rank in range(self._team.admitted))
            self.buffer.set_placement([[*experts, *[-1] * slots][:slots] for experts in held])
            self._holders = holders_of(self.state.layers[0].experts, placement)
            # A loss fails one step of the buffer, and that must not be one of the model.
            nothing = self.no_tokens(Call(Kind.INFER, hidden=1, top_k=1, dtype=1))
            with contextlib.suppress(RankLost), torch.no_grad():
                self.buffer.run(*nothing, lambda rows, _: rows, layer=0)
        self.epoch, self.is_outdated = self._team.epoch, False

    def missing_without(self, ranks: Collection[int]) -> list[int]:
        """Returns the experts that would have no replica if some ranks of the last round left."""
        staying = set(self._team.ranks).difference(ranks)
        return uncovered(self.state.layers[0].experts, self.repairer.placement, staying)

    def missing(self) -> list[int]:
        """Returns the experts that none of the ranks of the last round has."""
        if self.repairer.missing or self.epoch == self._team.epoch:
            return self.repairer.missing
        return self.missing_without(())

    def check_replicas(self, note: str = "") -> None:
        """Raises SourceLost if none of the ranks of the last round has some expert."""
        team = self._team
        if missing := self.missing():
            lost = tuple(sorted(self._known.difference(team.ranks)))
            cause = f"after the loss of the ranks {list(lost)}" if lost else "and no replacement has them"
            trains = self.state.trains or self.repairer.others_train
            advice = "Restart from the last checkpoint" if trains else "Start those ranks again"
            text = f"serry.transformers: the experts {missing} have no replica left, {cause}. {advice}{note}"
            raise SourceLost(text, Failure(Code.SOURCE_LOST, text, lost, team.epoch))

    def begin_step(self) -> None:
        self.step, self._step_failed = None, False
        if self.repairer.provisional:
            self.epoch = UNFILLED

    def open_step(self) -> None:
        self.step = self.step or (self.epoch, tuple(self.repairer.placement))

    def check_step(self) -> None:
        """Raises an error if the ranks are not those with which the step began."""
        if self._step_failed or self.step is None:
            raise RuntimeError(
                "serry.transformers: after a loss, call experts.next_step(optimizer) before the step is "
                "repeated. For a forward pass that is not trained, use torch.no_grad(): then a loss raises nothing"
            )
        epoch, ranks = self.step
        if epoch != self._team.epoch:
            self._step_failed = True
            lost = sum(1 << rank for rank in ranks if rank not in self._team.ranks)
            raise _errors.loss(
                RankLost, "during the step; call next_step, and repeat it", lost, self._team.epoch
            )

    def announce(self, layer: int, x: torch.Tensor, ids: torch.Tensor) -> Call:
        """Returns what a rank without tokens must know to take part in a layer's step."""
        if x.dtype not in _DTYPES:
            raise ValueError(
                f"serry.transformers: the hidden states must be float32, bfloat16 or float16, but are {x.dtype}"
            )
        kind, adapters = x.device.type, self.state.layers[layer].adapters.selected()
        autocast = _DTYPES.index(torch.get_autocast_dtype(kind)) if torch.is_autocast_enabled(kind) else 0
        shape = x.shape[-1], ids.shape[-1], _DTYPES.index(x.dtype)
        return Call(Kind.INFER, self.index, layer, adapters, *shape, autocast)

    def experts_for(self, call: Call) -> Retrying:
        return Retrying(functools.partial(self.state.layers[call.layer].compute, call.adapters, self._options.bit_identical))

    def differentiate(self, call: Call, tokens: Tokens) -> torch.Tensor:
        """Runs a layer's step with gradients. A bad batch fails it on all ranks, since they share the update."""
        step = _Step(self._team, self, call, tokens)
        try:
            return step.step(sends=True, together=False)
        except Exception as error:
            if step.has_failed or isinstance(error, StepFailed | RankLost):
                step.remove_broken_ranks(error)
                if not isinstance(error, RankLost):
                    self.check_step()
            raise

    def infer(self, call: Call, tokens: Tokens, batch: Batch | None, alone: bool) -> None:
        """Runs a layer's step without gradients, as LayerStep.run does."""
        try:
            with torch.no_grad():
                _Step(self._team, self, call, tokens).run(batch, alone)
        except StepFailed:
            if not self._team.has_left:
                self.check_replicas()
            raise

    def serve(self, call: Call, alone: bool) -> None:
        """Computes this rank's experts for the tokens of other ranks."""
        with torch.autocast(self.state.device.type, _DTYPES[call.autocast], enabled=bool(call.autocast)):
            self.infer(call, self.no_tokens(call), None, alone)

    def owners(self) -> list[int] | None:
        """Chooses the replicas from the rows that the last round has counted. All ranks with tokens choose alike."""
        team = self._team
        if self.epoch != team.epoch:  # the placement may have lost ranks
            return None
        speeds = [100 * (rank in self.repairer.placement) for rank in range(team.admitted)]
        return _balance.choose(team.rows(len(self._holders)), self._holders, speeds)

    def no_tokens(self, call: Call) -> Tokens:
        x = torch.empty((0, call.hidden), dtype=_DTYPES[call.dtype], device=self.state.device)
        return (
            x,
            x.new_empty((0, call.top_k), dtype=torch.int64),
            x.new_empty((0, call.top_k), dtype=torch.float32),
        )


class _Step(LayerStep):
    def __init__(self, team: Team, model: Model, call: Call, tokens: Tokens) -> None:
        super().__init__(team)
        self._model, self._call, self._tokens = model, call, tokens

    def step(self, sends: bool, together: bool) -> torch.Tensor:
        model, call = self._model, self._call
        tokens = self._tokens if sends or not len(self._tokens[0]) else model.no_tokens(call)
        experts, owners = model.experts_for(call), model.owners() if together and len(tokens[0]) else None
        try:
            return model.buffer.run(*tokens, experts, layer=call.layer, by_source=True, owners=owners)[0]
        finally:
            self.has_failed = experts.failed

    def test(self) -> None:
        state, call = self._model.state, self._call
        held = len(state.layers[call.layer].held)
        with torch.no_grad():
            rows = torch.zeros((held, call.hidden), dtype=_DTYPES[call.dtype], device=state.device)
            self._model.experts_for(call)(rows, [[1]] * held)

    def can_spare(self, ranks: Collection[int]) -> bool:
        return not self._model.missing_without(ranks)
