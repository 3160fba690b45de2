"""One parallelized model: the steps of its buffer, and the ranks for which they are valid."""

from __future__ import annotations

import contextlib
import functools
import traceback
from collections.abc import Collection

import torch
import torch.distributed as dist

from .._tracing import Group, span
from ..ep import Buffer, Reason, StepFailed, _balance, _errors
from ..errors import Code, Failure, RankLost, SourceLost
from ._placement import holders_of, uncovered
from ._repair import Options, Repairer
from ._retry import Compute, Retrying
from ._rounds import Call, Kind, Status
from ._state import State
from ._team import Team

UNFILLED = -1
"""The epoch of a model that waits for its weights."""

SHARED_REASONS = (Reason.UNCOVERED, Reason.MISMATCH)
"""No single batch causes these failures of a step, so all ranks raise them."""

_DTYPES = (None, torch.float32, torch.bfloat16, torch.float16)  # by their numbers in a Call

Tokens = tuple[torch.Tensor, torch.Tensor, torch.Tensor]
"""The hidden states, the experts of each, and their weights."""


class Model:
    """Keeps the buffer's placement equal to what the ranks hold.

    A loss raises in the buffer, so that a round follows before any repeat. After any failed step, all ranks
    test their experts and exchange the results: a rank whose experts raised cannot know what the others saw.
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
        self._holders: list[list[int]] = []  # of each expert, in the buffer's placement

    def status(self) -> int:
        facts = {
            Status.PRESENT: True,
            Status.UNFILLED: self.epoch == UNFILLED,
            Status.STALE: self.epoch != self._team.epoch,
            Status.TRAINS: self.state.trains,
            Status.HAS_OPTIMIZER: bool(self.state.kept),
        }
        return sum(flag for flag, holds in facts.items() if holds)

    def _place(self) -> tuple[Group, int]:
        return self.buffer._channel._place()

    @span("repair")
    def repair(self, in_loop: bool) -> None:
        """Raises Interrupted or RankLost if a rank is lost meanwhile. in_loop: next_step has been called."""
        self.repairer.run(in_loop)
        if not self.repairer.missing:
            placement = self.repairer.placement
            slots = max(map(len, placement.values()))
            held = (placement.get(rank, ()) for rank in range(self._team.size))
            self.buffer.set_placement([[*experts, *[-1] * slots][:slots] for experts in held])
            self._holders = holders_of(self.state.layers[0].experts, placement)
            # A loss fails one step of the buffer, and that must not be one of the model.
            nothing = self._no_tokens(Call(Kind.INFER, hidden=1, top_k=1, dtype=1))
            with contextlib.suppress(RankLost), torch.no_grad():
                self.buffer.run(*nothing, lambda rows, _: rows, layer=0)
        self.epoch = self._team.epoch

    def missing_without(self, ranks: Collection[int]) -> list[int]:
        """Returns the experts that would have no replica if some ranks of the last round left."""
        staying = set(self._team.ranks).difference(ranks)
        return uncovered(self.state.layers[0].experts, self.repairer.placement, staying)

    def check_replicas(self, note: str = "") -> None:
        """Raises SourceLost if none of the ranks of the last round has some expert."""
        team, missing = self._team, self.repairer.missing
        if not missing and self.epoch != team.epoch:
            missing = self.missing_without(())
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

    def _experts_for(self, call: Call) -> Compute:
        return functools.partial(
            self.state.layers[call.layer].compute, call.adapters, self._options.bit_identical
        )

    def differentiate(self, call: Call, tokens: Tokens) -> torch.Tensor:
        """Runs a layer's step with gradients. A bad batch fails it on all ranks, since they share the update."""
        experts = Retrying(self._experts_for(call))
        try:
            return self.buffer.run(*tokens, experts, layer=call.layer, by_source=True)[0]
        except Exception as error:
            if experts.failed or isinstance(error, StepFailed | RankLost):
                self._remove_broken_ranks(call, error, experts.failed)
                if not isinstance(error, RankLost):
                    self.check_step()
            raise

    def infer(self, call: Call, tokens: Tokens) -> torch.Tensor | None:
        """Runs a layer's step without gradients. It returns None if a rank was lost.

        If the step fails although no rank is lost, each rank's tokens get a step of their own. Only a rank whose
        own step fails then raises.
        """
        own = self._try(call, tokens, self._owners() if len(tokens[0]) else None)
        if not isinstance(own, Exception):
            return own
        try:
            own = tokens[0]  # the result for no tokens
            for source, (count,) in self._team.meet([len(tokens[0])]).items():
                if count and source == self._team.rank:
                    own = self._try(call, tokens)
                elif count and self._try(call, self._no_tokens(call)) is None:
                    own = None
                if own is None:
                    return None
            if isinstance(own, Exception):
                raise own
            return own
        finally:
            del own  # or the error and this frame would form a cycle, which holds the callers' tensors

    def serve(self, call: Call) -> None:
        """Computes this rank's experts for the tokens of other ranks."""
        with torch.autocast(self.state.device.type, _DTYPES[call.autocast], enabled=bool(call.autocast)):
            self.infer(call, self._no_tokens(call))

    def _owners(self) -> list[int] | None:
        """Chooses the replicas from the rows that the last round has counted. All ranks with tokens choose alike."""
        team = self._team
        if self.epoch != team.epoch:  # the placement may have lost ranks
            return None
        speeds = [100 * (rank in self.repairer.placement) for rank in range(team.size)]
        return _balance.choose(team.rows(len(self._holders)), self._holders, speeds)

    def _try(self, call: Call, tokens: Tokens, owners: list[int] | None = None) -> torch.Tensor | Exception | None:
        """Returns a step's result, or an error that a batch may have caused, or None after a loss.

        All survivors get the same of these three.
        """
        experts = Retrying(self._experts_for(call))
        try:
            with torch.no_grad():
                return self.buffer.run(*tokens, experts, layer=call.layer, by_source=True, owners=owners)[0]
        except Exception as error:
            if not experts.failed and not isinstance(error, StepFailed | RankLost):
                if len(self._team.ranks) > 1 and not isinstance(error, dist.DistBackendError):
                    self._team.leave()  # it has stopped inside the step, where the others wait for it
                raise
            if self._remove_broken_ranks(call, error, experts.failed):
                return None
            if isinstance(error, StepFailed) and error.reason in SHARED_REASONS:
                self.check_replicas()
                raise
            return error

    def _remove_broken_ranks(self, call: Call, error: Exception, is_own: bool) -> bool:
        """Follows a failed step on all ranks, and reports whether any rank was lost or has left.

        Ranks whose experts fail on rows of zeros leave, and raise that error. They all stay if an expert would
        lose its last holder, so an error that every rank has removes none.
        """
        team, epoch, saw_loss = self._team, self._team.epoch, isinstance(error, RankLost)
        traceback.clear_frames(error.__traceback__)  # a large batch must not take the memory for the test
        problem = None if saw_loss else self._test_experts(call)
        try:
            reports = team.meet([problem is not None, saw_loss])
            broken = [rank for rank, (fails, _) in reports.items() if fails]
            if broken and not self.missing_without(broken):
                if problem is not None:
                    team.leave()
                    raise error if is_own else problem
                team.meet([0])  # waits until they have left
        except dist.DistBackendError:
            if not is_own:
                raise
            team.leave()  # the library has already given up a rank whose GPU has failed
            raise error from None
        finally:
            del problem
        return team.epoch != epoch or any(lost for _, lost in reports.values())

    def _test_experts(self, call: Call) -> Exception | None:
        """Returns the error of this rank's experts for one row of zeros each, if there is one."""
        held = len(self.state.layers[call.layer].held)
        try:
            with torch.no_grad():
                rows = torch.zeros((held, call.hidden), dtype=_DTYPES[call.dtype], device=self.state.device)
                Retrying(self._experts_for(call))(rows, [[1]] * held)
        except Exception as error:
            if _errors.is_interrupt(error):
                raise
            return error
        return None

    def _no_tokens(self, call: Call) -> Tokens:
        x = torch.empty((0, call.hidden), dtype=_DTYPES[call.dtype], device=self.state.device)
        return (
            x,
            x.new_empty((0, call.top_k), dtype=torch.int64),
            x.new_empty((0, call.top_k), dtype=torch.float32),
        )
