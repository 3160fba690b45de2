"""Turns torch tensors into the objects that hold them, and back. Functions raise ValueError for what cannot be stored or read."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from . import layout
from .client import word
from .layout import DTYPES, HEADER_SIZE, Axis, Header, Manifest

Tensor = Any  # torch is imported by the first call that needs it

MAX_SHARDS = 1 << 16

_NUMBERS = {f"torch.{name}": number for number, (name, _) in enumerate(DTYPES)}


class Piece(NamedTuple):
    """One object: head, followed by the elements of a contiguous tensor on the host or on a CUDA device."""

    key: str
    head: bytes
    tensor: Tensor = None


class Stored(NamedTuple):
    header: Header
    tensor: Tensor


Fetch = Callable[[list[str]], Sequence[Any]]  # returns the value of each key, or None


def header_of(tensor: Tensor) -> Header:
    import torch

    if not isinstance(tensor, torch.Tensor):
        raise ValueError(f"expected a torch.Tensor, got {type(tensor).__name__}")
    if str(tensor.dtype) not in _NUMBERS:
        raise ValueError(f"the stored layout has no {tensor.dtype}; view the tensor as another type")
    if tensor.dim() > layout.MAX_DIMS:
        raise ValueError(f"the tensor has {tensor.dim()} dimensions, and at most {layout.MAX_DIMS} are allowed")
    if tensor.layout != torch.strided or tensor.is_meta:
        raise ValueError(f"only dense tensors with data can be stored, and this one is {tensor.layout} on {tensor.device}")
    return Header(_NUMBERS[str(tensor.dtype)], tuple(tensor.shape), tuple(tensor.shape))


def piece(key: str, tensor: Tensor, axes: Sequence[Axis] = (), full_shape: layout.Shape | None = None) -> Piece:
    header = header_of(tensor)
    header = header._replace(axes=axes, full_shape=full_shape or header.shape)
    tensor = tensor.detach() if tensor.is_cuda else tensor.detach().cpu()
    return Piece(key, header.encode(), tensor.resolve_neg().contiguous())


def await_streams(tensors: Sequence[Tensor]) -> None:
    """Waits for the current stream of each device that holds one of the tensors, which may be None."""
    for device in {t.device for t in tensors if t is not None and t.is_cuda}:
        import torch

        torch.cuda.current_stream(device).synchronize()


def check_target(stored: Header, tensor: Tensor) -> None:
    own = header_of(tensor)
    if (stored.dtype, tuple(stored.shape)) != (own.dtype, own.shape):
        raise ValueError(f"it is {_dtype(stored)} {list(stored.shape)}, and its target {tensor.dtype} {list(tensor.shape)}")


def _part(key: str, tensor: Tensor, axes: Sequence[Axis], tp: Axis) -> Piece:
    shape = header_of(tensor).shape
    return piece(key, tensor.narrow(*layout.span(shape, tp)), axes, shape)


def split(key: str, tensor: Tensor, axes: Sequence[Axis]) -> list[Piece]:
    """Returns the shards of all tp ranks."""
    if (tp := layout.tp_of(axes)) is None:
        return [piece(layout.shard_key(key, axes), tensor, axes)]
    _check_count(tp.size)
    ranks = [tp._replace(rank=rank) for rank in range(tp.size)]
    return [_part(layout.shard_key(key, layout.with_tp(axes, a)), tensor, layout.with_tp(axes, a), a) for a in ranks]


def _check_count(shards: int) -> None:
    if shards > MAX_SHARDS:
        raise ValueError(f"a tensor has at most {MAX_SHARDS} shards, not {shards}")


def split_tp(key: str, tensor: Tensor, size: int, dim: int) -> list[Piece]:
    return [piece(key, tensor)] if size <= 1 else split(key, tensor, [layout.check_axis("tp", 0, size, dim)])


def split_parallel(key: str, tensor: Tensor, parallelism: Any, writer: Any, all_ranks: bool) -> list[Piece]:
    """Returns what put_tensor_with_parallelism stores. As in Mooncake, tensor is the rank's shard if tp is the only axis, and
    otherwise the full tensor. With all_ranks, which is for the calls that take an address, it is always the full one."""
    header = header_of(tensor)
    if writer is not None:
        if parallelism is not None or not all(hasattr(writer, name) for name in ("rank", "size", "split_dim")):
            raise ValueError("a writer_partition has the attributes rank, size and split_dim, and excludes a parallelism")
        own = layout.check_axis("tp", writer.rank, writer.size, writer.split_dim)
        return [_part(layout.writer_key(key, own), tensor, [own], own), _manifest(key, header, own, True)]
    if parallelism is None:
        return [piece(key, tensor)]
    axes = layout.check_axes(parallelism)
    record = [Piece(layout.axes_key(key), layout.axes_record(axes))] if any(a.kind != "tp" for a in axes) else []
    if (tp := layout.tp_of(axes)) is None or all_ranks:
        return split(key, tensor, axes) + record
    if len(axes) > 1:
        return [_part(layout.shard_key(key, axes), tensor, axes, tp), _manifest(key, header, tp, False), *record]
    dim, _, length = layout.span(header.shape, tp._replace(rank=0, size=1))
    full = header._replace(shape=layout.resized(header.shape, dim, length * tp.size))
    return [piece(layout.shard_key(key, axes), tensor, axes, full.shape), _manifest(key, full, tp, False)]


def _manifest(key: str, full: Header, tp: Axis, writer: bool) -> Piece:
    return Piece(layout.manifest_key(key, writer), Manifest(full.dtype, full.shape, tp.dim or 0, tp.size).encode())


def _dtype(header: Header) -> Any:
    import torch

    return getattr(torch, DTYPES[header.dtype][0])


def _view(header: Header, value: Any) -> Tensor:
    import torch

    if not header.data_bytes:
        return torch.empty(header.shape, dtype=_dtype(header))
    return torch.frombuffer(value, dtype=_dtype(header), offset=HEADER_SIZE).view(header.shape)


def parse(value: Any) -> Stored:
    """Returns the tensor in a writable buffer, without a copy."""
    header = Header.decode(memoryview(value).cast("B"), len(value))
    return Stored(header, _view(header, value))


def memory_at(address: int, size: int) -> Any:
    """Returns the caller's memory as a buffer, after checking that its first and last byte can be read."""
    address, size = word(address), word(size)
    if not 0 < size <= 1 << 48 or address >= 1 << 56:
        raise ValueError(f"{size} bytes at {address:#x} is not a range of memory")
    reader, writer = os.pipe()
    try:
        for at in address, address + size - 1:  # the kernel reports a wild pointer, where a read here would crash
            os.write(writer, (ctypes.c_char * 1).from_address(at))
    except OSError:
        raise ValueError(
            f"{size} bytes at {address:#x} is not a range of memory of the host; for GPU memory use put_tensor and get_tensor_into_cuda"
        ) from None
    finally:
        os.close(reader)
        os.close(writer)
    return (ctypes.c_char * size).from_address(address)


