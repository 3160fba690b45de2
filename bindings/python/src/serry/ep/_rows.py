"""Tensors of what a step has received."""

from __future__ import annotations

from typing import Any

import torch

from . import _abi
from ._handle import Handle


def zero_padding(handle: Handle, rows: torch.Tensor, scales: torch.Tensor | None) -> None:
    if (padding := handle._padding()) is not None:
        rows.view(torch.uint8)[padding] = 0
        if scales is not None:
            scales[..., None].view(torch.uint8)[padding] = 0


def choices(handle: Handle, extra: Any, weighted: bool) -> tuple[torch.Tensor | None, torch.Tensor | None]:
    """Returns the local expert ids and the weights of the received rows, as dispatch does. With do_expand, extra has all weights."""
    step = handle._step
    if step.layout == _abi.PER_RANK:
        ids, *weights = _abi.upload(step.device, *step.choices()[: 1 + weighted])
        return ids.long(), weights[0] if weighted else None
    if not weighted:
        return None, None
    choice = handle._origin(2)
    return None, extra.gather(1, choice.clamp(min=0).long()[:, None])[:, 0].where(choice >= 0, 0)


def announced_counts(handle: Handle, extra: Any, local_experts: list[int]) -> list[int]:
    """Adds up the sources' num_tokens_per_expert, which each row has brought along as its extra tensor."""
    sources = handle.source_rank
    first_rows = sources.diff(prepend=sources.new_full((1,), -1)) != 0
    return list(extra[first_rows][:, local_experts].sum(0).tolist())


def pad(rows: Any, count: int, value: int = 0) -> Any:
    """Extends a tensor to so many rows. None, and any tensor if count is 0, stay as they are."""
    if rows is None or not count:
        return rows
    return torch.cat([rows, torch.full((count - len(rows), *rows.shape[1:]), value, dtype=rows.dtype, device=rows.device)])


def pair(rows: torch.Tensor, scales: torch.Tensor | None) -> Any:
    return rows if scales is None else (rows, scales)
