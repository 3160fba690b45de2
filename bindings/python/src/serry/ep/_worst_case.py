"""Dispatches without blocks, and their combines, as breaks in a CUDA graph.

The number of received rows differs from step to step, and a graph needs fixed shapes. The outputs therefore have room for the worst case.
Each replay makes the eager call, and copies its results to the start of the outputs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from .. import _graphs
from . import _autograd, _checks, _rows
from ._kernels import EventOverlap


class Cell:
    """The handle of a captured dispatch. Each replay puts the eager call's handle into it, and that of the combine takes it out."""

    captured = True

    def __init__(self, tokens: int, top_k: int, worst: int, tables: dict[str, torch.Tensor], facts: dict[str, Any]) -> None:
        self.tokens, self.top_k, self.worst, self.rows = tokens, top_k, worst, 0
        self.live: Any = None
        vars(self).update(tables, **facts)


def dispatch(
    run: Callable[..., tuple[Any, ...]],
    x: Any,
    topk_idx: Any,
    topk_weights: Any,
    worst: int,
    expand: bool,
    tables: dict[str, int] | None = None,
    **facts: Any,
) -> tuple[Any, ...]:
    """Returns the rows, their experts, their weights, the handle and the event of a captured dispatch.

    run is the eager call, whose results start with the first three of these, and end with a handle and an event. tables names int32
    tensors of that handle, with their lengths. They and the facts become attributes of the cell.
    """
    rows, scales = _checks.tokens(x)
    ids, worst = _checks.topk_idx(topk_idx, len(rows), rows.device), _checks.number("num_worst_tokens", worst, 1)
    weights = None if topk_weights is None else _checks.weights(topk_weights, *ids.shape, on=rows.device)
    if _autograd.wanted(rows, weights):
        raise ValueError("an input requires a gradient, which a step in a CUDA graph does not have: capture it under torch.no_grad()")

    def like(t: torch.Tensor | None) -> torch.Tensor | None:
        return None if t is None else t.new_empty((worst, *t.shape[1:]))

    outputs = like(rows), like(scales), None if expand else like(ids), like(weights[:, 0] if expand and weights is not None else weights)
    made = {name: torch.empty(n, dtype=torch.int32, device=rows.device) for name, n in (tables or {}).items()}
    cell = Cell(len(rows), ids.shape[1], worst, made, facts)
    inputs, targets = _graphs.weak((_rows.pair(rows, scales), ids, weights)), _graphs.weak(outputs)

    @torch.inference_mode()  # type: ignore[untyped-decorator]
    def replay() -> None:
        received, local_ids, row_weights, *_, cell.live, _ = run(inputs[0], topk_idx=inputs[1], topk_weights=inputs[2])
        results = *(received if isinstance(received, tuple) else (received, None)), local_ids, row_weights
        cell.rows = len(results[0])
        if cell.rows > worst:
            native = getattr(cell.live, "native", cell.live)
            native._step.refuse(f"the CUDA graph has room for {worst} rows, but {cell.rows} have arrived")
        for target, result, padding in zip(targets, results, (0, 0, -1, 0), strict=True):
            if target is not None:
                target[: cell.rows] = result
                target[cell.rows :] = padding
        for name, table in made.items():
            table.copy_(getattr(cell.live, name))

    _graphs.add_break(replay)
    assert outputs[0] is not None
    return _rows.pair(outputs[0], outputs[1]), outputs[2], outputs[3], cell, EventOverlap()


def combine(run: Callable[..., Any], x: Any, cell: Any, topk_weights: Any, bias: Any) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Returns the sums and the summed weights of a captured combine. run is the eager call."""
    if not isinstance(cell, Cell):
        raise ValueError("in a CUDA graph, handle must come from a dispatch in that graph")
    rows = _checks.results("x", x, (cell.worst,), x.device)
    out, summed = rows.new_empty((cell.tokens, rows.shape[1])), None
    if topk_weights is not None:
        summed = rows.new_empty((cell.tokens, cell.top_k if topk_weights.dim() == 1 else topk_weights.shape[1]), dtype=torch.float32)
    results, weights, biases, *targets = _graphs.weak((rows, topk_weights, bias, out, summed))

    @torch.inference_mode()  # type: ignore[untyped-decorator]
    def replay() -> None:
        live, cell.live = cell.live, None
        sums = run(results[: cell.rows], live, None if weights is None else weights[: cell.rows], biases)
        for target, result in zip(targets, sums[:2], strict=True):
            if target is not None:
                target.copy_(result)

    _graphs.add_break(replay)
    return out, summed
