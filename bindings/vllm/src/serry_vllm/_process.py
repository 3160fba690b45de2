"""What each of the three processes of a rank does under serry-vllm serve: vLLM's API server, its engine and its worker."""

from __future__ import annotations

import functools
import multiprocessing
import pkgutil
import threading
import time
from multiprocessing import resource_tracker
from typing import Any
from unittest import mock

import zmq

from . import _hooks
from ._state import BEAT, Files, Settings


def install(settings: Settings) -> None:
    _record_shared_memory(settings.files)
    if _hooks.holds(_hooks.SPINNING):
        _stop_spinning()
    if multiprocessing.current_process().name.startswith("EngineCore"):
        threading.Thread(target=_beat_forever, args=(settings.files,), daemon=True).start()


class _LosslessSocket(zmq.Socket):  # type: ignore[misc]
    """Ignores the options with which vLLM can drop a wake-up. A reader that does not spin would then sleep for 5 s."""

    def setsockopt(self, option: int, value: Any) -> None:
        if option not in (zmq.SNDHWM, zmq.CONFLATE):
            super().setsockopt(option, value)


def _stop_spinning() -> None:
    """The engine and the worker would spin while they wait for each other, on cores that the ranks' kernels need."""
    condition = pkgutil.resolve_name(_hooks.SPINNING.name.removesuffix(".__init__"))
    initialize = condition.__init__

    def without_spinning(self: Any, is_reader: bool, context: Any, *args: Any, **kwargs: Any) -> None:
        lossless = mock.Mock(wraps=context, socket=functools.partial(context.socket, socket_class=_LosslessSocket))
        initialize(self, is_reader, lossless, *args, **{"busy_loop_s": 0, **kwargs})

    condition.__init__ = without_spinning


def _record_shared_memory(files: Files) -> None:
    """Tells the launcher of each semaphore and each piece of shared memory that this process makes."""
    register = resource_tracker.register

    def record(name: Any, rtype: str) -> None:
        files.record_shared_memory(("sem." if rtype == "semaphore" else "") + name.lstrip("/"))
        register(name, rtype)

    resource_tracker.register = record


def _beat_forever(files: Files) -> None:
    while True:
        files.beat("engine")
        time.sleep(BEAT)
