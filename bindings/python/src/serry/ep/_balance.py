"""Chooses the replica that computes each expert in one step, so that the ranks finish together."""

from __future__ import annotations

from collections.abc import Callable, Sequence

#: Reading an expert's weights takes about as long as computing this many rows (measured for Granite with AVX-512).
READ_COST = 6


def choose(counts: Sequence[int], holders: Sequence[Sequence[int]], speeds: Sequence[int]) -> list[int]:
    """Returns the owners for Buffer.run. One rank gets all rows of an expert, so that only it reads the weights.

    An expert gets -1 if it has no rows or no holder. So does one that is more work than a rank's fair share, because
    the placement divides its sources among its replicas. Equal arguments give equal results.

    Args:
        counts: the rows of all ranks for each expert.
        holders: the active ranks that hold each expert.
        speeds: of each rank in percent, or 0 for a lost one.
    """
    loads, chosen = [0] * len(speeds), [-1] * len(holders)
    paces, cost = [10_000 // max(speed, 1) for speed in speeds], 0

    def weighted(rank: int) -> int:
        """When the rank would finish with the present expert."""
        return (loads[rank] + cost) * paces[rank]

    finish: Callable[[int], int] = weighted
    if len(set(speeds) - {0}) == 1:  # the same order, but faster
        finish = loads.__getitem__
    used = [expert for expert, count in enumerate(counts) if count and holders[expert]]
    fair_share = (sum(counts) + READ_COST * len(used)) / (len(speeds) - speeds.count(0))
    order = []
    for expert in used:
        rows_each = counts[expert] // len(holders[expert])
        if rows_each >= READ_COST and READ_COST + counts[expert] > fair_share:
            for rank in holders[expert]:
                loads[rank] += READ_COST + rows_each
        else:
            order.append(expert)
    order.sort(key=lambda e: (len(holders[e]) > 1, -counts[e]))  # those without a choice, and then the dearest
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
