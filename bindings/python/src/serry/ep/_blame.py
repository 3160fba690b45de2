"""Runs the steps of a serving loop so that a bad batch fails alone. ep/moe has the same rules in Go.

If a step fails without a loss, all ranks test their experts on zeros. Those that fail are broken, and leave. If none
does, each batch gets a step of its own, and fails if that step does.

A batch that crashes or hangs the experts would take one replica after the other. So each batch counts the losses since
its last completed step. At the second, it fails if no other batch was left after either. Otherwise it is a suspect, and
all batches of its next step run alone. Being the last one left is not enough, because a bad batch may have killed its
own sender. Ranks that die in one step are one loss.
"""

from __future__ import annotations

import abc
import traceback
from collections.abc import Collection

import torch
import torch.distributed as dist

from ..errors import RankLost
from ._errors import Reason, StepFailed, is_interrupt
from ._team import Team

SHARED_REASONS = (Reason.UNCOVERED, Reason.MISMATCH)
"""No single batch causes these failures of a step, so all ranks raise them."""

_SUSPECT_AFTER = 2


class Batch:
    """A rank's tokens for one layer, until they have a result or an error."""

    def __init__(self, tokens: int) -> None:
        self.tokens, self.losses = tokens, 0
        self.only_one_left = False  # no other batch was left after its last loss
        self.outcome: torch.Tensor | Exception | None = None

    @property
    def is_suspect(self) -> bool:
        return self.losses >= _SUSPECT_AFTER

    def take(self) -> torch.Tensor:
        """Returns the result, or raises the error."""
        try:
            if isinstance(self.outcome, Exception):
                raise self.outcome
            assert self.outcome is not None
            return self.outcome
        finally:
            self.outcome = None  # or the error and its frames would form a cycle, which holds the callers' tensors


class LayerStep(abc.ABC):
    """One layer on all ranks. Its buffer must raise each loss, and a meet of the team must come just before it."""

    has_failed = False
    """Set by step if the error that it raises is that of this rank's experts."""

    def __init__(self, team: Team) -> None:
        self.team = team

    @abc.abstractmethod
    def step(self, sends: bool, together: bool) -> torch.Tensor:
        """Runs the buffer's step, with this rank's tokens or without. together: all ranks send what they have."""

    @abc.abstractmethod
    def test(self) -> None:
        """Runs each of this rank's experts on a row of zeros."""

    @abc.abstractmethod
    def can_spare(self, ranks: Collection[int]) -> bool:
        """Reports whether every expert has a holder beside some ranks."""

    def run(self, batch: Batch | None, alone: bool) -> bool:
        """Gives the batch its outcome, unless a rank is lost first. It returns False after a loss, on all survivors.

        alone says that some rank's batch is a suspect. An exception is either one of SHARED_REASONS, or this
        rank must leave.
        """
        if not alone and (completed := self._try(batch, together=True)) is not None:
            return completed
        tokens = batch.tokens if batch else 0
        for source, (count,) in self.team.meet([tokens]).items():
            sends = source == self.team.rank or not tokens
            if count and self._try(batch if sends else None, together=False) is False:
                return False
        return True

    def _try(self, batch: Batch | None, together: bool) -> bool | None:
        """Returns True after a result, False after a loss, and None after an error that a batch may have caused."""
        self.has_failed = False
        try:
            result = self.step(batch is not None, together)
        except Exception as error:
            if not self.has_failed and not isinstance(error, StepFailed | RankLost):
                raise
            if self.remove_broken_ranks(error, batch):
                return False
            if isinstance(error, StepFailed) and error.reason in SHARED_REASONS:
                raise
            if batch and batch.tokens and not together:
                batch.outcome = error
            return None
        if batch:
            batch.outcome = result
        return True

    def remove_broken_ranks(self, error: Exception, batch: Batch | None = None) -> bool:
        """Follows a failed step on all ranks, and reports whether any rank was lost or has left.

        A rank whose experts have raised cannot know what the others saw, so all exchange that. Broken ranks leave, and
        raise their error. They all stay if an expert would lose its last holder, so an error that every rank has removes none.
        """
        team, epoch, is_own = self.team, self.team.epoch, self.has_failed
        saw_loss, sent = isinstance(error, RankLost), bool(batch and batch.tokens)
        traceback.clear_frames(error.__traceback__)  # a large batch must not take the memory for the test
        problem = None if saw_loss else self._problem()
        try:
            reports = team.meet([problem is not None, saw_loss, sent])  # also waits for all ranks that are dying
            if batch and sent and team.epoch != epoch:
                _count_loss(batch, only_one_left=sum(report[2] for report in reports.values()) == 1)
            broken = [rank for rank, report in reports.items() if report[0]]
            if broken and self.can_spare(broken):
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
        return team.epoch != epoch or any(report[1] for report in reports.values())

    def _problem(self) -> Exception | None:
        try:
            self.test()
        except Exception as error:
            if is_interrupt(error):
                raise
            return error
        return None


def _count_loss(batch: Batch, only_one_left: bool) -> None:
    was_alone = batch.only_one_left or batch.is_suspect
    batch.losses += 1
    batch.only_one_left = only_one_left
    if was_alone and only_one_left:
        batch.outcome = RuntimeError(
            f"serry: ranks were lost in {batch.losses} steps in a row with this batch: "
            "its rows seem to crash or hang the experts"
        )
