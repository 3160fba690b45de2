"""Lets torch.distributed.checkpoint work in a group that has lost ranks.

Its coordinator gathers a plan, and then a result, from every rank. A rank that was lost before the call gets an empty plan, and the lowest
survivor coordinates if the chosen rank is lost. That gives a whole checkpoint only if the state is replicated, so anything else is refused.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from types import ModuleType
from typing import Any

import torch.distributed as dist

from . import _private


def allow_lost_ranks(backend_of: Callable[[Any], Any], utils: ModuleType) -> None:
    """Changes the class through which checkpoints communicate. backend_of returns serry's backend of a process group, or None."""
    wrapper: Any = getattr(utils, "_DistWrapper", None)
    if not hasattr(wrapper, "gather_object") or not hasattr(utils, "_wrap_exception"):
        _private.step_aside("torch.distributed.checkpoint.utils._DistWrapper", "checkpoints need serry.shrink after the loss of a rank")
        return
    plain_init, plain_gather = wrapper.__init__, wrapper.gather_object

    @functools.wraps(plain_init)
    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        plain_init(self, *args, **kwargs)
        group = self.group or dist.group.WORLD
        if not self.use_dist or type(group) is not dist.ProcessGroup or (backend := backend_of(group)) is None:
            return
        self._shrunk = group is dist.group.WORLD and backend.is_subgroup
        self._lost = backend.barrier(dist.BarrierOptions()).lost
        if self.coordinator_rank in self._lost:
            self.coordinator_rank = min(set(range(backend.ranks)).difference(self._lost))
            self.global_coordinator_rank = dist.get_global_rank(group, self.coordinator_rank)
            self.is_coordinator = self.rank == self.coordinator_rank

    @functools.wraps(plain_gather)
    def gather_object(self: Any, *args: Any, **kwargs: Any) -> Any:
        parts = plain_gather(self, *args, **kwargs)
        if parts is None or not hasattr(self, "_lost") or parts[self.rank] is None:
            return parts
        stopped = any(b is not None and b.stopped for b in map(backend_of, _private.world_state("pg_map", dict, "")))
        survivors = [part for part in parts if part is not None]
        for rank in [rank for rank, part in enumerate(parts) if part is None]:
            try:
                if rank not in self._lost:
                    raise RuntimeError(f"serry: group rank {rank} was lost during the checkpoint; repeat the call")
                parts[rank] = _empty_part(rank, survivors, stopped)
            except RuntimeError as error:  # the coordinator raises it on all ranks
                parts[rank] = utils._wrap_exception(error)
        if self._shrunk and (name := _incomplete(survivors)):
            why = f"serry: the survivors lack a part of {name!r}, so it cannot be saved. Restart from the last checkpoint"
            parts[self.rank] = utils._wrap_exception(RuntimeError(why))
        return parts

    wrapper.__init__, wrapper.gather_object = init, gather_object


def _incomplete(parts: list[Any]) -> str | None:
    """Returns the name of a tensor that the ranks' plans for saving do not cover. torch does not check that for a single rank."""
    from torch.distributed.checkpoint.planner import SavePlan

    if not all(isinstance(part, SavePlan) and getattr(part, "usable", True) for part in parts):
        return None
    chunks: dict[tuple[str, int], dict[Any, int]] = {}
    for item in (item for plan in parts for item in plan.items if item.tensor_data is not None):
        sizes = chunks.setdefault((item.index.fqn, math.prod(item.tensor_data.size)), {})
        chunk = item.tensor_data.chunk
        sizes[tuple(chunk.offsets), tuple(chunk.sizes)] = math.prod(chunk.sizes)
    return next((name for (name, elements), sizes in chunks.items() if sum(sizes.values()) < elements), None)


def _empty_part(rank: int, survivors: list[Any], stopped: bool) -> Any:
    """Returns what stands for a lost rank among the plans or results of the survivors."""
    from torch.distributed.checkpoint.planner import LoadPlan, SavePlan

    if all(isinstance(part, LoadPlan) for part in survivors):
        return LoadPlan([])
    if not all(isinstance(part, SavePlan) for part in survivors):
        return []
    contents = {frozenset((item.index.fqn, item.index.offset) for item in plan.items) for plan in survivors}
    if len(contents) > 1 or stopped:
        raise RuntimeError(f"serry: group rank {rank} is lost, and the state is not the same on all ranks, so the checkpoint would lack "
                           "its part. Restart from the last checkpoint, or call serry.shrink() if that part is not needed")  # fmt: skip
    return SavePlan([], planner_data={})
