"""Tensors of what a step has received."""

from __future__ import annotations

import bisect
import ctypes
from typing import Any

import torch

from . import _abi, _checks
from ._handle import Handle
from ._shape import Quantised, Shape


def shape_of(layout: int, rows: torch.Tensor, scales: torch.Tensor | None, experts: int, top_k: int, renormalise: bool) -> Shape:
    """Returns the shape of a step that dispatches these rows. The results of quantised rows are usually bfloat16."""
    if rows.dtype.itemsize > 1:
        return Shape(layout, rows.dtype, experts, top_k, rows.shape[1], renormalise=renormalise, device=rows.device)
    quantised = Quantised(rows.dtype) if scales is None else Quantised(rows.dtype, scales.dtype, tuple(scales.shape[1:]))
    return Shape(layout, torch.bfloat16, experts, top_k, rows.shape[1], renormalise=renormalise, device=rows.device, quantised=quantised)


def pointers(shape: Shape, rows: torch.Tensor, scales: torch.Tensor | None, weights: torch.Tensor | None) -> dict[str, Any]:
    """Returns the fields of serry_ep_batch. With one row for each token and expert, the weights travel as an extra tensor."""
    fields: dict[str, Any] = {"x": _abi.pointer(rows)}
    if scales is not None:
        fields["further_extra"] = (_abi.pointer(scales),)
    if weights is not None:
        fields["weights" if shape.layout == _abi.PER_RANK else "extra"] = _abi.pointer(weights)
    return fields


def received(handle: Handle, zero_padding: bool) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Returns the rows of the handle's step and their scales. Neither is a copy."""
    step = handle._step
    shape, got = step.shape, step.rows
    owner = step.keep(got.x)
    dtype, scales = shape.dtype, None
    if shape.fp8:
        dtype, groups = torch.float8_e4m3fn, _checks.scales_of(shape.hidden)
        scales = _abi.view(got.scales, torch.float32, (*handle._rows, groups), owner, shape.device)
    elif shape.quantised is not None:
        dtype, scale_dtype, scale_shape = shape.quantised
        if scale_dtype is not None:
            scales = _abi.view(got.further_extra[0], scale_dtype, (*handle._rows, *scale_shape), owner, shape.device)
    rows = _abi.view(got.x, dtype, (*handle._rows, shape.hidden), owner, shape.device)
    if zero_padding and (padding := handle._padding()) is not None:
        rows.view(torch.uint8)[padding] = 0
        if scales is not None:
            scales[..., None].view(torch.uint8)[padding] = 0
    return rows, scales


def choices(handle: Handle, weighted: bool) -> tuple[torch.Tensor | None, torch.Tensor | None]:
    """Returns the local expert ids and the weights of the received rows, as dispatch does."""
    step = handle._step
    got, top_k, device = step.rows, step.shape.top_k, step.shape.device

    def copy(address: int | None, dtype: torch.dtype) -> torch.Tensor:
        return _abi.copy(_abi.on_host((got.rows, top_k), dtype, device), address)

    if (choice := handle._choice) is None:
        if not weighted:
            return _abi.upload(device, copy(got.top_k_experts, torch.int32))[0].long(), None
        ids, weights = _abi.upload(device, copy(got.top_k_experts, torch.int32), copy(got.top_k_weights, torch.float32))
        return ids.long(), weights
    if not weighted:
        return None, None
    all_weights = _abi.view(got.extra, torch.float32, (got.rows, top_k), step.keep(got.x), device)
    return None, all_weights.gather(1, choice.clamp(min=0).long()[:, None])[:, 0].where(choice >= 0, 0)


def announced_counts(handle: Handle, local_experts: list[int]) -> list[int]:
    """Adds up the sources' num_tokens_per_expert, which each row has brought along as its extra tensor."""
    step, sources = handle._step, handle.source_rank
    got, shape = step.rows, step.shape
    counts = _abi.view(got.extra, torch.int32, (got.rows, shape.experts), step.keep(got.x), shape.device)
    first_rows = sources.diff(prepend=sources.new_full((1,), -1)) != 0
    return list(counts[first_rows][:, local_experts].sum(0).tolist())


def counts_by_source(got: _abi.Rows, counts: list[int], ranks: int) -> list[list[int]]:
    """Returns each local expert's number of rows from each rank. Its rows are sorted by their source."""
    sources, table, start = memoryview(ctypes.string_at(got.source, 4 * got.rows)).cast("i"), [], 0
    for count in counts:
        by_rank, end = [0] * ranks, start + count
        while start < end:
            stop = bisect.bisect_right(sources, sources[start], start, end)
            by_rank[sources[start]], start = stop - start, stop
        table.append(by_rank)
    return table


def pad(rows: Any, count: int, value: int = 0) -> Any:
    """Extends a tensor to so many rows. None, and any tensor if count is 0, stay as they are."""
    if rows is None or not count:
        return rows
    return torch.cat([rows, torch.full((count - len(rows), *rows.shape[1:]), value, dtype=rows.dtype, device=rows.device)])


def pair(rows: torch.Tensor, scales: torch.Tensor | None) -> Any:
    return rows if scales is None else (rows, scales)
