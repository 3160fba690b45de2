"""The stored form of a structured object, which holds data only: reading one never runs code.

Format 1 is the magic, the length of a JSON tree as a little-endian u64, the tree, and the bytes of its arrays, each at a multiple of
64 bytes. In the tree, scalars and lists stand for themselves, and every other value is an object with one member that names its kind.
"""

from __future__ import annotations

import json
import math
import struct
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

MAGIC = b"SRYOBJ01"
HEADER = struct.Struct("<8sQ")
_ALIGNMENT = 64
SCALARS = frozenset({type(None), bool, int, float, str})


def aligned(offset: int) -> int:
    return offset + -offset % _ALIGNMENT


def is_tensor(value: object) -> bool:
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor)


class _Encoder:
    """Builds the tree, and collects the arrays without copying them."""

    def __init__(self) -> None:
        self.parts: list[Any] = []
        self._size = 0

    def _place(self, data: Any) -> list[int]:
        offset, size = self._size, memoryview(data).nbytes
        self.parts += [data, bytes(-size % _ALIGNMENT)]
        self._size += aligned(size)
        return [offset, size]

    def tree(self, value: Any) -> Any:
        if isinstance(value, np.ndarray | np.generic):
            return self._array(value)
        if value is None or isinstance(value, int | float | str):
            return value
        if isinstance(value, list | range):
            return list(value) if SCALARS.issuperset(map(type, value)) else [self.tree(item) for item in value]
        if isinstance(value, tuple):
            return {"tuple": self.tree(list(value))}
        if isinstance(value, Mapping):
            return {"dict": [[self.tree(key), self.tree(item)] for key, item in value.items()]}
        if isinstance(value, bytes | bytearray):
            return {"bytes": self._place(value)}
        if isinstance(value, memoryview):
            return {"bytes": self._place(value.cast("B") if value.c_contiguous and value.nbytes else value.tobytes())}
        if is_tensor(value):
            flat = value.detach().cpu().resolve_conj().resolve_neg().reshape(-1).contiguous()
            data = flat.as_strided(flat.shape, (1,)).view(sys.modules["torch"].uint8).numpy()  # one element may have any stride
            return {"tensor": [str(value.dtype).removeprefix("torch."), list(value.shape), self._place(data)]}
        raise TypeError(f"a {type(value).__name__} cannot be stored: use int, float, str, bytes, arrays, tensors, list, tuple and dict")

    def _array(self, value: Any) -> Any:
        if value.dtype == object:
            return {"objects": [list(value.shape), self.tree(list(value.flat))]}
        if value.dtype.names is not None:
            raise TypeError("a NumPy array with named fields cannot be stored")
        data = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
        return {"array" if isinstance(value, np.ndarray) else "scalar": [value.dtype.str, list(value.shape), self._place(data)]}


def encode(value: Any) -> list[Any]:
    """Returns the buffers whose concatenation is the stored form. They refer to the value's memory."""
    encoder = _Encoder()
    tree = json.dumps(encoder.tree(value), separators=(",", ":")).encode()
    head = HEADER.pack(MAGIC, len(tree)) + tree
    return [head + bytes(-len(head) % _ALIGNMENT), *(part for part in encoder.parts if len(part))]


def decode(stored: bytearray) -> Any:
    """Returns the value, whose arrays and tensors share the memory of stored. Raises ValueError if it is not of format 1."""
    try:
        magic, length = HEADER.unpack_from(stored)
        if magic != MAGIC:
            raise ValueError(f"it begins with {magic!r}")
        end = HEADER.size + length
        return build(json.loads(stored[HEADER.size : end]), memoryview(stored)[aligned(end) :])
    except (struct.error, ValueError, TypeError, LookupError, RuntimeError, OverflowError, SyntaxError) as err:
        raise ValueError(f"not a structured object of this release of serry: {err}") from None


def _slice(data: memoryview, offset: int, size: int) -> memoryview:
    if not 0 <= offset <= offset + size <= len(data):
        raise ValueError("an array lies outside it")
    return data[offset : offset + size]


def build(tree: Any, data: memoryview) -> Any:
    """Returns the value of a tree whose arrays are in data."""
    if isinstance(tree, list):
        return tree if SCALARS.issuperset(map(type, tree)) else [build(item, data) for item in tree]
    if not isinstance(tree, dict):
        return tree
    ((kind, body),) = tree.items()
    match kind:
        case "tuple":
            return tuple(build(body, data))
        case "dict":
            return {build(key, data): build(item, data) for key, item in body}
        case "bytes":
            return bytes(_slice(data, *body))
        case "objects":
            return np.fromiter(build(body[1], data), object).reshape(body[0])
        case "array" | "scalar":
            array = np.frombuffer(_slice(data, *body[2]), np.dtype(body[0])).reshape(body[1])
            return array if kind == "array" else array[()]
        case "tensor":
            return _tensor(body[0], body[1], _slice(data, *body[2]))
    raise ValueError(f"it has a value of the unknown kind {kind!r}")


def _tensor(name: str, shape: list[int], data: memoryview) -> Any:
    import torch

    if not isinstance(dtype := vars(torch).get(name), torch.dtype) or math.prod(shape) * dtype.itemsize != len(data):
        raise ValueError(f"{len(data)} bytes are not a tensor of type {name!r} and shape {shape}")
    return torch.frombuffer(data, dtype=dtype).reshape(shape) if len(data) else torch.empty(shape, dtype=dtype, device="cpu")
