"""serry as an ep_implementation of transformers. Its experts have no replicas, so a loss stops the model."""

from __future__ import annotations

import weakref
from types import ModuleType
from typing import Any

import torch

from .._private import step_aside
from ..ep import Buffer

_buffers: weakref.WeakValueDictionary[tuple[Any, int], Buffer] = weakref.WeakValueDictionary()  # by group and number of experts
_next_layer: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()  # by group
_LAYER_NUMBERS = 65535


def register(expert_parallel: ModuleType) -> None:
    if hasattr(getattr(expert_parallel, "EPImplementationInterface", None), "register"):
        expert_parallel.EPImplementationInterface.register("serry", Implementation)
    else:
        step_aside("transformers.distributed.expert_parallel", 'ep_implementation="serry" is not known')


class Implementation:
    """Brings one module of experts its tokens. All modules of a group share one buffer."""

    needs_shared_batch = False

    def __init__(self, experts: Any, ep_mesh: Any, tp_mesh: Any) -> None:
        self._experts, self._forward, self._ep_mesh, self._tp_mesh = experts, experts.forward, ep_mesh, tp_mesh
        self._buffer: Buffer | None = None
        group = ep_mesh.get_group()  # its ranks wrap their modules in the same order
        self._layer = _next_layer.get(group, 0)
        _next_layer[group] = (self._layer + 1) % _LAYER_NUMBERS

    def __call__(self, x: torch.Tensor, ids: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        from torch.distributed.tensor import DTensor, Replicate, Shard

        if self._buffer is None:
            key = self._ep_mesh.get_group(), self._experts.num_experts * self._ep_mesh.size()
            self._buffer = _buffers.get(key) or _buffers.setdefault(key, Buffer(key[0], num_experts=key[1], strict=True))
        mesh, tokens = self._tp_mesh, (x, ids.long(), weights.float())
        if mesh.size() == 1:
            return self._buffer.run(*tokens, self._compute, layer=self._layer)[0]
        # These ranks have the same tokens, so each sends a part of them.
        x_part, ids, weights = (DTensor.from_local(t, mesh, [Replicate()]).redistribute(mesh, [Shard(0)]).to_local() for t in tokens)
        out, _ = self._buffer.run(x_part, ids, weights, self._compute, layer=self._layer)
        return DTensor.from_local(out, mesh, [Shard(0)], shape=x.shape, stride=out.stride()).full_tensor()

    def _compute(self, rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
        """A rank without rows computes a row of zeros, because FSDP reduces only the gradients of experts that were used."""
        used = rows if len(rows) else torch.cat([rows, rows.new_zeros((1, rows.shape[1]))])
        ids = torch.repeat_interleave(torch.tensor(counts if len(rows) else [1], device=rows.device), output_size=len(used))
        return self._forward(used, ids[:, None], used.new_ones((len(used), 1)))[: len(rows)].to(rows.dtype)
