"""Checks of arguments. Each raises ValueError with the argument's name, which the caller turns into an error on all ranks."""

from __future__ import annotations

import collections
import operator
import weakref
from collections.abc import Collection, Iterable
from typing import Any

import torch

from .. import _graphs
from .._native import load

IDS = (torch.int64, torch.int32)
MAX_EXPERTS = 1 << 16
MAX_HIDDEN = 1 << 24


def tensor(name: str, value: Any, dtypes: Collection[torch.dtype], *shape: int | str, on: torch.device | None = None) -> torch.Tensor:
    """Returns value as a contiguous tensor. A string in the shape names a dimension of any size. Without on, any device will do."""
    return load().tensor(name, value, tuple(dtypes), shape, on, False)


def plain(name: str, value: torch.Tensor) -> torch.Tensor:
    """Returns a tensor of any type and shape as a contiguous one whose values are in its memory."""
    return tensor(name, value, (value.dtype,), *["size"] * value.dim())


def target(name: str, value: Any, dtypes: Collection[torch.dtype], *shape: int | str, on: torch.device | None = None) -> torch.Tensor:
    """Checks a tensor that is written in place."""
    return load().tensor(name, value, tuple(dtypes), shape, on, True)


def number(name: str, value: Any, low: int, high: int = (1 << 31) - 1) -> int:
    try:
        if low <= (n := operator.index(value)) <= high:
            return n
    except TypeError:
        pass
    raise ValueError(f"{name} must be an integer from {low} to {high}, but is {value!r}")


def tokens(x: Any, count: int | str = "tokens", on: torch.device | None = None) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Returns the rows of x and, if it is a pair, their scales. Rows of any one-byte type may have any scales, or none."""
    paired = isinstance(x, tuple | list) and len(x) == 2
    values, scales = x if paired else (x, None)
    if not isinstance(values, torch.Tensor) or values.dtype.itemsize != 1 or values.is_quantized:
        if paired:
            found = values.dtype if isinstance(values, torch.Tensor) else type(values).__name__
            raise ValueError(f"x[0] must have the dtype torch.float8_e4m3fn or another of one byte, but has {found}")
        return load().rows(x, count, on), None
    values = tensor("x[0]" if paired else "x", values, (values.dtype,), count, "hidden", on=on)
    number("the hidden size of x", values.shape[1], 1, MAX_HIDDEN)
    if paired:
        dtype, shape = (scales.dtype, scales.shape[1:]) if isinstance(scales, torch.Tensor) else (torch.float32, ())
        scales = tensor("x[1]", scales, (dtype,), len(values), *shape, on=values.device)
    return values, scales


def results(name: str, value: Any, count: tuple[int, ...], on: torch.device) -> torch.Tensor:
    """Returns the input of a combine, which has its own width and type."""
    return load().results(name, value, count, on)


def weights(value: Any, *shape: int | str, on: torch.device) -> torch.Tensor:
    """Returns topk_weights in float32."""
    return load().weights(value, shape, on)


def biases(value: Any, tokens: int, like: torch.Tensor) -> list[torch.Tensor]:
    """Returns the tensors of the argument bias."""
    given = [b for b in (value if isinstance(value, tuple | list) else (value,)) if b is not None]
    checked = [tensor("bias", b, (like.dtype,), tokens, like.shape[-1], on=like.device) for b in given]
    return checked if len(checked) <= 2 else [checked[0], sum(checked[2:], checked[1])]


def token_limit(value: Any, tokens: int, ranks: int) -> int:
    """Returns the num_max_tokens_per_rank of an ElasticBuffer, with which the tokens of all ranks are numbered in 32 bits."""
    limit = number("num_max_tokens_per_rank", value, 1, ((1 << 31) - 1) // ranks)
    if tokens > limit:
        raise ValueError(f"x has too many tokens: {tokens}, but num_max_tokens_per_rank is {limit}")
    return limit


def topk_idx(value: Any, count: int | str, on: torch.device | None = None) -> torch.Tensor:
    """Returns the ids in int64."""
    return load().topk_idx(value, count, on)


def device(value: Any) -> torch.device | None:
    """Returns a device with its index, or None for None."""
    try:
        found = None if value is None else torch.empty(0, device=value).device
    except (AssertionError, ImportError, RuntimeError, TypeError) as error:
        raise ValueError(f"device must be cpu or a GPU that torch can use, but is {value}: {error}") from None
    if found is not None and found.type == "meta":
        raise ValueError("device must be cpu or a GPU, but is meta")
    return found


def not_capturing(x: Any) -> None:
    """Raises RuntimeError if x is on a GPU whose current stream captures a graph. It must come before anything is read from there."""
    if _graphs.capturing(x):
        raise RuntimeError(_graphs.NOT_A_BREAK)


def placement(value: Any, ranks: int) -> torch.Tensor:
    """Returns a private copy of a map from slots to experts."""
    try:
        slots = plain("it", torch.as_tensor(value, device="cpu"))
    except (TypeError, ValueError, RuntimeError) as error:
        raise ValueError(f"placement must be a tensor or lists of equal length (-1 is an empty slot): {error}") from None
    fits = slots.dim() == 1 and slots.numel() % ranks == 0 or slots.dim() == 2 and len(slots) == ranks
    if slots.is_floating_point() or slots.dtype == torch.bool or not fits or not slots.numel():
        raise ValueError(f"placement must be integers [{ranks}, slots] or [{ranks} * slots], but is {slots.dtype} {list(slots.shape)}")
    for bound in slots.min(), slots.max():
        number("each expert in placement", int(bound), -1, MAX_EXPERTS - 1)
    return slots.to(torch.int32, copy=True).flatten()


class Addresses:
    """Remembers where tensors are whose memory the library keeps using. A storage cannot be pinned: share_memory_ and resize_ free it.

    Module.to gives a parameter another storage. If the tensor here is an alias from state_dict(), that shows only in that nobody else
    uses the old storage any more.
    """

    def __init__(self, named: Iterable[tuple[str, torch.Tensor]]) -> None:
        tensors = [(name, t, t.untyped_storage()) for name, t in named]
        given = collections.Counter(id(storage) for _, _, storage in tensors)
        self._tensors = [
            (name, weakref.ref(t), t.data_ptr(), storage, storage.data_ptr(), t._base is None and _users(storage) > given[id(storage)])
            for name, t, storage in tensors
        ]

    def moved(self) -> str | None:
        """Returns the name of a tensor whose memory is elsewhere now."""
        for name, reference, address, storage, start, is_alias in self._tensors:
            if (t := reference()) is not None:
                if t.data_ptr() != address:
                    return name
            elif storage.data_ptr() != start or (is_alias and not _users(storage)):
                return name
        return None


def _users(storage: Any) -> int:
    """Returns how many tensors use a storage."""
    return int(torch._C._storage_Use_Count(storage._cdata)) - 1
