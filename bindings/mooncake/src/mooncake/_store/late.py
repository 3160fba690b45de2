"""Lets a store that is only an engine's cache start without its master, and join the pool later."""

from __future__ import annotations

import contextlib
import contextvars
import threading
import time
from collections.abc import Callable, Iterator

from _serry_plugin import variables

from . import codes

_ALLOWED = contextvars.ContextVar("serry_late_join", default=False)
_PAUSE = 1.0  # seconds between two attempts, each of which waits for the master
_DEFAULT_TIMEOUT = 30.0


@contextlib.contextmanager
def allowed() -> Iterator[None]:
    """Inside it, a setup that has waited for the master in vain returns 0, and goes on in the background."""
    token = _ALLOWED.set(True)
    try:
        yield
    finally:
        _ALLOWED.reset(token)


def applies(code: int, waited: float) -> bool:
    """Reports whether a failed setup is to go on. A wrong secret has the same code, but fails at once."""
    milliseconds = variables.text("MC_RPC_TIMEOUT_MS")
    is_valid = milliseconds.isdecimal() and int(milliseconds) > 0
    timeout = int(milliseconds) / 1000 if is_valid else _DEFAULT_TIMEOUT
    return _ALLOWED.get() and code == codes.RPC_FAIL and waited >= timeout


class LateJoin:
    """Repeats a setup until it succeeds, and keeps the buffers that are registered meanwhile."""

    def __init__(self) -> None:
        self.abandoned = threading.Event()
        """Ends the attempts, also a running one."""
        self._lock = threading.Lock()
        self._buffers: dict[int, int] | None = None  # sizes by address; None unless it is joining

    @property
    def joining(self) -> bool:
        return self._buffers is not None

    def start(self, attempt: Callable[[], int], register: Callable[[int, int], int]) -> None:
        codes.log.warning("mooncake.store: starting without the store, and joining it when its master answers")
        self._buffers = {}
        threading.Thread(target=self._run, args=(attempt, register), name="mooncake.store join", daemon=True).start()

    def _run(self, attempt: Callable[[], int], register: Callable[[int, int], int]) -> None:
        while attempt() != 0:
            time.sleep(_PAUSE)
            if self.abandoned.is_set():
                return
        with self._lock:
            for address, size in (self._buffers or {}).items():
                register(address, size)  # a failure is logged, and calls work with unregistered buffers too
            self._buffers = None
        codes.log.warning("mooncake.store: the master has answered, so the store is in use now")

    def defer(self, address: int, size: int) -> bool:
        """Notes a buffer to register, or with size 0 forgets one. Returns False unless it is joining."""
        with self._lock:
            if self._buffers is None:
                return False
            self._buffers.pop(address, None)
            if size:
                self._buffers[address] = size
            return True
