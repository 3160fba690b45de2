"""How the commands that contribute memory stop. They share their drain with `serry store serve`."""

from __future__ import annotations

import signal

from .client import Client

GRACE_SECONDS = 25
SIGNALS = signal.SIGINT, signal.SIGTERM


def drain(client: Client) -> None:
    """Moves the objects in the client's memory to other owners. A further signal ends the process at once."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    client.control("drain_memory", seconds=GRACE_SECONDS)
