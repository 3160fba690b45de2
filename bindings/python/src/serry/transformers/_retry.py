"""Computes a rank's experts again after an error, without the other ranks."""

from __future__ import annotations

import contextlib
import itertools
import logging
import traceback
from collections.abc import Callable

import torch

from ..ep._errors import is_interrupt

Compute = Callable[[torch.Tensor, list[int]], torch.Tensor]

_log = logging.getLogger("serry.transformers")


class Retrying:
    """The experts of one step. They outlast a transient error, and a lack of memory for all rows at once."""

    def __init__(self, compute: Compute) -> None:
        self._compute = compute
        self.failed = False
        """An error of the experts has been passed on."""

    def __call__(self, rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
        try:
            return self._compute(rows, counts)
        except Exception as error:
            if is_interrupt(error):
                raise
            traceback.clear_frames(error.__traceback__)  # frees the tensors of the failed attempt
            try:
                with _unless_checkpointed():
                    results = _in_parts(self._compute, rows, counts)
            except Exception as again:
                if is_interrupt(again):
                    raise
            else:
                _log.warning("serry.transformers: computed %d rows in parts after %s", len(rows), repr(error))
                return results
            self.failed = True
            raise


def _unless_checkpointed() -> contextlib.AbstractContextManager[None]:
    """Raises under gradient checkpointing, whose two passes must save the same tensors."""
    guard: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
    if torch.is_grad_enabled():
        guard = torch.autograd.graph.disable_saved_tensors_hooks("the experts cannot be computed again")
    return guard


def _in_parts(compute: Compute, rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
    """Halves the parts after each error. It raises the error of a single row."""
    results, start, size = [], 0, (len(rows) + 1) // 2
    while start < len(rows):
        try:
            results.append(compute(rows[start : start + size], _counts_between(counts, start, start + size)))
            start += size
        except Exception as error:
            if size == 1 or is_interrupt(error):
                raise
            size = (size + 1) // 2
    return torch.cat(results)


def _counts_between(counts: list[int], start: int, stop: int) -> list[int]:
    """Returns how many of the rows from start to stop belong to each expert."""
    bounds = itertools.pairwise(itertools.accumulate(counts, initial=0))
    return [max(0, min(end, stop) - max(begin, start)) for begin, end in bounds]
