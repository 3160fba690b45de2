"""Runs ordinary torch experts so that the bits of a row's result do not depend on how many other rows there are."""

from __future__ import annotations

from collections.abc import Callable

import torch

from . import _checks


def in_blocks(expert: Callable[[torch.Tensor], torch.Tensor], rows: torch.Tensor, block_rows: int = 32) -> torch.Tensor:
    """Returns expert(rows), computed in blocks of exactly block_rows rows, the last of them padded with zeros.

    A matrix product chooses its kernel, and so its order of summation, by the shape. The loss of a rank changes how many rows an
    expert gets, and would change their bits. With one shape it does not, provided that all ranks use the same block_rows, torch
    build, kind of processor and number of threads. block_rows should be a multiple of 16, so that no row falls into a kernel's remainder.
    """
    size, results = _checks.number("serry.ep: block_rows", block_rows, 1), []
    for part in rows.split(size) if len(rows) else ():
        block = rows.new_zeros((size, *rows.shape[1:]))  # a new tensor has a fixed alignment, which some kernels also depend on
        block[: len(part)] = part
        results.append(expert(block)[: len(part)])
    return results[0] if len(results) == 1 else torch.cat(results) if results else expert(rows)
