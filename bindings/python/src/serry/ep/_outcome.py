"""The report of a combine."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from .._tracing import public
from ..errors import ranks_of

if TYPE_CHECKING:
    from .._torch import Step


@public("serry.ep.Handle")
class Reports:
    """The part of a handle that describes its combine. In a CUDA graph that is the last replay."""

    __slots__ = ()
    _outcome: Step | None = None  # that of the last combine
    _NO_OUTCOME = "serry.ep: the step has no result yet: call combine, and its hook if it has one"

    @property
    def missing_experts(self) -> torch.Tensor:
        """int32 [tokens, top_k], after combine: the id of each expert that did not contribute to a token, and -1 elsewhere."""
        step = self._combined()
        return step.missing_experts.to(step.device)

    @property
    def lost_weight(self) -> torch.Tensor:
        """float32 [tokens], after combine: the sum of the weights of a token's missing experts."""
        step = self._combined()
        return step.lost_weight.to(step.device)

    @property
    def active_ranks(self) -> tuple[int, ...]:
        """After combine: the ranks whose experts contributed. Equal on all survivors."""
        return ranks_of(self._combined().combined_from)

    def _combined(self) -> Step:
        if self._outcome is None or not self._outcome.has_result:
            raise RuntimeError(self._NO_OUTCOME)
        return self._outcome
