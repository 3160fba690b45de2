"""One layer of experts over serry.ep, with the bits that vLLM's CPU kernel gives when it has all experts.

That kernel keeps each expert's result in float32, adds a token's weighted results in the order of its choices, and rounds once. Here
a token goes to each of its ranks once, and the result of each choice comes back in float32. The token's rank then adds them as its
kernel would: in the combine, unless the kernel fuses its multiply-adds, which the combine never does.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch

if TYPE_CHECKING:
    import serry.ep

Kernel = Callable[[torch.Tensor, torch.Tensor, torch.Tensor], torch.Tensor]
"""vLLM's kernel over this rank's experts: from tokens, float32 weights and int32 slots to the weighted sums."""


class _Arithmetic(NamedTuple):
    """How a build of the kernel adds."""

    fused: bool = False
    """It uses fused multiply-adds, as with AVX-512."""
    truncates: bool = False
    """It rounds to bfloat16 by truncation, as with AVX2."""

    def sum(self, results: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        """From results [tokens, choices, hidden] and weights [tokens, choices] to float32 [tokens, hidden]."""
        (result, weight), *others = zip(results.unbind(1), weights.unsqueeze(2).unbind(1), strict=True)
        sums = result * weight
        for result, weight in others:
            if self.fused:
                sums.addcmul_(result, weight)
            else:
                sums.add_(result * weight)
        return sums

    def round(self, sums: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """It may change sums."""
        if self.truncates:
            sums.view(torch.int32).bitwise_and_(-0x10000)
        return sums.to(dtype)


class Layer:
    """This rank's share of a layer.

    Args:
        unrounded: returns the float32 results of the kernel's last call with so many rows, grouped by slot, or None.
        row_multiple: the kernel gets each expert's rows padded to a multiple of this.
    """

    def __init__(
        self,
        kernel: Kernel,
        hidden: int,
        top_k: int,
        dtype: torch.dtype,
        unrounded: Callable[[int], torch.Tensor | None] = lambda rows: None,
        row_multiple: int = 1,
    ) -> None:
        self._kernel, self._hidden, self._dtype, self._unrounded, self._row_multiple = kernel, hidden, dtype, unrounded, row_multiple
        choices = torch.empty((0, top_k), dtype=torch.int32)
        self.no_tokens = torch.empty((0, hidden), dtype=dtype), choices.float(), choices
        """The tensors of :meth:`step` for a rank that only computes for the others."""
        self.has_failed = False
        """The kernel has raised the error of the last step."""
        arithmetic = self._probe()
        self._arithmetic = arithmetic or _Arithmetic()
        self.exact = arithmetic is not None
        """False if the kernel is not as described above. Each expert's result is then rounded to the model's type before the sum."""

    def step(
        self,
        buffer: serry.ep.Buffer,
        x: torch.Tensor,
        weights: torch.Tensor,
        ids: torch.Tensor,
        number: int | None = None,
        slots: Sequence[int] | None = None,
        owners: Sequence[int] | None = None,
    ) -> torch.Tensor:
        """Runs the layer, on all ranks together.

        slots has the kernel's slot of each of buffer.local_experts(), unless they are in that order. owners is for Buffer.run.
        """
        experts, arithmetic = functools.partial(self._local_experts, slots), self._arithmetic
        self.has_failed = False
        rows, adds_itself = x.to(self._dtype), arithmetic.fused and len(x) > 0
        out, _ = buffer.run(rows, ids, None if adds_itself else weights, experts, layer=number, owners=owners)
        return arithmetic.round(arithmetic.sum(out, weights) if adds_itself else out, x.dtype)

    def test(self, slots: Sequence[int]) -> None:
        """Runs the expert in each of some slots on a row of zeros."""
        self._padded(slots, torch.zeros((len(slots), self._hidden), dtype=self._dtype), [1] * len(slots))

    def _local_experts(self, slots: Sequence[int] | None, rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
        try:
            return self._padded(slots, rows, counts)
        except Exception:
            self.has_failed = True
            raise

    def _padded(self, slots: Sequence[int] | None, rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
        if not len(rows):
            return rows.float()
        held = np.array(range(len(counts)) if slots is None else slots, np.int32)  # torch takes several times as long
        if self._row_multiple == 1:
            return self._compute(rows, held.repeat(counts))
        padding = -np.array(counts) % self._row_multiple
        places = torch.from_numpy(np.arange(len(rows)) + (padding.cumsum() - padding).repeat(counts))
        padded = rows.new_zeros((len(rows) + int(padding.sum()), self._hidden)).index_copy_(0, places, rows)
        return self._compute(padded, held.repeat(padding + counts))[places]

    def _compute(self, rows: torch.Tensor, slots: np.ndarray) -> torch.Tensor:
        """Returns the float32 results for rows, given the slot of each."""
        rounded = self._kernel(rows, _ones(len(rows)), torch.from_numpy(slots[:, None]))
        if not self.exact or (results := self._unrounded(len(rows))) is None:
            return rounded.float()
        if (slots[1:] < slots[:-1]).any():  # a repair fills any free slot, and the results are in the order of slots
            return results[torch.from_numpy(slots.argsort(kind="stable").argsort())]
        return results

    def _probe(self) -> _Arithmetic | None:
        """Returns how the kernel adds, or None if its sums cannot be reproduced."""
        # The first two sums cancel, and leave a remainder only if the kernel fuses its multiply-adds. Large weights keep that
        # within the range of float16.
        weights = torch.tensor([[3e5, -3e5, 0], [7e5, 0, -7e5], [0.5, 0.3, 0.2]], dtype=torch.float32)
        x = torch.randn((3, self._hidden), generator=torch.Generator().manual_seed(0), dtype=torch.float32).to(self._dtype)
        want = self._kernel(x, weights, torch.zeros((3, 3), dtype=torch.int32))
        self._kernel(x, _ones(3), torch.zeros((3, 1), dtype=torch.int32))
        if (results := self._unrounded(3)) is None:
            return None
        candidates = (_Arithmetic(fused, truncates) for fused in (False, True) for truncates in (False, True))
        choices = results[:, None].expand(-1, 3, -1)
        return next((a for a in candidates if torch.equal(a.round(a.sum(choices, weights), x.dtype), want)), None)


@functools.lru_cache(maxsize=256)
def _ones(rows: int) -> torch.Tensor:
    return torch.ones((rows, 1), dtype=torch.float32)
