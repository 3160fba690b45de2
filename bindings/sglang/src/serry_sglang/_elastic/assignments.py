"""Remembers which rank has which request. SGLang's controller knows only where it sends one, and its tokenizer manager when one ends."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Unfinished:
    """The ids of all requests that the tokenizer manager still waits for. It goes to the controller in order with the requests."""

    rids: list[str]


class Assignments:
    """The rank of each request that may be unfinished."""

    def __init__(self) -> None:
        self._ranks: dict[str, int] = {}

    def add(self, rid: str, rank: int) -> None:
        self._ranks[rid] = rank

    def keep(self, rids: Iterable[str]) -> None:
        """Forgets all other requests."""
        self._ranks = {rid: self._ranks[rid] for rid in rids if rid in self._ranks}

    def take_lost(self, active: Sequence[bool]) -> dict[str, int]:
        """Removes and returns the requests of the ranks that are not active."""
        lost = {} if all(active) else {rid: rank for rid, rank in self._ranks.items() if not active[rank]}
        for rid in lost:
            del self._ranks[rid]
        return lost
