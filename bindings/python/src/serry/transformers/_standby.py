"""Lets a rank compute its experts for the others while its program does something else."""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch

# After a call of the program, the thread leaves the next round to the program for a quarter of that call's time, within
# these limits. Otherwise it would take the first layer of the next token, and the rank would miss the others' pass.
_LEAST_GRACE, _MOST_GRACE = 0.02, 0.1


class Standby:
    """A thread that takes part in rounds, but never while the program is inside the model.

    serve does one round, and returns False to end the thread. sleep then waits if no rank had work.
    """

    def __init__(self, serve: Callable[[], bool], sleep: Callable[[], None]) -> None:
        self._serve, self._sleep = serve, sleep
        self._round = threading.RLock()  # the thread holds it during a round
        self._calls: dict[object, None] = {}  # those of the program that are under way
        self._free_at = 0.0
        self._threads = torch.get_num_threads()
        self._stop, self._thread = threading.Event(), threading.Thread()

    def start(self, device: torch.device) -> None:
        self._stop, self._threads = threading.Event(), torch.get_num_threads()
        self._free_at = time.monotonic() + _LEAST_GRACE
        self._thread = threading.Thread(target=self._run, args=(self._stop, device), name="serry.transformers", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """The round in progress still ends."""
        self._stop.set()

    def join(self) -> None:
        """Gives a stopped thread the time to leave the library. A process that exits meanwhile can crash."""
        if self._stop.is_set() and self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(5)

    @contextlib.contextmanager
    def excluded(self) -> Iterator[None]:
        """The thread does nothing during the block."""
        token, began = object(), time.monotonic()
        try:
            self._calls[token] = None
            with self._round:
                pass
            yield
        finally:
            del self._calls[token]
            now, self._threads = time.monotonic(), torch.get_num_threads()
            self._free_at = now + min(max((now - began) / 4, _LEAST_GRACE), _MOST_GRACE)

    def excluded_from(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Is :meth:`excluded` as a decorator. It adds nothing to a compiled graph."""

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling():
                return function(*args, **kwargs)
            with self.excluded():
                return function(*args, **kwargs)

        return wrapper

    def expect_call(self, seconds: float) -> None:
        """Keeps the thread out for a while, in a forward pass whose beginning and end are not seen."""
        self._free_at = time.monotonic() + seconds

    def _run(self, stop: threading.Event, device: torch.device) -> None:
        if device.type == "cuda":
            torch.cuda.set_device(device)
        while not stop.is_set():
            with self._round:
                pause = _LEAST_GRACE if self._calls else min(self._free_at - time.monotonic(), _LEAST_GRACE)
                if pause <= 0 and not stop.is_set():
                    if torch.get_num_threads() != self._threads:  # each thread has its own, and it can change the bits
                        torch.set_num_threads(self._threads)
                    if not self._serve():
                        return
            if pause > 0:
                stop.wait(pause)
            elif not self._calls and not stop.is_set():
                self._sleep()
