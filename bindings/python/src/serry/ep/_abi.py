"""The serry_ep_* part of serry.h for ctypes. Each call releases the GIL."""

from __future__ import annotations

import ctypes
import functools
import operator
from collections.abc import Sequence
from ctypes import POINTER, c_char, c_char_p, c_int, c_int32, c_int64, c_uint32, c_uint64, c_void_p
from pathlib import Path
from typing import Any

import torch

from .. import _native

CPU = torch.device("cpu")
RERUN, FAIL, CONTINUE = range(3)
BY_EXPERT, PADDED, PER_RANK = range(3)
FP8, FP8_ROUND_SCALES = 1, 2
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


class Result(_Sized):
    _fields_ = [("peer", c_int32), *_fields(c_uint64, "sequence epoch"), ("active", _Ranks)]


class Info(_Sized):
    _fields_ = [*_fields(c_uint32, "joined local_experts reserved"), *_fields(_Ranks, "active agreed"), ("agreed_epoch", c_uint64)]


class Config(_Sized):
    _fields_ = [
        *_fields(c_uint32, "dtype experts top_k hidden max_tokens max_rows align steps replicas"),
        ("placement", c_void_p),
        *_fields(c_uint32, "places strict renormalise joining policy layout fp8 gpu extra_bytes"),
        ("further_extra_bytes", c_uint32 * (_MAX_EXTRA - 1)),
        *_fields(c_uint32, "block_rows combine_only encoding quiet"),
    ]


class Destination(_Sized):
    _fields_ = [("blocks", c_uint32), *_fields(c_void_p, "x scales counts"), *_fields(c_uint32, "column_major reserved")]


class Batch(_Sized):
    _fields_ = [
        ("tokens", c_uint32),
        *_fields(c_void_p, "x experts weights scales extra"),
        ("further_extra", c_void_p * (_MAX_EXTRA - 1)),
        ("routing", c_uint64),
        ("experts64", c_void_p),
        ("invalid", c_char_p),
        ("renumber", POINTER(c_int32)),
        ("renumber_count", c_uint64),
        ("into", POINTER(Destination)),
        ("layer", c_uint64),
        ("owners", POINTER(c_int32)),
    ]


class Rows(_Sized):
    _fields_ = [
        ("rows", c_uint32),
        *_fields(c_void_p, "x blocks"),
        *_fields(c_uint32, "block_count reserved"),
        *_fields(c_void_p, "expert source token scales extra"),
        ("further_extra", c_void_p * (_MAX_EXTRA - 1)),
        ("counts", c_void_p),
        ("local_experts", c_uint64),
        *_fields(c_void_p, "top_k_experts top_k_weights choice"),
        ("active", _Ranks),
    ]


class CombineOptions(_Sized):
    _fields_ = [
        *_fields(c_uint32, "dtype hidden copy"),
        ("skip", c_void_p),
        ("bias", c_void_p * 2),
        ("sums", c_void_p),
        *_fields(c_uint32, "mark reserved"),
        ("unsummed", c_uint64),
    ]


class Output(_Sized):
    _fields_ = [("reserved", c_uint32), *_fields(c_void_p, "y missing lost_mass missing_experts marked")]


class ReplayedCombine(_Sized):
    _fields_ = [
        ("started", c_uint32),
        ("options", POINTER(CombineOptions)),
        *_fields(c_void_p, "y weights experts dispatched"),
        ("output", POINTER(Output)),
    ]


Renumbering = ctypes.Array[c_int32]
"""For each expert id of a caller, that of the layer, or -1."""

_handle = POINTER(c_uint64)

