"""Decides which rank holds which experts, and from where it gets them. All ranks compute the same from the same facts."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence

Holdings = Mapping[int, Sequence[int]]
"""The experts of each active rank, ascending."""


def place(experts: int, size: int, replicas: int, hosts: Mapping[int, Hashable]) -> Holdings:
    """Returns the placement for the active ranks that hold experts, which are the keys of hosts. size counts all others too.

    Each expert has home ranks, which keep it for as long as they live, so a loss moves little. Replicas go to different hosts, as far as
    that gives no rank more than its share.
    """
    copies = min(replicas, len(hosts))
    share, several_hosts = -(-experts * copies // len(hosts)), len(set(hosts.values())) > 1
    held: dict[int, list[int]] = {rank: [] for rank in sorted(hosts)}
    holders: list[list[int]] = [[] for _ in range(experts)]

    def shares_host(expert: int, rank: int) -> bool:
        return several_hosts and any(hosts[other] == hosts[rank] for other in holders[expert])

    def add(expert: int, rank: int) -> None:
        holders[expert].append(rank)
        held[rank].append(expert)

    for copy in range(replicas):
        for expert in range(experts):
            home = (expert * size // experts + copy * size // replicas) % size
            if home in hosts and home not in holders[expert] and not shares_host(expert, home):
                add(expert, home)
    for expert in range(experts):
        while len(holders[expert]) < copies:
            others = (rank for rank in held if rank not in holders[expert])
            chosen = min((len(held[rank]) >= share, shares_host(expert, rank), len(held[rank]), rank) for rank in others)[-1]
            if len(held[chosen]) >= share:  # all ranks with room have this expert, so one of them takes another instead
                roomy = min(held, key=lambda rank: len(held[rank]))
                moved = next(other for other in reversed(held[chosen]) if roomy not in holders[other])
                held[chosen].remove(moved)
                holders[moved].remove(chosen)
                add(moved, roomy)
            add(expert, chosen)
    return {rank: sorted(found) for rank, found in held.items()}


def first_guess(experts: int, rank: int, size: int, replicas: int) -> Sequence[int]:
    """Returns the experts that a rank gets if all ranks are active, hold experts, and share a host."""
    return place(experts, size, replicas, dict.fromkeys(range(size), 0))[rank]


def copies(have: Holdings, want: Holdings) -> dict[tuple[int, int], list[int]]:
    """Returns the experts to send, by source and destination. Every wanted expert must have a holder."""
    sources = holders_of(1 + max(itertools.chain(*have.values()), default=0), have)
    sent, planned = dict.fromkeys(have, 0), dict[tuple[int, int], list[int]]()
    for destination, experts in want.items():
        for expert in experts:
            if destination not in sources[expert]:
                source = min(sources[expert], key=sent.__getitem__)
                sent[source] += 1
                planned.setdefault((source, destination), []).append(expert)
    return planned


def readers(hosts: Mapping[int, Hashable], failed: Collection[int], stuck: Collection[int]) -> list[int]:
    """Returns the ranks that read lost experts. Storage that fails or hangs for one rank probably does for its whole host."""
    suspects = {hosts[rank] for rank in (*failed, *stuck)}
    distrust = {rank: (rank in stuck, host in suspects) for rank, host in hosts.items() if rank not in failed}
    least = min(distrust.values(), default=None)
    return sorted(rank for rank in distrust if distrust[rank] == least)


def holders_of(experts: int, placement: Holdings) -> list[list[int]]:
    """Returns the ranks of each expert."""
    ranks: list[list[int]] = [[] for _ in range(experts)]
    for rank, held in placement.items():
        for expert in held:
            ranks[expert].append(rank)
    return ranks


def uncovered(experts: int, placement: Holdings, ranks: Iterable[int]) -> list[int]:
    """Returns the experts that none of some ranks holds."""
    return sorted(set(range(experts)).difference(*(placement.get(rank, ()) for rank in ranks)))
