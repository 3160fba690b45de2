"""Reads parts of a structured object of format 1: some members of its dict, some of their rows, or ranges of their bytes."""

from __future__ import annotations

import contextlib
import ctypes
import json
import math
import operator
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from . import codes, structured
from .memory import locate, new_handle
from .objects import ObjectCalls

Range = tuple[int, int, int]  # the offset in the source, that in the destination, and the length


@dataclass(frozen=True)
class MatrixReadPlan:
    """The shape and size of a part of a matrix, and its ranges, or None if there would be too many."""

    shape: tuple[int, int]
    nbytes: int
    ranges: tuple[Range, ...] | None


def plan_matrix_read(shape: tuple[int, int], itemsize: int, rows: Sequence[int], columns: slice, max_ranges: int) -> MatrixReadPlan:
    """Returns the byte ranges that copy some rows and adjacent columns of a row-major matrix into a dense one."""
    height, width = shape
    first, end, step = columns.indices(width)
    if step != 1:
        raise ValueError(f"the columns must be adjacent, but their step is {step}")
    count = max(end - first, 0)
    size, ranges = count * itemsize, list[Range]()
    for n, row in enumerate(map(operator.index, rows)):
        if not 0 <= row < height:
            raise IndexError(f"there is no row {row} among {height}")
        source = (row * width + first) * itemsize
        if ranges and ranges[-1][0] + ranges[-1][2] == source:
            ranges[-1] = ranges[-1][0], ranges[-1][1], ranges[-1][2] + size
        elif size:
            ranges.append((source, n * size, size))
    return MatrixReadPlan((len(rows), count), len(rows) * size, tuple(ranges) if len(ranges) <= max_ranges else None)


@dataclass(frozen=True)
class RawBuffer:
    """Memory by address. owner keeps it alive."""

    ptr: int
    size: int
    owner: Any = None


def _failure(key: str, code: int) -> RuntimeError:
    why = "it has been removed or evicted" if code == codes.OBJECT_NOT_FOUND else f"error {code}; the log has the reason"
    return RuntimeError(f"cannot read {key!r}: {why}")


def _kind(node: Any) -> tuple[str, Any]:
    return next(iter(node.items())) if node and isinstance(node, dict) else ("list" if isinstance(node, list) else "plain", node)


