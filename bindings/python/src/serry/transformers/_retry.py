"""Computes a rank's experts again after an error, without the other ranks."""

from __future__ import annotations

import bisect
import contextlib
import itertools
import logging
import traceback
from collections.abc import Callable

import torch

from ..ep._errors import is_interrupt

Counts = list[list[int]]
"""The number of rows of each local expert from each rank. The rows of one element are called a part."""

Compute = Callable[[torch.Tensor, Counts], torch.Tensor]

_log = logging.getLogger("serry.transformers")


class Retrying:
    """The experts of one step. They outlast a transient error, and a lack of memory for all rows at once.

    Each attempt gets a copy of its rows, because one that fails may have changed them.
    """

    def __init__(self, compute: Compute) -> None:
        self._compute = compute
        self.failed = False
        """An error of the experts has been passed on."""

    def __call__(self, rows: torch.Tensor, counts: Counts) -> torch.Tensor:
        try:
            return self._compute(rows.clone(), counts)
        except Exception as error:
            if is_interrupt(error):
                raise
            traceback.clear_frames(error.__traceback__)  # frees the tensors of the failed attempt
            try:
                with _unless_checkpointed():
                    results, has_cut = _in_pieces(self._compute, rows, counts)
            except Exception as again:
                if is_interrupt(again):
                    raise
            else:
                note = ". One rank's rows for an expert were cut too, so their last bits may differ" if has_cut else ""
                _log.warning("serry.transformers: computed %d rows in parts after %s%s", len(rows), repr(error), note)
                return results
            self.failed = True
            raise


def _unless_checkpointed() -> contextlib.AbstractContextManager[None]:
    """Raises under gradient checkpointing, whose two passes must save the same tensors."""
    guard: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
    if torch.is_grad_enabled():
        guard = torch.autograd.graph.disable_saved_tensors_hooks("the experts cannot be computed again")
    return guard


def _in_pieces(compute: Compute, rows: torch.Tensor, counts: Counts) -> tuple[torch.Tensor, bool]:
    """Halves the pieces after each error, and raises the error of a single row.

    A piece consists of whole parts, which keeps their bits. It cuts only a part that has failed alone, and reports
    whether it has. So each part fails at most once beside the errors that halve the size.
    """
    bounds = sorted({*itertools.accumulate(itertools.chain.from_iterable(counts), initial=0)})
    results, start, size = [], 0, (len(rows) + 1) // 2
    failed_until = 0  # the end of the last part that has failed alone
    while start < len(rows):
        part_end = bounds[bisect.bisect_right(bounds, start)]
        if start < failed_until:
            stop = min(start + size, part_end)
        else:
            stop = max(bounds[bisect.bisect_right(bounds, start + size) - 1], part_end)
        try:
            results.append(compute(rows[start:stop].clone(), _counts_between(counts, start, stop)))
            start = stop
        except Exception as error:
            if stop - start == 1 or is_interrupt(error):
                raise
            size = (stop - start + 1) // 2
            if stop <= part_end:
                failed_until = part_end
    return torch.cat(results), failed_until > 0


def _counts_between(counts: Counts, start: int, stop: int) -> Counts:
    """Returns how many of the rows from start to stop belong to each part."""
    bounds = itertools.pairwise(itertools.accumulate(itertools.chain.from_iterable(counts), initial=0))
    flat = (max(0, min(end, stop) - max(begin, start)) for begin, end in bounds)
    return [list(itertools.islice(flat, len(by_rank))) for by_rank in counts]
