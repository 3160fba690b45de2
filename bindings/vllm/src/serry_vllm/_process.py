"""What each of the three processes of a rank does under serry-vllm serve: vLLM's API server, its engine and its worker."""

from __future__ import annotations

import functools
import multiprocessing
import pkgutil
import threading
import time
from multiprocessing import resource_tracker
from typing import Any

from . import _hooks
from ._state import BEAT, Files, Settings


def install(settings: Settings) -> None:
    _record_shared_memory(settings.files)
    if _hooks.holds(_hooks.SPINNING):
        # The engine and the worker would spin while they wait for each other, on cores that all belong to the ranks' kernels.
        condition = pkgutil.resolve_name(_hooks.SPINNING.name.removesuffix(".__init__"))
        condition.__init__ = functools.partialmethod(condition.__init__, busy_loop_s=0)
    if multiprocessing.current_process().name.startswith("EngineCore"):
        threading.Thread(target=_beat_forever, args=(settings.files,), daemon=True).start()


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
