"""Checks of arguments. Each raises ValueError with the argument's name, which the caller turns into an error on all ranks."""

from __future__ import annotations

import operator
from collections.abc import Collection
from typing import Any

import torch

from . import _abi

IDS = (torch.int64, torch.int32)
FLOAT = (torch.float32,)
MAX_EXPERTS = 1 << 16
MAX_HIDDEN = 1 << 24
FP8_GROUP = 128


def tensor(name: str, value: Any, dtypes: Collection[torch.dtype], *shape: int | str, on: torch.device | None = None) -> torch.Tensor:
    """Returns value as a contiguous tensor. A string in the shape names a dimension of any size. Without on, any device will do."""
    if not isinstance(value, torch.Tensor):
        raise ValueError(f"{name} must be a tensor, but is {'None' if value is None else 'a ' + type(value).__name__}")
    if value.layout != torch.strided or (value.is_meta if on is None else value.device != on):
        wanted = "the device cpu or a GPU" if on is None else f"the device {on}"
        raise ValueError(f"{name} must be a dense tensor on {wanted}, but is on {value.device} with the layout {value.layout}")
    if value.dtype not in dtypes:
        raise ValueError(f"{name} must have the dtype {' or '.join(map(str, dtypes))}, but has {value.dtype}")
    if (has := value.shape) != shape:
        fits = len(has) == len(shape)
        for i, want in enumerate(shape):
            fits = fits and (type(want) is str or has[i] == want)
        if not fits:
            raise ValueError(f"{name} must have the shape [{', '.join(map(str, shape))}], but has {list(has)}")
    return value if value.is_contiguous() else value.contiguous()


def target(name: str, value: Any, dtypes: Collection[torch.dtype], *shape: int | str, on: torch.device | None = None) -> torch.Tensor:
    """Checks a tensor that is written in place."""
    if tensor(name, value, dtypes, *shape, on=on) is not value:
        raise ValueError(f"{name} must be contiguous")
    return value


def number(name: str, value: Any, low: int, high: int = (1 << 31) - 1) -> int:
    try:
        if low <= (n := operator.index(value)) <= high:
            return n
    except TypeError:
        pass
    raise ValueError(f"{name} must be an integer from {low} to {high}, but is {value!r}")


def rows(x: Any, count: int | str = "tokens", on: torch.device | None = None) -> torch.Tensor:
    """Returns x, which is not in FP8."""
    checked = tensor("x", x, _abi.DTYPES, count, "hidden", on=on)
    number("the hidden size of x", checked.shape[1], 1, MAX_HIDDEN)
    return checked


def tokens(x: Any, count: int | str = "tokens", on: torch.device | None = None) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Returns the rows of x and, if it is a pair in FP8, their scales."""
    if not isinstance(x, tuple | list) or len(x) != 2:
        return rows(x, count, on), None
    cast = tensor("x[0]", x[0], (torch.float8_e4m3fn,), count, "hidden", on=on)
    hidden = number("the hidden size of x", cast.shape[1], 1, MAX_HIDDEN)
    return cast, tensor("x[1]", x[1], FLOAT, len(cast), scales_of(hidden), on=cast.device)


def scales_of(hidden: int) -> int:
    """Returns the number of FP8 scales of a row."""
    return -(-hidden // FP8_GROUP)


def topk_idx(value: Any, count: int | str, on: torch.device | None = None) -> torch.Tensor:
    ids = tensor("topk_idx", value, IDS, count, "top_k", on=on)
    number("the second dimension of topk_idx", ids.shape[1], 1, (1 << 16) - 1)
    return ids if ids.dtype == torch.int64 else ids.long()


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
    if isinstance(x, torch.Tensor) and not x.is_cpu and not x.is_meta:
        _abi.stream_of(x.device)


def placement(value: Any, ranks: int) -> torch.Tensor:
    """Returns a private copy of a map from slots to experts."""
    try:
        slots = torch.as_tensor(value, device="cpu")
    except (TypeError, ValueError, RuntimeError) as error:
        raise ValueError(f"placement must be a tensor or lists of equal length (-1 is an empty slot): {error}") from None
    fits = slots.dim() == 1 and slots.numel() % ranks == 0 or slots.dim() == 2 and len(slots) == ranks
    if slots.is_floating_point() or slots.dtype == torch.bool or not fits or not slots.numel():
        raise ValueError(f"placement must be integers [{ranks}, slots] or [{ranks} * slots], but is {slots.dtype} {list(slots.shape)}")
    for bound in slots.min(), slots.max():
        number("each expert in placement", int(bound), -1, MAX_EXPERTS - 1)
    return slots.to(torch.int32, copy=True).flatten().contiguous()
