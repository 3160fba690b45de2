"""Placement of experts on ranks, from their loads. See docs/reference/placement.md."""

from __future__ import annotations

import ctypes
from ctypes import c_double, c_uint32, c_void_p
from typing import Literal

import torch

from .ep import _abi

__all__ = ["rebalance_experts"]

_ALGORITHMS = {"cover": 0, "deepseek": 1}
_MAX_SLOTS = 1 << 17


class _Problem(ctypes.Structure):
    """serry_eplb_problem."""

    _fields_ = [
        *((name, c_uint32) for name in ("size", "algorithm", "experts", "places", "ranks", "hosts", "groups", "reserved")),
        *((name, c_void_p) for name in ("loads", "current", "active")),
        ("tolerance", c_double),
    ]


def _on_host(name: str, value: torch.Tensor | None, dtype: torch.dtype, shape: tuple[int, ...]) -> torch.Tensor | None:
    if value is None:
        return None
    tensor = torch.as_tensor(value)
    if tuple(tensor.shape) != shape:
        raise ValueError(f"rebalance_experts: {name} has the shape {list(tensor.shape)}, want {list(shape)}")
    return tensor.to("cpu", dtype).contiguous()


def rebalance_experts(
    weight: torch.Tensor,
    num_replicas: int,
    num_groups: int,
    num_nodes: int,
    num_gpus: int,
    old_phy2log: torch.Tensor | None = None,
    *,
    algorithm: Literal["cover", "deepseek"] = "cover",
    active_ranks: torch.Tensor | None = None,
    tolerance: float = 0.02,
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Places the experts of each layer in num_replicas slots, which are divided equally among num_gpus ranks on num_nodes hosts.

    "cover" first gives every expert a replica on a second rank (a second host if there is one), then balances, and moves few experts
    from old_phy2log. "deepseek" is DeepSeek's EPLB, which only balances, and alone uses num_groups. Equal arguments give equal results
    on every machine.

    Args:
        weight: [layers, experts], the load of each expert. A layer whose loads are all zero counts as evenly loaded.
        old_phy2log: [layers, num_replicas], the present placement.
        active_ranks: [num_gpus], 0 for a rank that is lost. Its slots get -1.
        tolerance: the share of the balance that may be given up to move fewer experts. 1 moves experts only to restore replicas.

    Returns:
        Three int64 CPU tensors. phy2log [layers, num_replicas] has the expert in each slot. log2phy [layers, experts, most replicas]
        has each expert's slots, padded with -1. logcnt [layers, experts] counts them.

    Raises:
        ValueError: a load is negative or not finite, the slots do not suffice, or a shape is wrong.
    """
    loads = torch.as_tensor(weight).detach().to("cpu", torch.float64).contiguous()
    if loads.dim() != 2 or loads.numel() == 0:
        raise ValueError(f"rebalance_experts: weight has the shape {list(loads.shape)}, want [layers, experts]")
    if algorithm not in _ALGORITHMS:
        raise ValueError(f"rebalance_experts: algorithm is {algorithm!r}, want 'cover' or 'deepseek'")
    counts = {"num_replicas": num_replicas, "num_groups": num_groups, "num_nodes": num_nodes, "num_gpus": num_gpus}
    for name, n in counts.items():
        if not 1 <= n <= _MAX_SLOTS:
            raise ValueError(f"rebalance_experts: {name} is {n}, want 1 to {_MAX_SLOTS}")
    layers, experts = loads.shape
    old = _on_host("old_phy2log", old_phy2log, torch.int32, (layers, num_replicas))
    active = _on_host("active_ranks", active_ranks, torch.bool, (num_gpus,))

    problem = _Problem(ctypes.sizeof(_Problem), _ALGORITHMS[algorithm], experts, num_replicas, num_gpus, num_nodes, num_groups)
    problem.active, problem.tolerance = _abi.pointer(active), tolerance
    phy2log, error = torch.empty(layers, num_replicas, dtype=torch.int32, device="cpu"), _abi.Error()
    for layer in range(layers):
        problem.loads, problem.current = loads[layer].data_ptr(), None if old is None else old[layer].data_ptr()
        if _abi.load().serry_eplb(ctypes.byref(problem), c_void_p(phy2log[layer].data_ptr()), ctypes.byref(error)):
            raise ValueError(f"rebalance_experts: layer {layer}: {error.text.decode().removeprefix('serry: ')}")
    return phy2log.long(), *_inverse(phy2log.long(), experts)


def _inverse(phy2log: torch.Tensor, experts: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns log2phy and logcnt."""
    ids, slots = (phy2log % (experts + 1)).sort(stable=True)  # empty slots come last, as one more expert
    count = ids.new_zeros(len(ids), experts + 1).scatter_add_(1, ids, torch.ones_like(ids))
    ordinal = torch.arange(ids.shape[1], device="cpu") - (count.cumsum(1) - count).gather(1, ids)
    log2phy = ids.new_full((len(ids), experts, int(count[:, :experts].max())), -1)
    held = ids < experts
    log2phy[held.nonzero()[:, 0], ids[held], ordinal[held]] = slots[held]
    return log2phy, count[:, :experts].contiguous()
