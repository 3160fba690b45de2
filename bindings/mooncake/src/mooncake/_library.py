"""Finds the files of the serry package, and declares the functions of mooncake.h.

The package is never imported here, because that imports torch. The library is loaded by the first engine or store that is
started, so a process that has only imported their modules may still fork.
"""

from __future__ import annotations

import ctypes
import functools
import importlib.util
from ctypes import c_char_p, c_int, c_int64, c_size_t, c_uint64, c_void_p
from pathlib import Path

_FUNCTIONS: dict[str, tuple[type | None, list[type]]] = {
    "serry_mooncake_open": (c_int, [c_char_p, c_char_p, c_char_p, c_char_p, c_void_p, c_void_p]),
    "serry_mooncake_close": (None, [c_uint64]),
    "serry_mooncake_register": (c_int, [c_uint64, c_void_p, c_void_p, c_size_t]),
    "serry_mooncake_register_private": (c_int, [c_uint64, c_uint64, c_uint64]),
    "serry_mooncake_unregister": (c_int, [c_uint64, c_void_p, c_size_t]),
    "serry_mooncake_transfer": (c_int, [c_uint64, c_char_p, c_int, c_void_p, c_size_t, c_char_p, c_void_p, c_size_t]),
    "serry_mooncake_status": (c_int, [c_uint64, c_uint64, c_int]),
    "serry_mooncake_first_buffer": (c_uint64, [c_uint64, c_char_p]),
    "serry_mooncake_alloc": (c_size_t, [c_uint64, c_size_t]),
    "serry_mooncake_free": (c_int, [c_uint64, c_size_t]),
    "serry_mooncake_copy": (c_int, [c_uint64, c_size_t, c_size_t, c_size_t]),
    "serry_mooncake_bear_pauses": (c_int, [c_uint64]),
    "serry_mooncake_probe": (c_int, [c_uint64, c_char_p]),
    "serry_mooncake_notifications": (c_void_p, [c_uint64]),
    "serry_mooncake_store_open": (c_int64, [c_char_p, c_uint64]),
    "serry_mooncake_store_close": (c_int, [c_uint64]),
    "serry_mooncake_store_one": (c_int64, [c_uint64, c_int, c_char_p, c_size_t, c_void_p, c_uint64, c_char_p, c_void_p]),
    "serry_mooncake_store_keys": (c_int, [c_uint64, c_int, c_void_p, c_size_t, c_size_t, c_char_p, c_void_p]),
    "serry_mooncake_store_batch": (c_int, [c_uint64, c_int, c_char_p, c_char_p]),
    "serry_mooncake_store_control": (c_void_p, [c_uint64, c_char_p]),
    "serry_free": (None, [c_void_p]),
}


def serry_file(name: str) -> Path:
    """Returns a file of the installed serry package. It raises ImportError, the only error that vLLM and SGLang expect."""
    spec = importlib.util.find_spec("serry")
    for folder in (spec and spec.submodule_search_locations) or []:
        if Path(folder, name).is_file():
            return Path(folder, name)
    raise ModuleNotFoundError(f"serry-mooncake needs the file {name} of the serry package: install or reinstall serry", name="mooncake")


@functools.cache
def load() -> ctypes.CDLL:
    """Returns libserry.so.0. Each call of one of its functions releases the GIL."""
    path = serry_file("libserry.so.0")
    try:
        library = ctypes.CDLL(str(path))
        for name, (result, arguments) in _FUNCTIONS.items():
            function = getattr(library, name)
            function.restype, function.argtypes = result, arguments
    except (OSError, AttributeError) as err:
        raise ImportError(f"cannot load {path}: {err}; install the same version of serry and serry-mooncake") from err
    return library
