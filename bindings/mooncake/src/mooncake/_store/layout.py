"""How tensors are stored: Mooncake's header, the manifest of a sharded tensor, and the keys of shards. It does not need torch."""

from __future__ import annotations

import math
import operator
import re
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

# The element types, by their number in a header: torch's name and the size in bytes.
DTYPES = (
    ("float32", 4), ("float64", 8), ("int8", 1), ("uint8", 1), ("int16", 2), ("uint16", 2), ("int32", 4), ("uint32", 4),
    ("int64", 8), ("uint64", 8), ("bool", 1), ("float16", 2), ("bfloat16", 2), ("float8_e4m3fn", 1), ("float8_e5m2", 1),
)  # fmt: skip
KINDS = ("dp", "tp", "ep", "pp")
MAX_DIMS, MAX_AXES = 8, 4

_HEADER = struct.Struct("<IHHiiIIQQ8q8qII")
_AXIS = struct.Struct("<6iq")
_MANIFEST = struct.Struct("<IHH4i8x8q")
_HEADER_MAGIC, _MANIFEST_MAGIC = 0x4D4F4F4E, 0x574D414E
HEADER_SIZE = _HEADER.size + MAX_AXES * _AXIS.size

Shape = tuple[int, ...]


@dataclass
class ParallelAxis:
    """A rank's place along "dp", "tp", "ep" or "pp". "tp" needs split_dim, "ep" expert_id, and "pp" stage_id."""

    kind: str = ""
    rank: int = 0
    size: int = 1
    split_dim: int | None = None
    expert_id: int | None = None
    stage_id: int | None = None


@dataclass
class TensorParallelism:
    axes: list[ParallelAxis] = field(default_factory=list)


@dataclass
class ReadTarget:
    """What to read: the object "as_stored", one "shard" of a parallelism, or the "full" tensor."""

    mode: str = "as_stored"
    parallelism: TensorParallelism | None = None

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "mode" and (value := str(value).lower()) not in ("as_stored", "shard", "full"):
            raise RuntimeError(f"unknown mode {value!r}: want as_stored, shard or full")
        super().__setattr__(name, value)


class Axis(NamedTuple):
    """A ParallelAxis that has been checked."""

    kind: str
    rank: int
    size: int
    dim: int | None = None
    expert: int | None = None
    stage: int | None = None


def _optional(number: Any) -> int | None:
    if number is not None and not -(2**31) <= (number := operator.index(number)) < 2**31:
        raise ValueError(f"{number} does not fit into 32 bits")
    return None if number is None else int(number)


def check_axis(kind: Any, rank: Any, size: Any, dim: Any, expert: Any = None, stage: Any = None) -> Axis:
    a = Axis(str(kind).lower(), operator.index(rank), operator.index(size), _optional(dim), _optional(expert), _optional(stage))
    if a.kind not in KINDS or not 0 <= a.rank < a.size < 2**31:
        raise ValueError(f"an axis needs a kind of {', '.join(KINDS)} and a rank below its size, and is {a}")
    if (a.kind == "tp") != (a.dim is not None) or (a.dim or 0) < 0:
        raise ValueError(f"a tp axis needs a split_dim of 0 or more, and no other axis has one: {a}")
    if a.kind == "ep" and a.expert is None or a.kind == "pp" and a.stage is None:
        raise ValueError(f"an ep axis needs an expert_id, and a pp axis a stage_id: {a}")
    return a


def check_axes(parallelism: Any) -> list[Axis]:
    if not isinstance(parallelism, TensorParallelism):
        raise ValueError(f"expected a TensorParallelism, got {type(parallelism).__name__}")
    axes = [check_axis(a.kind, a.rank, a.size, a.split_dim, a.expert_id, a.stage_id) for a in parallelism.axes]
    if not axes or len({a.kind for a in axes}) < len(axes):
        raise ValueError("a TensorParallelism needs at least one axis, and at most one of each kind")
    return axes


def tp_of(axes: Sequence[Axis]) -> Axis | None:
    return next((a for a in axes if a.kind == "tp"), None)


def with_tp(axes: Sequence[Axis], tp: Axis) -> list[Axis]:
    return [tp if a.kind == "tp" else a for a in axes]


def tp_key(key: str, rank: int) -> str:
    return f"{key}_tp_{rank}"


def shard_key(key: str, axes: Sequence[Axis]) -> str:
    if len(axes) == 1 and axes[0].kind == "tp":
        return tp_key(key, axes[0].rank)
    for a in sorted(axes, key=lambda a: KINDS.index(a.kind)):
        details = (("sd", a.dim), ("eid", a.expert), ("sid", a.stage))
        key += f"__{a.kind}_{a.rank}of{a.size}" + "".join(f"_{name}{n}" for name, n in details if n is not None)
    return key


def writer_key(key: str, tp: Axis) -> str:
    return f"{key}__writer_{tp.rank}of{tp.size}_sd{tp.dim}"


def manifest_key(key: str, writer: bool) -> str:
    return f"{key}__{'writer' if writer else 'parallelism'}_manifest"


def axes_key(key: str) -> str:
    return f"{key}__parallelism_axes"


