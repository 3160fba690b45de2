"""The functions of serry.h that set a buffer up, for ctypes. Each call releases the GIL. Steps go through the adapter."""

from __future__ import annotations

import array
import ctypes
import functools
from collections.abc import Sequence
from ctypes import POINTER, c_char, c_char_p, c_int, c_int32, c_int64, c_uint32, c_uint64, c_void_p
from pathlib import Path
from typing import Any

import torch

CPU = torch.device("cpu")
RERUN, FAIL, CONTINUE = range(3)
BY_EXPERT, PADDED, PER_RANK = range(3)
DTYPES = {torch.float32: 1, torch.bfloat16: 2, torch.float16: 3}

_Ranks = c_uint64 * 16
_MAX_EXTRA = 8


def _fields(kind: Any, names: str) -> list[tuple[str, Any]]:
    return [(name, kind) for name in names.split()]


class _Sized(ctypes.Structure):
    """A struct that begins with its size."""

    _fields_ = _fields(c_uint32, "size")

    def __init__(self, **fields: Any) -> None:
        super().__init__(ctypes.sizeof(self), **fields)


class Error(_Sized):
    _fields_ = [
        *_fields(c_int32, "code rank peer op reserved"),
        *_fields(c_uint64, "sequence epoch"),
        ("lost", _Ranks),
        ("text", c_char * 1024),
        ("may_land", c_uint64),
        *_fields(c_uint32, "reason on_all_ranks"),
        ("field", c_char * 32),
    ]


class Info(_Sized):
    _fields_ = [*_fields(c_uint32, "joined local_experts reserved"), *_fields(_Ranks, "active agreed"), ("agreed_epoch", c_uint64)]


class Config(_Sized):
    _fields_ = [
        *_fields(c_uint32, "dtype experts top_k hidden max_tokens max_rows align steps replicas"),
        ("placement", c_void_p),
        *_fields(c_uint32, "places strict renormalise joining policy layout fp8 gpu"),
        ("extra_bytes", c_uint32 * _MAX_EXTRA),
        *_fields(c_uint32, "block_rows combine_only encoding quiet"),
    ]


_handle = POINTER(c_uint64)

#: The arguments between the handle and the error.
_FUNCTIONS: dict[str, list[Any]] = {
    "new": [POINTER(Config), _handle],
    "derive": [POINTER(Config), _handle],
    "set_timeout": [c_int64],
    "set_allocator": [c_void_p],
    "reserve_gpu": [c_int32, c_uint64],
    "describe": [POINTER(Info), c_void_p, c_uint32],
    "count": [c_uint32, c_void_p, c_void_p, c_void_p, c_void_p],
    "close": [],
    "load_experts": [c_char_p],
    "attach": [c_char_p, c_uint32],
    "attached": [c_void_p, POINTER(c_uint32)],
}


@functools.cache
def load() -> ctypes.CDLL:
    """Returns libserry.so.0, which the torch adapter has loaded already."""
    library = ctypes.CDLL(str(Path(__file__).parents[1] / "libserry.so.0"))
    for name, arguments in _FUNCTIONS.items():
        function = getattr(library, f"serry_ep_{name}")
        function.restype, function.argtypes = c_int, [c_uint64, *arguments, POINTER(Error)]
    library.serry_gpu_fetch.argtypes = [c_uint64, c_void_p, c_void_p, c_uint64, c_uint64, POINTER(Error)]
    library.serry_lanes.argtypes = [c_int, c_uint64, _handle, c_void_p, ctypes.c_size_t, POINTER(Error)]
    return library


def mask(words: Any) -> int:
    """Returns a set of ranks as a number whose bit r is rank r."""
    return int.from_bytes(words, "little")


def pointer(tensor: torch.Tensor | None) -> int | None:
    """Returns the address of a contiguous tensor, and NULL for None."""
    return None if tensor is None else int(tensor.data_ptr())


def on_host(shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns an uninitialised CPU tensor that upload need not copy on its way to the device."""
    return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=device != CPU)


def upload(device: torch.device, *tensors: torch.Tensor) -> Sequence[torch.Tensor]:
    """Returns CPU tensors on a device. The copies are queued on its current stream, for which Tensor.to would wait."""
    if device == CPU:
        return tensors
    pinned = [t.pin_memory() for t in tensors]
    return [t.to(device, non_blocking=True) for t in pinned]


def renumbering(ids: list[int]) -> bytes:
    """Returns a table that has, for each expert id of a caller, that of the layer, or -1."""
    return array.array("i", ids).tobytes()
