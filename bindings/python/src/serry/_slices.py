"""The tensors of a weight update: how modules, DTensors and plain tensors become slices with an address."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import torch

MAX_DIMS = 8


class Slice(NamedTuple):
    """A tensor that is the part of a larger one which begins at start."""

    tensor: torch.Tensor
    shape: Sequence[int]
    """Of the whole tensor."""
    start: Sequence[int]


Tensors: TypeAlias = torch.nn.Module | Mapping[str, torch.Tensor | Slice] | Iterable[tuple[str, torch.Tensor | Slice]]
"""A module, or tensors by name, such as a state_dict(). As pairs, a name may come several times, with different slices."""


def slices_of(tensors: Tensors) -> Iterator[tuple[str, Slice]]:
    """Checks the tensors one by one, so that an iterator may make each just when it is needed."""
    if isinstance(tensors, torch.nn.Module):
        tensors = {name: value for name, value in tensors.state_dict().items() if not _is_extra_state(name, value)}
    for name, value in tensors.items() if isinstance(tensors, Mapping) else tensors:
        if not isinstance(name, str) or "\0" in name:
            raise ValueError(f"serry.weights: the name of a tensor must be text, but is {name!r}")
        if hasattr(value, "device_mesh") and (value := _shard(name, value)) is None:
            continue
        t = value.tensor if isinstance(value, Slice) else value
        if not isinstance(t, torch.Tensor) or t.layout != torch.strided or hasattr(t, "to_local"):
            raise ValueError(f"serry.weights: {name!r} must be a dense tensor, a Slice of one or a DTensor, but is a {type(t).__name__}")
        shape, start = (value.shape, value.start) if isinstance(value, Slice) else (t.shape, [0] * t.dim())
        if not len(shape) == len(start) == t.dim() <= MAX_DIMS:
            raise ValueError(f"serry.weights: the tensor, shape and start of {name!r} need the same dimensions, at most {MAX_DIMS}")
        yield name, Slice(t, tuple(shape), tuple(start))


def _is_extra_state(name: str, value: object) -> bool:
    """Reports whether an entry of a state_dict() is an object of get_extra_state, and no weight."""
    return name.rpartition(".")[2] == "_extra_state" and not isinstance(value, torch.Tensor)


def _shard(name: str, t: Any) -> Any:
    """Returns this rank's Slice of a DTensor, or None if the rank is not in its mesh."""
    mesh, placements = t.device_mesh, t.placements
    if mesh.get_coordinate() is None:
        return None
    for i, p in enumerate(placements):
        # A strided shard is one block only inside the plain shards that it was made for, as with FSDP2 over tensor parallelism.
        inner = math.prod(mesh.size(j) for j in range(i + 1, mesh.ndim) if getattr(placements[j], "dim", None) == getattr(p, "dim", -1))
        if p.is_partial() or getattr(p, "split_factor", inner) not in (1, inner):
            raise ValueError(f"serry.weights: {name!r} has the placement {p}, so this rank's part is not a slice: redistribute it")
    local, (chunk,) = _local(t), t.__create_chunk_list__()
    if local.numel() and tuple(chunk.sizes) != tuple(local.shape):
        raise ValueError(f"serry.weights: this rank's part of {name!r} has the shape {list(local.shape)}, not {list(chunk.sizes)}")
    return Slice(local, t.shape, chunk.offsets if local.numel() else [0] * t.dim())


def _local(t: Any) -> Any:
    if not hasattr(t, "to_local"):
        return t
    with torch.no_grad():
        local = t.to_local()
    return local.wait() if hasattr(local, "wait") else local


def key(name: str, s: Slice) -> tuple[Any, ...]:
    """Returns all that describes a slice, except its memory."""
    return name, s.tensor.dtype, s.shape, s.start, tuple(s.tensor.shape)


def check_memory(name: str, t: torch.Tensor) -> None:
    """Raises ValueError if a tensor has no memory, or its storage was shrunk, as offloading does. Reading it would end the process."""
    if t.is_meta:
        raise ValueError(f"serry.weights: {name!r} must be in host or GPU memory, but is on the meta device")
    if t.numel():
        span = t.numel() if t.is_contiguous() else 1 + sum((n - 1) * step for n, step in zip(t.shape, t.stride(), strict=True))
        if t.untyped_storage().nbytes() < (t.storage_offset() + span) * t.itemsize:
            raise ValueError(f"serry.weights: the memory of {name!r} has been freed: load the model back first")


def check_owned(module: torch.nn.Module, slices: list[tuple[str, Slice]]) -> None:
    """Raises ValueError if the module's state_dict() has made copies, which a receiver would update in place of the model."""
    own = {_local(t).untyped_storage().data_ptr() for t in itertools.chain(module.parameters(), module.buffers())}
    for name, s in slices:
        if s.tensor.numel() and s.tensor.untyped_storage().data_ptr() not in own:
            raise ValueError(f"serry.weights: state_dict() gives a copy of {name!r}: use Receiver(None), and load its tensors()")