class Members:
    """The members of one stored dict, each of which is a pair of a value and a note. Its key is never written again, so separate
    reads see one version."""

    def __init__(self, store: ObjectCalls, key: str) -> None:
        self._store, self._key, self._start = store, key, 0
        self._size = store.get_size(key)
        head = bytearray(structured.HEADER.size)
        if self._size < 0:
            raise _failure(key, self._size)
        with self._decoding():
            self.copy(locate(head)[0], [(0, 0, self._place([0, len(head)])[1])])
            magic, length = structured.HEADER.unpack(head)
            if magic != structured.MAGIC:
                raise ValueError(f"it begins with {magic!r}")
            tree = bytearray(self._place([len(head), length])[1])
            self.copy(locate(tree)[0], [(len(head), 0, length)])
            self._start = structured.aligned(len(head) + length)
            members = json.loads(tree)["dict"]
            self.pairs = {self._decode(name): (pair["tuple"][0], pair["tuple"][1]) for name, pair in members}

    @contextlib.contextmanager
    def _decoding(self) -> Iterator[None]:
        try:
            yield
        except (ValueError, TypeError, LookupError, AttributeError, OverflowError, SyntaxError, RecursionError) as err:
            raise ValueError(f"{self._key!r} is not a structured object of this release of serry: {err}") from None

    def _place(self, place: Any) -> tuple[int, int]:
        """Checks the offset and size of an array. The library writes to raw addresses, so no size in the tree may be trusted."""
        offset, size = map(operator.index, place)
        if offset < 0 or size < 0 or size and self._start + offset + size > self._size:
            raise ValueError("a part lies outside it")
        return offset, size

    def copy(self, address: int, ranges: Sequence[Range]) -> None:
        """Reads ranges of the arrays' bytes. Raises RuntimeError if that fails."""
        if not (ranges := [r for r in ranges if r[2]]):
            return
        addresses, offsets = [address + r[1] for r in ranges], [self._start + r[0] for r in ranges]
        if (code := min(self._store._get_ranges([self._key] * len(ranges), addresses, offsets, [r[2] for r in ranges]))) < 0:
            raise _failure(self._key, code)

    def describe(self, name: str) -> dict[str, Any]:
        """Returns the encoding of a member, and the dtype and shape of an array or a tensor."""
        kind, body = _kind(self.pairs[name][0])
        if kind in ("array", "tensor"):
            dtype, encoding = (body[0], "ndarray") if kind == "array" else (f"torch.{body[0]}", "torch_tensor")
            return {"encoding": encoding, "dtype": dtype, "shape": body[1]}
        return {"encoding": "bytes" if kind == "bytes" else "structured_non_tensor"}

    def extent(self, name: str) -> tuple[int, int]:
        """Returns the offset and size of the bytes of an array or of bytes."""
        kind, body = _kind(self.pairs[name][0])
        if kind not in ("array", "bytes"):
            raise ValueError(f"only ranges of NumPy arrays and of bytes can be read, and {name!r} is neither")
        with self._decoding():
            return self._place(body if kind == "bytes" else body[2])

    def read(self, name: str, rows: slice | Sequence[int] | None = None, columns: slice | None = None, destination: Any = None) -> Any:
        """Returns a member, of which only the chosen rows, and columns of a matrix, are fetched."""
        node, lists = self.pairs[name]
        kind, body = _kind(node)
        if kind in ("array", "tensor"):
            with self._decoding():
                dtype, shape, place = body
                if min(shape, default=0) < 0 or self._place(place)[1] != math.prod(map(operator.index, shape)) * _itemsize(kind, dtype):
                    raise ValueError(f"the size of {name!r} does not match its shape")
        if columns is not None and (kind not in ("array", "tensor") or len(body[1]) != 2):
            raise ValueError(f"only a matrix has columns, and {name!r} is none")
        if kind in ("array", "tensor"):
            return self._read_dense(name, kind, body, rows, columns, destination)
        if kind == "bytes" and rows is None and destination is not None:
            offset, size = self.extent(name)
            self.copy(_address(name, destination, "array", "|u1", None, size), [(offset, 0, size)])
            return destination
        if destination is not None:
            raise ValueError(f"{name!r} is not an array, a tensor or bytes, so it cannot have a destination")
        if rows is not None:
            node, lists = _rows_of(name, node, rows), lists and _rows_of(name, lists, rows)
        with self._decoding():
            value = self._decode(node)
            return value if lists is None else [row.tolist() if is_list else row for row, is_list in zip(value, lists, strict=True)]

    def _read_dense(self, name: str, kind: str, body: Any, rows: slice | Sequence[int] | None, columns: slice | None, to: Any) -> Any:
        dtype, shape, (offset, size) = body
        ranges: Sequence[Range] = [(0, 0, size)]
        if rows is not None or columns is not None:
            if not shape:
                raise ValueError(f"{name!r} has no rows")
            chosen = _indices(slice(None) if rows is None else rows, shape[0])
            width, itemsize = math.prod(shape[1:]), size // max(math.prod(shape), 1)
            plan = plan_matrix_read((shape[0], width), itemsize, chosen, columns or slice(None), len(chosen))
            shape, size, ranges = list(plan.shape) if columns else [len(chosen), *shape[1:]], plan.nbytes, plan.ranges or ()
        ranges = [(offset + source, target, length) for source, target, length in ranges]
        if to is None:
            memory: Any = new_handle(size)
            self.copy(memory.ptr(), ranges)
        else:
            self.copy(_address(name, to, kind, dtype, shape, size), ranges)
            if not isinstance(to, RawBuffer):
                return to
            memory = (ctypes.c_char * size).from_address(to.ptr)
            memory.owner = to.owner
        with self._decoding():
            return structured.build({kind: [dtype, shape, [0, size]]}, memoryview(memory).cast("B"))

    def _decode(self, node: Any) -> Any:
        """Fetches the arrays of a tree into one new buffer, and returns its value."""
        ranges: list[Range] = []

        def relocated(node: Any) -> Any:
            kind, body = _kind(node)
            if kind in ("bytes", "array", "scalar", "tensor"):
                offset, size = self._place(body if kind == "bytes" else body[2])
                ranges.append((offset, structured.aligned(sum(ranges[-1][1:])) if ranges else 0, size))
                return {kind: ranges[-1][1:] if kind == "bytes" else [*body[:2], ranges[-1][1:]]}
            if kind == "list":
                return node if structured.SCALARS.issuperset(map(type, node)) else list(map(relocated, node))
            return node if kind == "plain" else {kind: relocated(body)}

        tree = relocated(node)
        memory = new_handle(sum(ranges[-1][1:]) if ranges else 0)
        self.copy(memory.ptr(), _merged(ranges))
        return structured.build(tree, memoryview(memory))