def axes_record(axes: Sequence[Axis]) -> bytes:
    """Returns what the shards' keys have after the tensor's key, with "*" for each rank and id. Mooncake has no such record, and
    without it an upsert could not find the shards along axes other than tp."""
    return re.sub(r"\d+(?=of)|(?<=id)-?\d+", "*", shard_key("", axes)).encode()


def span(shape: Shape, tp: Axis) -> tuple[int, int, int]:
    """Returns the dimension, start and length of a rank's part of a tensor."""
    if tp.dim is None or tp.dim >= len(shape) or shape[tp.dim] % tp.size:
        raise ValueError(f"cannot split dimension {tp.dim} of the shape {list(shape)} into {tp.size} equal parts")
    length = shape[tp.dim] // tp.size
    return tp.dim, tp.rank * length, length


def resized(shape: Shape, dim: int, length: int) -> Shape:
    return (*shape[:dim], length, *shape[dim + 1 :])


def _padded(shape: Shape) -> Shape:
    return shape + (-1,) * (MAX_DIMS - len(shape))


def _check(dtype: int, ndim: int, *shapes: Shape) -> None:
    if not (0 <= dtype < len(DTYPES) and 0 <= ndim <= MAX_DIMS and all(n >= 0 for shape in shapes for n in shape[:ndim])):
        raise ValueError("the element type or the shape is not valid")
    if any(math.prod(max(n, 1) for n in shape[:ndim]) >= 2**60 for shape in shapes):
        raise ValueError("the shape is too large")


class Header(NamedTuple):
    """What precedes the row-major elements of a stored tensor."""

    dtype: int
    shape: Shape
    full_shape: Shape  # of the tensor that this one is a shard of
    axes: Sequence[Axis] = ()

    @property
    def data_bytes(self) -> int:
        return math.prod(self.shape) * DTYPES[self.dtype][1]

    def encode(self) -> bytes:
        fields = self.dtype, len(self.shape), bool(self.axes), 0, HEADER_SIZE, self.data_bytes
        encoded = _HEADER.pack(_HEADER_MAGIC, 1, HEADER_SIZE, *fields, *_padded(self.full_shape), *_padded(self.shape), len(self.axes), 0)
        for index, a in enumerate(self.axes):
            dim, length = (-1, 0) if a.dim is None else (a.dim, self.shape[a.dim])
            detail = a.expert if a.kind == "ep" else a.stage if a.kind == "pp" else 0
            encoded += _AXIS.pack(KINDS.index(a.kind), index, a.rank, a.size, dim, detail, length)
        return encoded.ljust(HEADER_SIZE, b"\0")

    @staticmethod
    def decode(data: Any, size: int) -> Header:
        """Reads the start of an object of size bytes. It raises ValueError unless that is a tensor."""
        if size < HEADER_SIZE or len(data) < HEADER_SIZE:
            raise ValueError(f"{size} bytes are too few for a tensor")
        magic, version, header_size, dtype, ndim, _, _, offset, data_bytes, *rest = _HEADER.unpack_from(data)
        if (magic, version, header_size, offset) != (_HEADER_MAGIC, 1, HEADER_SIZE, HEADER_SIZE) or rest[16] > MAX_AXES:
            raise ValueError("the value does not begin with the header of a tensor")
        full_shape, shape = tuple(rest[:MAX_DIMS]), tuple(rest[MAX_DIMS : 2 * MAX_DIMS])
        _check(dtype, ndim, full_shape, shape)
        axes = []
        for index in range(rest[16]):
            number, _, rank, count, dim, detail, _ = _AXIS.unpack_from(data, _HEADER.size + index * _AXIS.size)
            if not 0 <= number < len(KINDS) or dim >= ndim:
                raise ValueError("an axis of the tensor is not valid")
            kind = KINDS[number]
            axes.append(check_axis(kind, rank, count, None if dim < 0 else dim, *(detail if kind == k else None for k in ("ep", "pp"))))
        header = Header(dtype, shape[:ndim], full_shape[:ndim], axes)
        if not header.data_bytes == data_bytes == size - HEADER_SIZE:
            raise ValueError(f"a tensor of the shape {list(header.shape)} takes {HEADER_SIZE + header.data_bytes} bytes, not {size}")
        return header


class Manifest(NamedTuple):
    """Says how a tensor was split, for readers that split it differently."""

    dtype: int
    shape: Shape
    dim: int
    shards: int

    def encode(self) -> bytes:
        return _MANIFEST.pack(_MANIFEST_MAGIC, 1, _MANIFEST.size, self.dtype, len(self.shape), self.dim, self.shards, *_padded(self.shape))

    @staticmethod
    def decode(data: bytes) -> Manifest:
        if len(data) != _MANIFEST.size:
            raise ValueError(f"a manifest has {_MANIFEST.size} bytes, not {len(data)}")
        magic, version, _, dtype, ndim, dim, shards, *shape = _MANIFEST.unpack(data)
        _check(dtype, ndim, tuple(shape))
        if (magic, version) != (_MANIFEST_MAGIC, 1) or not 0 <= dim < ndim or shards < 1:
            raise ValueError("the value is not the manifest of a sharded tensor")
        return Manifest(dtype, tuple(shape[:ndim]), dim, shards)
