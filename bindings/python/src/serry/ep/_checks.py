"""Checks of arguments. Each raises ValueError with the argument's name, which the caller turns into an error on all ranks."""

from __future__ import annotations

import array
import collections
import ctypes
import operator
import weakref
from collections.abc import Collection, Iterable
from typing import Any

import torch

from .. import _graphs
from . import _abi

IDS = (torch.int64, torch.int32)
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


def layer(value: Any) -> int:
    """Returns serry_ep_batch.layer for a layer number or None."""
    return 0 if value is None else number("layer", value, 0, 65534) + 1


def number(name: str, value: Any, low: int, high: int = (1 << 31) - 1) -> int:
    try:
        if low <= (n := operator.index(value)) <= high:
            return n
    except TypeError:
        pass
    raise ValueError(f"{name} must be an integer from {low} to {high}, but is {value!r}")


def rows(x: Any, count: int | str = "tokens", on: torch.device | None = None) -> torch.Tensor:
    """Returns x, which is not quantised."""
    checked = tensor("x", x, _abi.DTYPES, count, "hidden", on=on)
    number("the hidden size of x", checked.shape[1], 1, MAX_HIDDEN)
    return checked


def tokens(x: Any, count: int | str = "tokens", on: torch.device | None = None) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Returns the rows of x and, if it is a pair, their scales. Rows of any one-byte type may have any scales, or none."""
    paired = isinstance(x, tuple | list) and len(x) == 2
    values, scales = x if paired else (x, None)
    if not isinstance(values, torch.Tensor) or values.dtype.itemsize != 1 or values.is_quantized:
        if paired:
            found = values.dtype if isinstance(values, torch.Tensor) else type(values).__name__
            raise ValueError(f"x[0] must have the dtype torch.float8_e4m3fn or another of one byte, but has {found}")
        return rows(x, count, on), None
    values = tensor("x[0]" if paired else "x", values, (values.dtype,), count, "hidden", on=on)
    number("the hidden size of x", values.shape[1], 1, MAX_HIDDEN)
    if paired:
        dtype, shape = (scales.dtype, scales.shape[1:]) if isinstance(scales, torch.Tensor) else (torch.float32, ())
        scales = tensor("x[1]", scales, (dtype,), len(values), *shape, on=values.device)
    return values, scales


def results(name: str, value: Any, count: tuple[int, ...], on: torch.device) -> torch.Tensor:
    """Returns the input of a combine, which has its own width and type."""
    has: tuple[int, ...] = value.shape if isinstance(value, torch.Tensor) else ()
    checked = tensor(name, value, _abi.DTYPES, *count, has[-1] if len(has) == len(count) + 1 else "hidden", on=on)
    if not 0 < has[-1] <= MAX_HIDDEN:
        raise ValueError(f"the last dimension of {name} must be from 1 to {MAX_HIDDEN}, but is {has[-1]}")
    return checked


def weights(value: Any, *shape: int | str, on: torch.device) -> torch.Tensor:
    """Returns topk_weights in float32."""
    checked = tensor("topk_weights", value, _abi.DTYPES, *shape, on=on)
    return checked if checked.dtype == torch.float32 else checked.float()


def biases(value: Any, tokens: int, like: torch.Tensor) -> list[torch.Tensor]:
    """Returns the tensors of the argument bias."""
    given = [b for b in (value if isinstance(value, tuple | list) else (value,)) if b is not None]
    checked = [tensor("bias", b, (like.dtype,), tokens, like.shape[-1], on=like.device) for b in given]
    return checked if len(checked) <= 2 else [checked[0], sum(checked[2:], checked[1])]


def chosen_again(ids: torch.Tensor, weights: torch.Tensor, sent: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Matches the ids and weights of a combine with the ids of its dispatch, of which each token may name any, in any order.

    Returns the weight of each dispatched choice, and on the host whether the combine leaves it out.
    """
    if ids.shape == sent.shape and ((ids == sent) | (ids == -1)).all():
        return weights.where(ids != -1, 0), (ids == -1).cpu()
    match = (ids[:, :, None] == sent[:, None, :]) & (ids[:, :, None] >= 0)
    if not (match.any(2) | (ids == -1)).all():
        raise ValueError("topk_idx differs from that of the dispatch: a token names an expert that it was not sent to")
    match &= match.cumsum(2) == 1
    return weights[:, :, None].where(match, 0).sum(1), ~match.any(1).cpu()


def token_limit(value: Any, tokens: int, ranks: int) -> int:
    """Returns the num_max_tokens_per_rank of an ElasticBuffer, with which the tokens of all ranks are numbered in 32 bits."""
    limit = number("num_max_tokens_per_rank", value, 1, ((1 << 31) - 1) // ranks)
    if tokens > limit:
        raise ValueError(f"x has too many tokens: {tokens}, but num_max_tokens_per_rank is {limit}")
    return limit


def scales_of(hidden: int) -> int:
    """Returns the number of FP8 scales of a row."""
    return -(-hidden // FP8_GROUP)


def topk_idx(value: Any, count: int | str, on: torch.device | None = None) -> torch.Tensor:
    ids = tensor("topk_idx", value, IDS, count, "top_k", on=on)
    number("the second dimension of topk_idx", ids.shape[1], 1, (1 << 16) - 1)
    return ids if ids.dtype == torch.int64 else ids.long()


def owners(value: Any, experts: int) -> ctypes.Array[ctypes.c_int32]:
    """Returns serry_ep_batch.owners. The library checks that the ranks hold their experts."""
    try:
        ranks = array.array("i", value.tolist() if isinstance(value, torch.Tensor) else list(value))
    except (TypeError, OverflowError) as error:
        raise ValueError(f"owners must be a list of ranks: {error}") from None
    if len(ranks) != experts:
        raise ValueError(f"owners must have a rank or -1 for each of the {experts} experts, but has {len(ranks)}")
    return (ctypes.c_int32 * experts).from_buffer(ranks)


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
        slots = torch.as_tensor(value, device="cpu")
    except (TypeError, ValueError, RuntimeError) as error:
        raise ValueError(f"placement must be a tensor or lists of equal length (-1 is an empty slot): {error}") from None
    fits = slots.dim() == 1 and slots.numel() % ranks == 0 or slots.dim() == 2 and len(slots) == ranks
    if slots.is_floating_point() or slots.dtype == torch.bool or not fits or not slots.numel():
        raise ValueError(f"placement must be integers [{ranks}, slots] or [{ranks} * slots], but is {slots.dtype} {list(slots.shape)}")
    for bound in slots.min(), slots.max():
        number("each expert in placement", int(bound), -1, MAX_EXPERTS - 1)
    return slots.to(torch.int32, copy=True).flatten().contiguous()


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