def _itemsize(kind: str, dtype: str) -> int:
    if kind == "array":
        return np.dtype(dtype).itemsize
    import torch

    return int(vars(torch)[dtype].itemsize)


def _merged(ranges: list[Range]) -> list[Range]:
    """Joins the ranges between which there is the same padding in the source and in the destination."""
    runs: list[Range] = []
    for source, target, size in ranges:
        if runs and source - runs[-1][0] == target - runs[-1][1]:
            runs[-1] = *runs[-1][:2], target + size - runs[-1][1]
        else:
            runs.append((source, target, size))
    return runs


def _indices(rows: slice | Sequence[int], count: int) -> Sequence[int]:
    return range(count)[rows] if isinstance(rows, slice) else [range(count)[row] for row in rows]


def _rows_of(name: str, node: Any, rows: slice | Sequence[int]) -> Any:
    kind, body = _kind(node)
    if kind == "list":
        return [node[i] for i in _indices(rows, len(node))]
    if kind == "tuple":
        return {kind: _rows_of(name, body, rows)}
    if kind != "objects" or not body[0]:
        raise ValueError(f"{name!r} has no rows")
    (count, *rest), flat = body
    chosen, width = _indices(rows, count), math.prod(rest)
    return {kind: [[len(chosen), *rest], [item for i in chosen for item in flat[i * width : (i + 1) * width]]]}


def _address(name: str, to: Any, kind: str, dtype: str, shape: list[int] | None, size: int) -> int:
    """Returns the address of a destination that fits a member. Without a shape, the member is bytes."""
    if isinstance(to, RawBuffer):
        if kind == "tensor":  # Mooncake would put its header before the elements
            raise NotImplementedError(f"the destination of the tensor {name!r} must be a tensor")
        fits, address = to.size >= size, to.ptr
    elif structured.is_tensor(to):
        fits, address = (str(to.dtype), list(to.shape), to.is_contiguous()) == (f"torch.{dtype}", shape, True), to.data_ptr()
    elif isinstance(to, np.ndarray):
        fits = to.nbytes == size if shape is None else kind == "array" and (to.dtype.str, list(to.shape)) == (dtype, shape)
        fits, address = fits and to.flags.c_contiguous and to.flags.writeable and not to.dtype.hasobject, to.ctypes.data
    else:
        view = memoryview(to)
        fits, address = shape is None and view.nbytes == size and view.c_contiguous and not view.readonly, locate(view)[0]
    if not fits:
        raise ValueError(f"the destination of {name!r} must be writable and contiguous, for {size} bytes of {dtype} with the shape {shape}")
    return int(address)
