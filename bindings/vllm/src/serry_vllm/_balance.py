"""Chooses the replica that computes each expert in one step, so that the ranks finish together."""

from __future__ import annotations

from collections.abc import Callable, Sequence

#: Reading an expert's weights takes about as long as computing this many rows (measured for Granite with AVX-512).
READ_COST = 6


def choose(counts: Sequence[int], holders: Sequence[Sequence[int]], speeds: Sequence[int]) -> list[int]:
    """Returns the rank that gets all rows of each expert, so that only one rank reads its weights.

    counts has the rows of all ranks for each expert, and holders its ranks, at least one. Equal arguments give equal results.
    speeds has each rank's speed in percent.
    """
    loads, chosen = [0] * len(speeds), [held[0] for held in holders]
    paces, cost = [10_000 // max(speed, 1) for speed in speeds], 0

    def weighted(rank: int) -> int:
        """When the rank would finish with the present expert."""
        return (loads[rank] + cost) * paces[rank]

    finish: Callable[[int], int] = weighted
    if len(set(speeds) - {0}) == 1:  # the same order, but faster
        finish = loads.__getitem__
    # Those without a choice come first, and then the dearest.
    order = sorted((e for e, count in enumerate(counts) if count), key=lambda e: (len(holders[e]) > 1, -counts[e]))
    for expert in order:
        cost = READ_COST + counts[expert]
        chosen[expert] = rank = min(holders[expert], key=finish)
        loads[rank] += cost
    for expert in order:  # an early choice could not know of the later experts
        cost = READ_COST + counts[expert]
        loads[chosen[expert]] -= cost
        chosen[expert] = rank = min(chosen[expert], *holders[expert], key=finish)
        loads[rank] += cost
    return chosen
