"""Comments that a stream gets on a timer, so that the proxy can tell a queue from a hang, and both from a lost host."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from .session import Session

HEADER = b"x-request-id-serry-heartbeat"
"""Asks for a heartbeat every so many seconds. Routers that forward only some headers keep this prefix."""
_SHORTEST, _LONGEST = 0.05, 60.0

Stalled = Callable[[], float | None]
"""Returns the seconds for which the engine has been stuck, or the request has waited for KV blocks, if it knows."""


def interval(value: bytes | None) -> float | None:
    """Returns the seconds between two heartbeats, or None if the header does not ask for any."""
    try:
        seconds = float(value or b"")
    except ValueError:
        return None
    return min(max(seconds, _SHORTEST), _LONGEST) if seconds > 0 else None


def _comment(stalled: float | None) -> bytes:
    return b": serry-heartbeat %s\n\n" % (b"?" if stalled is None else b"%.1f" % stalled)


@contextlib.contextmanager
def beating(session: Session, seconds: float | None, stalled: Stalled, opens: bool) -> Iterator[None]:
    """Gives a session's stream heartbeats. With opens, it begins a stream that waits in the engine's queue."""

    async def beat(seconds: float) -> None:
        with contextlib.suppress(OSError):  # the proxy has left
            while True:
                await asyncio.sleep(seconds)
                if opens and session.generations:
                    await session.open()
                await session.interject(_comment(stalled()))

    if seconds is None:
        yield
        return
    session.unsent += _comment(stalled())  # the first one promises the others, so it must not wait for the timer
    task = asyncio.create_task(beat(seconds))
    try:
        yield
    finally:
        task.cancel()
