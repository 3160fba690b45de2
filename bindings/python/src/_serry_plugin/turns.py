"""Lets the replays of an HTTP process run one at a time. If they shared the CPU evenly, all would end last.

A replay runs for a short slice, and then the event loop serves the running streams. The next slice goes to the waiting
replay with the lowest rank. A replay whose reader is slow does not come back in time, and so yields to the others.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time

SLICE = 0.003  # seconds


class Turns:
    def __init__(self) -> None:
        self._replayed = 0  # chunks, by all replays
        self._waiting: list[tuple[tuple[int, int], int, asyncio.Future[None]]] = []
        self._numbers = itertools.count()
        self._holder: tuple[int, int] | None = None
        self._until = 0.0
        self._next: asyncio.Handle | None = None

    def rank(self, chunks: int) -> tuple[int, int]:
        """Ranks a new replay. Shorter ones overtake it only until as many chunks as it has have been replayed."""
        return self._replayed + chunks, next(self._numbers)

    def spend(self, rank: tuple[int, int]) -> bool:
        """Counts a chunk, and says whether its replay's slice still lasts."""
        self._replayed += 1
        return rank == self._holder and time.monotonic() < self._until

    async def wait(self, rank: tuple[int, int]) -> None:
        """Returns at the start of a slice. Each slice ends by a timer, so the wait is as long as the replays ahead."""
        loop = asyncio.get_running_loop()
        granted = loop.create_future()
        heapq.heappush(self._waiting, (rank, next(self._numbers), granted))
        if self._holder == rank or self._next is None:
            self._holder = None
            self._replace_next(loop.call_soon(self._grant))
        await granted
        self._until = time.monotonic() + SLICE
        self._replace_next(loop.call_later(2 * SLICE, self._grant))

    def _replace_next(self, handle: asyncio.Handle) -> None:
        if self._next:
            self._next.cancel()
        self._next = handle

    def _grant(self) -> None:
        self._holder, self._next, self._until = None, None, 0.0
        while self._waiting and self._holder is None:
            rank, _, granted = heapq.heappop(self._waiting)
            if not granted.done():
                granted.set_result(None)
                self._holder = rank
                self._replace_next(granted.get_loop().call_later(2 * SLICE, self._grant))  # it may be cancelled first


TURNS = Turns()