Allocate = Callable[[Header], Tensor]


def allocate_new(header: Header) -> Tensor:
    import torch

    return torch.empty(header.shape, dtype=_dtype(header))


def allocate_at(address: int, size: int) -> Allocate:
    """The tensor is placed in the caller's buffer, behind its header."""

    def allocate(header: Header) -> Tensor:
        if (needed := HEADER_SIZE + header.data_bytes) > size:
            raise ValueError(f"the buffer has {size} bytes, and the tensor needs {needed}")
        memory = memory_at(address, needed)
        memory[:HEADER_SIZE] = header.encode()
        return _view(header, memory)

    return allocate


def _sources(key: str, axes: Sequence[Axis], fetch: Fetch) -> tuple[Manifest, Callable[[Axis], str]] | None:
    """Finds out how a tensor was split, and returns that with the function that names its shards."""

    def by_axes(tp: Axis) -> str:
        return layout.shard_key(key, layout.with_tp(axes, tp))

    wanted = layout.tp_of(axes)
    writers, ranks = fetch([layout.manifest_key(key, True), layout.manifest_key(key, False)])
    if writers is not None and len(axes) <= 1:
        return Manifest.decode(writers), lambda tp: layout.writer_key(key, tp)
    if wanted is None:
        return None
    if ranks is not None:
        return Manifest.decode(ranks), by_axes
    (value,) = fetch([by_axes(wanted._replace(rank=0))])
    if value is None or (tp := layout.tp_of((header := parse(value).header).axes)) is None:
        return None
    return Manifest(header.dtype, header.full_shape, tp.dim or 0, tp.size), by_axes


def assemble(key: str, axes: Sequence[Axis], whole: bool, fetch: Fetch, allocate: Allocate) -> Tensor | None:
    """Returns the whole tensor, or the shard that axes describe, from the stored shards that overlap it. None: one is missing."""
    if (found := _sources(key, axes, fetch)) is None:
        return None
    manifest, name = found
    _check_count(manifest.shards)
    wanted = Axis("tp", 0, 1, manifest.dim) if whole else layout.tp_of(axes)
    if wanted is None:
        return None
    dim, start, length = layout.span(manifest.shape, wanted)
    sources = [Axis("tp", rank, manifest.shards, manifest.dim) for rank in range(manifest.shards)]
    step = layout.span(manifest.shape, sources[0])[2]
    if dim == manifest.dim and step:
        sources = sources[start // step : -(-(start + length) // step)]
    values = fetch([name(source) for source in sources])
    if any(value is None for value in values):
        return None
    shards = [parse(value) for value in values]
    expected = manifest.dtype, layout.resized(manifest.shape, manifest.dim, step), manifest.shape
    for source, shard in zip(sources, shards, strict=True):
        if shard.header[:3] != expected or layout.tp_of(shard.header.axes) != source:
            raise ValueError(f"{name(source)!r} belongs to another split of the tensor; remove the old shards and their manifest")
    result = allocate(Header(manifest.dtype, layout.resized(manifest.shape, dim, length), manifest.shape, () if whole else axes))
    for source, shard in zip(sources, shards, strict=True):
        first = source.rank * step
        if dim != manifest.dim:
            result.narrow(manifest.dim, first, step).copy_(shard.tensor.narrow(dim, start, length))
        else:
            low, high = max(first, start), min(first + step, start + length)
            result.narrow(dim, low - start, high - low).copy_(shard.tensor.narrow(dim, low - first, high - low))
    return result