#: The arguments between the handle and the error.
_FUNCTIONS: dict[str, list[Any]] = {
    "new": [POINTER(Config), _handle],
    "derive": [POINTER(Config), _handle],
    "set_timeout": [c_int64],
    "set_stream": [c_uint64],
    "set_allocator": [c_void_p],
    "reserve_gpu": [c_int32, c_uint64],
    "describe": [POINTER(Info), c_void_p, c_uint32],
    "count": [c_uint32, c_void_p, c_void_p, c_void_p, c_void_p],
    "close": [],
    "load_experts": [c_char_p],
    "attach": [c_char_p, c_uint32],
    "attached": [c_void_p, POINTER(c_uint32)],
    "dispatch": [POINTER(Batch), _handle],
    "reserve": [POINTER(Rows)],
    "receive": [POINTER(Rows)],
    "check": [],
    "keep_rows": [c_void_p, _handle],
    "keep_routing": [_handle],
    "output_rows": [POINTER(c_void_p)],
    "prepare_combine": [POINTER(CombineOptions)],
    "combine_if_routed": [c_void_p, c_void_p, c_void_p, POINTER(ctypes.c_int32)],
    "result": [POINTER(Output), POINTER(Result)],
    "fail": [c_char_p],
    "replay_dispatch": [POINTER(Batch), _handle, POINTER(Result)],
    "replay_combine": [POINTER(ReplayedCombine), POINTER(Result)],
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
    for name in "release", "free_rows", "free_routing":
        function = getattr(library, f"serry_ep_{name}")
        function.restype, function.argtypes = None, [c_uint64]
    return library


def mask(words: Any) -> int:
    """Returns a set of ranks as a number whose bit r is rank r."""
    return int.from_bytes(words, "little")


def pointer(tensor: torch.Tensor | None) -> int | None:
    """Returns the address of a contiguous tensor, and NULL for None."""
    return None if tensor is None else int(tensor.data_ptr())


class Owned:
    """A handle of the library, or other memory, that is freed with this object."""

    __slots__ = ("_free", "value")

    def __init__(self, value: Any, free: Any) -> None:
        self.value, self._free = value, functools.partial(free, value)

    # A finalizer in Python could run a signal handler, whose SystemExit or KeyboardInterrupt would then be ignored.
    __del__ = property(operator.attrgetter("_free"))


def view(address: int | None, dtype: torch.dtype, shape: tuple[int, ...], owner: Owned | None, device: torch.device = CPU) -> torch.Tensor:
    """Returns a tensor over the library's memory. The owner lives until the tensor's storage is dropped or resized.

    On a GPU it needs no owner, because the library has taken that memory from torch.
    """
    if not address or 0 in shape or owner is None and device == CPU:
        return torch.empty(shape, dtype=dtype, device=device)
    return _native.load().view(address, dtype, shape, owner) if device == CPU else _native.load().lent(address, dtype, shape)


def on_host(shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns an uninitialised CPU tensor that upload need not copy on its way to the device."""
    return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=device != CPU)


def upload(device: torch.device, *tensors: torch.Tensor) -> Sequence[torch.Tensor]:
    """Returns CPU tensors on a device. The copies are queued on its current stream, for which Tensor.to would wait."""
    if device == CPU:
        return tensors
    pinned = [t.pin_memory() for t in tensors]
    return [t.to(device, non_blocking=True) for t in pinned]


def renumbering(ids: list[int]) -> Renumbering:
    return (c_int32 * len(ids))(*ids)


def copy(tensor: torch.Tensor, address: int | bytes | None) -> torch.Tensor:
    """Fills a contiguous CPU tensor from the library's memory, and returns it."""
    if address:
        ctypes.memmove(tensor.data_ptr(), address, tensor.nbytes)
    return tensor


def contents(tensor: torch.Tensor) -> bytes:
    """Returns the bytes of a contiguous tensor on any device."""
    host = tensor if tensor.is_cpu else tensor.cpu()
    return ctypes.string_at(host.data_ptr(), host.nbytes)


def integers(address: int | None, count: int) -> list[int]:
    """Returns an array of int32_t as a list."""
    return memoryview(ctypes.string_at(address, 4 * count)).cast("i").tolist() if address else []
