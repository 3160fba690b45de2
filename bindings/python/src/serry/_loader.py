"""Options.load_experts as a function that the library can call."""

from __future__ import annotations

import contextlib
import ctypes
import threading
from collections.abc import Callable, Iterator
from ctypes import POINTER, c_char_p, c_int, c_int32, c_uint32, c_void_p
from typing import Any

_Load = ctypes.CFUNCTYPE(c_int, c_void_p, c_char_p, POINTER(c_int32), c_uint32)

_callbacks: list[object] = []  # never freed, because a buffer may outlive its process group
_errors: dict[int, BaseException] = {}  # by thread: the library calls back on that of its caller


def address_of(load: Callable[[str, list[int]], object] | None) -> int:
    """Returns serry_config.load_experts. Calls that may run it belong inside :func:`reraising`."""
    if load is None:
        return 0

    def guarded(_: int | None, name: bytes, experts: Any, count: int) -> int:
        try:
            load(name.decode(), experts[:count])
        except BaseException as error:
            _errors[threading.get_ident()] = error
            return 1
        return 0

    callback = _Load(guarded)
    _callbacks.append(callback)
    return ctypes.cast(callback, c_void_p).value or 0


@contextlib.contextmanager
def reraising() -> Iterator[None]:
    """Raises the exception of the program's function in place of the library's error."""
    try:
        yield
    finally:
        error = _errors.pop(threading.get_ident(), None)
        if error is not None:
            raise error
