"""Runs a Repair's load on the library's thread."""

from __future__ import annotations

import atexit
import ctypes
import logging
import threading
import weakref
from collections.abc import Callable

import torch

Function = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_uint32, ctypes.c_uint32, ctypes.c_uint32)

_log = logging.getLogger("serry.ep")
_loaders: weakref.WeakSet[Loader] = weakref.WeakSet()


class _Call:
    """The Python side of a Function. It does not refer to its Loader, so that the two form no cycle."""

    def __init__(self, load: Callable[[int, int, int], object]) -> None:
        self._load, self._last_error = load, ""
        self.thread: int | None = None

    def __call__(self, _: int | None, layer: int, expert: int, slot: int) -> int:
        self.thread = threading.get_ident()
        try:
            with torch.inference_mode():  # allows writes to parameters, and to tensors that were made in this mode
                self._load(layer, expert, slot)
            return 0
        except BaseException as error:
            if type(error).__name__ != self._last_error:  # the library logs that it tries again
                _log.exception("serry.ep: load has failed for expert %d of layer %d", expert, layer)
            self._last_error = type(error).__name__
            return 1
        finally:
            self.thread = None


class Loader:
    """Must live as long as the library may call its function. close ends those calls, before the interpreter exits."""

    def __init__(self, load: Callable[[int, int, int], object], close: weakref.WeakMethod[Callable[[], None]]) -> None:
        if not callable(load):
            raise ValueError(f"load must be a function of (layer, expert, slot), but is a {type(load).__name__}")
        self._call, self.close = _Call(load), close
        self.function = Function(self._call)
        _loaders.add(self)

    def is_caller(self) -> bool:
        """Reports whether this thread is inside load, where the garbage collector can run too."""
        return self._call.thread == threading.get_ident()


@atexit.register
def _close_all() -> None:
    for loader in list(_loaders):
        if close := loader.close():
            close()
