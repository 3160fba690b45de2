"""One parallelized model: the steps of its buffer, and the ranks for which they are valid."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable

import torch

from ..ep import Buffer, StepFailed, _errors
from ..errors import Code, Failure, RankLost, SourceLost
from ._repair import Options, Repairer
from ._rounds import Call, Kind, Status
from ._state import State
from ._team import Team

UNFILLED = -1
"""The epoch of a model that waits for its weights."""

_DTYPES = (None, torch.float32, torch.bfloat16, torch.float16)  # by their numbers in a Call

Tokens = tuple[torch.Tensor, torch.Tensor, torch.Tensor]
"""The hidden states, the experts of each, and their weights."""
_Compute = Callable[[torch.Tensor, list[int]], torch.Tensor]


class Model:
    """Keeps the buffer's placement equal to what the ranks hold.

    A loss raises in the buffer, so that a round follows before any repeat.
    """

    def __init__(self, index: int, team: Team, buffer: Buffer, state: State, options: Options) -> None:
        self.index, self.buffer, self.state = index, buffer, state
        self._team, self._options = team, options
        buffer._channel.gradients.take()  # Experts.reduce_gradients sums them, and its guard insists on that
        self.repairer = Repairer(team, state, options, buffer._joined)
        self.epoch = UNFILLED
        """Of the placement."""
        self.step: tuple[int, tuple[int, ...]] | None = None
        """The epoch and the ranks with which the open step of the training began."""
        self._step_failed = False

    def status(self) -> int:
        facts = {
            Status.PRESENT: True,
            Status.UNFILLED: self.epoch == UNFILLED,
            Status.STALE: self.epoch != self._team.epoch,
            Status.TRAINS: self.state.trains,
            Status.HAS_OPTIMIZER: bool(self.state.kept),
        }
        return sum(flag for flag, holds in facts.items() if holds)

    def repair(self, in_loop: bool) -> None:
        """Raises Interrupted or RankLost if a rank is lost meanwhile. in_loop: next_step has been called."""
        self.repairer.run(in_loop)
        if not self.repairer.missing:
            placement = self.repairer.placement
            slots = max(map(len, placement.values()))
            held = (placement.get(rank, ()) for rank in range(self._team.size))
            self.buffer.set_placement([[*experts, *[-1] * slots][:slots] for experts in held])
            # A loss fails one step of the buffer, and that must not be one of the model.
            self._try(self._no_tokens(Call(Kind.INFER, hidden=1, top_k=1, dtype=1)), lambda rows, _: rows)
        self.epoch = self._team.epoch

    def check_replicas(self, note: str = "") -> None:
        """Raises SourceLost if none of the ranks of the last round has some expert."""
        team, missing = self._team, self.repairer.missing
        if not missing and self.epoch != team.epoch:
            held = (self.repairer.placement.get(rank, ()) for rank in team.ranks)
            missing = sorted(set(range(self.state.layers[0].experts)).difference(*held))
        if missing:
            lost = tuple(rank for rank in range(team.size) if rank not in team.ranks)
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

    def experts_for(self, call: Call) -> _Compute:
        return functools.partial(
            self.state.layers[call.layer].compute, call.adapters, self._options.bit_identical
        )

    def infer(self, call: Call, tokens: Tokens) -> torch.Tensor | None:
        """Runs a layer's step without gradients. It returns None if a rank was lost."""
        return self._try(tokens, self.experts_for(call))

    def serve(self, call: Call) -> None:
        """Computes this rank's experts for the tokens of other ranks."""
        with torch.autocast(self.state.device.type, _DTYPES[call.autocast], enabled=bool(call.autocast)):
            self.infer(call, self._no_tokens(call))

    def _try(self, tokens: Tokens, compute: _Compute) -> torch.Tensor | None:
        try:
            with contextlib.suppress(RankLost), torch.no_grad():
                return self.buffer.run(*tokens, compute)[0]
        except StepFailed as error:
            if "uncovered expert" not in str(error):
                raise
            self._team.meet([0])  # a rank was lost after the round
            self.check_replicas()
            raise
        return None

    def _no_tokens(self, call: Call) -> Tokens:
        x = torch.empty((0, call.hidden), dtype=_DTYPES[call.dtype], device=self.state.device)
        return (
            x,
            x.new_empty((0, call.top_k), dtype=torch.int64),
            x.new_empty((0, call.top_k), dtype=torch.float32),
        )
