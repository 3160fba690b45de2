"""One layer of experts over serry.ep, with the bits that vLLM's CPU kernel gives when it has all experts.

That kernel keeps each expert's result in float32, adds a token's weighted results in the order of its choices, and rounds once. Here
it gets one row for each token and local expert. The results travel back in float32, where serry.ep's sum is the same as the kernel's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import torch

from . import _scratchpad

if TYPE_CHECKING:
    import serry.ep

Kernel = Callable[[torch.Tensor, torch.Tensor, torch.Tensor], torch.Tensor]
"""vLLM's kernel over this rank's experts: from tokens, float32 weights and int32 local expert ids to the weighted sums."""


class Layer:
    """This rank's share of a layer. Call it on all ranks together."""

    def __init__(self, buffer: serry.ep.Buffer, kernel: Kernel, w2: torch.Tensor) -> None:
        self._buffer, self._kernel, self._w2 = buffer, kernel, w2
        truncates = self._probe()
        self._truncates = bool(truncates)
        self.exact = truncates is not None
        """False if the kernel is not as described above. Each expert's result is then rounded to the model's type before the sum."""

    def __call__(self, x: torch.Tensor, weights: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
        return _rounded(self._buffer.run(x.float(), ids, weights, self._local_experts)[0], x.dtype, self._truncates)

    def _local_experts(self, rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
        if not len(rows):
            return rows
        rounded = self._unweighted(rows, counts)
        results = _scratchpad.last_results(len(rows), self._w2) if self.exact else None
        return rows.copy_(rounded if results is None else results)

    def _unweighted(self, rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
        ids = torch.repeat_interleave(torch.tensor(counts, dtype=torch.int32), output_size=len(rows))[:, None]
        return self._kernel(rows.to(self._w2.dtype), torch.ones((len(rows), 1), dtype=torch.float32), ids)

    def _probe(self) -> bool | None:
        """Returns whether the kernel rounds by truncation, as it does with AVX2, or None if its sums cannot be reproduced."""
        # The first two sums cancel, and leave a remainder if the kernel fuses its multiply-adds, which serry.ep does not.
        weights = torch.tensor([[0.3, -0.3, 0], [0.7, 0, -0.7], [0.5, 0.3, 0.2]], dtype=torch.float32)
        x = torch.randn((3, self._w2.shape[1]), generator=torch.Generator().manual_seed(0), dtype=torch.float32).to(self._w2.dtype)
        want = self._kernel(x, weights, torch.zeros((3, 3), dtype=torch.int32)).clone()
        self._unweighted(x, [3])
        if (results := _scratchpad.last_results(3, self._w2)) is None:
            return None
        sums = results * weights[:, :1] + results * weights[:, 1:2] + results * weights[:, 2:]
        return next((truncate for truncate in (False, True) if torch.equal(_rounded(sums, x.dtype, truncate), want)), None)


def _rounded(sums: torch.Tensor, dtype: torch.dtype, truncate: bool) -> torch.Tensor:
    if truncate:  # to bfloat16
        sums = (sums.view(torch.int32) & -0x10000).view(torch.float32)
    return sums.to(dtype)
