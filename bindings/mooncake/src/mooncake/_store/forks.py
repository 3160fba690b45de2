"""Files and sockets that a forked child must not keep, because their lock or port would outlive the store that owns them."""

from __future__ import annotations

import os
import socket
import weakref
from typing import IO

_private: weakref.WeakSet[IO[bytes] | socket.socket] = weakref.WeakSet()


def close_in_children(resource: IO[bytes] | socket.socket) -> None:
    _private.add(resource)


def _close_all() -> None:
    for resource in list(_private):
        resource.close()


os.register_at_fork(after_in_child=_close_all)
