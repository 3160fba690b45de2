"""Computes experts on a CPU so that a loss changes no bit of their results.

A matrix product chooses its order of summation by its shape, and some libraries also by the alignment of its
memory. All rows of one source for one expert go to one replica, so a call for just those rows is the same
whichever ranks are lost or slow, and whichever replica makes it.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any

import torch

from ..ep import in_blocks

Expert = Callable[[torch.Tensor], torch.Tensor]

ALIGNMENT = 64
"""In bytes. Every new tensor has it."""

# In a large group, an expert gets a few rows from each of many sources. One padded block of such rows takes
# about as long as five calls with one row each. Only a source's own count and the group's size may decide that.
_POOLING_RANKS, _FEW_ROWS, _BLOCK_ROWS = 16, 8, 16

_STANDARD_IMPLEMENTATIONS = ("auto", "grouped_mm", "batched_mm")


def by_source(expert: Expert, rows: torch.Tensor, counts: Sequence[int], capacity: int = 0) -> list[torch.Tensor]:
    """Returns the results for one expert's rows, in parts. counts has an element for each rank, lost or not.

    capacity is the size to which the group may grow, because growth must not change a call either.
    """
    sizes, pools = [count for count in counts if count], max(len(counts), capacity) >= _POOLING_RANKS
    if pools and max(sizes) < _FEW_ROWS:
        return [in_blocks(expert, rows, _BLOCK_ROWS)]
    parts = rows.split_with_sizes(sizes) if len(sizes) > 1 else [rows]
    if not pools or min(sizes) >= _FEW_ROWS:
        return [expert(_aligned(part)) for part in parts]
    few = [part for part in parts if len(part) < _FEW_ROWS]
    pooled = iter(in_blocks(expert, torch.cat(few), _BLOCK_ROWS).split_with_sizes([len(part) for part in few]))
    return [next(pooled) if len(part) < _FEW_ROWS else expert(_aligned(part)) for part in parts]


def is_plain(tensor: torch.Tensor) -> bool:
    """Reports whether a tensor is no subclass, as quantized ones are."""
    return type(tensor) in (torch.Tensor, torch.nn.Parameter)


def _aligned(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.clone() if tensor.data_ptr() % ALIGNMENT else tensor


def experts_of(module: Any, forward: Callable[..., torch.Tensor]) -> Callable[[int], Expert]:
    """Returns a function that gives a module's expert by its index.

    forward is the module's own. It takes about as long to find an expert's rows as a small expert takes to compute
    one, so it is used only if transformers would not compute the module from its common interface either.
    """
    names = ("gate_up_proj" if module.has_gate else "up_proj", "down_proj")
    if not _is_standard(module) or not all(is_plain(getattr(module, name)) for name in names):
        return lambda index: functools.partial(_through_forward, forward, index)
    ups, downs = (getattr(module, name) if module.is_transposed else getattr(module, name).mT for name in names)
    biases = [getattr(module, f"{name}_bias") for name in names] if module.has_bias else None
    activation, dtype = module._apply_gate if module.has_gate else module.act_fn, ups.dtype

    def expert(index: int) -> Expert:
        up, down = _aligned(ups[index]), _aligned(downs[index])

        def compute(rows: torch.Tensor) -> torch.Tensor:
            inner = torch.mm(rows if rows.dtype == dtype else rows.to(dtype), up)
            inner = activation(inner.add_(biases[0][index]) if biases else inner)
            results = torch.mm(inner if inner.dtype == dtype else inner.to(dtype), down)
            return results.add_(biases[1][index]) if biases else results

        return compute

    return expert


def _through_forward(forward: Callable[..., torch.Tensor], index: int, rows: torch.Tensor) -> torch.Tensor:
    return forward(rows, torch.full((len(rows), 1), index, device=rows.device), rows.new_ones((len(rows), 1)))


def _is_standard(module: Any) -> bool:
    """Reports whether a module's forward leads to one of transformers' own implementations for plain experts."""
    if not _has_common_dispatch(type(module).forward) or getattr(module, "has_post_expert_norm", False):
        return False
    return module.config._experts_implementation in _STANDARD_IMPLEMENTATIONS


@functools.cache
def _has_common_dispatch(forward: Any) -> bool:
    """Quantized experts have the same decorator, but with implementations of their own."""
    from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

    variables = inspect.getclosurevars(forward).nonlocals if inspect.isfunction(forward) else {}
    return variables.get("experts_interface") is ALL_EXPERTS_FUNCTIONS
