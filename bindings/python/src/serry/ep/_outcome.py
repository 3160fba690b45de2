"""The report of a combine."""

from __future__ import annotations

import array

import torch

from .._tracing import public
from ..errors import ranks_of
from . import _abi
from ._abi import pointer


class Outcome:
    """What a combine reports beside its sums. Few callers look, so its tensors are made on demand."""

    def __init__(self, tokens: int, top_k: int, device: torch.device) -> None:
        self._shape, self._device = (tokens, top_k), device
        self.result = _abi.Result()
        self.missing, self.lost = array.array("i", [0]) * (tokens * top_k + 1), array.array("f", [0]) * tokens

    def output(self, sums: torch.Tensor) -> _abi.Output:
        """Returns the serry_ep_output that fills this object and the sums."""
        missing, count = self.missing.buffer_info()
        return _abi.Output(y=pointer(sums), lost_mass=self.lost.buffer_info()[0], missing_experts=missing, marked=missing + 4 * count - 4)

    @property
    def differentiated(self) -> bool:
        """Whether any rank has put this combine into its graph. The library writes that behind the missing experts."""
        return bool(self.missing[-1])

    @property
    def missing_experts(self) -> torch.Tensor:
        return _abi.copy(torch.empty(self._shape, dtype=torch.int32, device="cpu"), self.missing.buffer_info()[0]).to(self._device)

    @property
    def lost_weight(self) -> torch.Tensor:
        return _abi.copy(torch.empty(self._shape[0], dtype=torch.float32, device="cpu"), self.lost.buffer_info()[0]).to(self._device)


@public("serry.ep.Handle")
class Reports:
    """The part of a handle that describes its combine. In a CUDA graph that is the last replay."""

    __slots__ = ()
    _outcome: Outcome | None = None
    _NO_OUTCOME = "serry.ep: the step has no result yet: call combine, and its hook if it has one"

    @property
    def missing_experts(self) -> torch.Tensor:
        """int32 [tokens, top_k], after combine: the id of each expert that did not contribute to a token, and -1 elsewhere."""
        return self._combined().missing_experts

    @property
    def lost_weight(self) -> torch.Tensor:
        """float32 [tokens], after combine: the sum of the weights of a token's missing experts."""
        return self._combined().lost_weight

    @property
    def active_ranks(self) -> tuple[int, ...]:
        """After combine: the ranks whose experts contributed. Equal on all survivors."""
        return ranks_of(_abi.mask(self._combined().result.active))

    def _combined(self) -> Outcome:
        if self._outcome is None:
            raise RuntimeError(self._NO_OUTCOME)
        return self._outcome
