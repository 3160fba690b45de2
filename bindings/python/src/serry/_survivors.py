"""Makes the survivors of a loss the default group, with the ranks 0 to n-1."""

from __future__ import annotations

import contextlib
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from . import _meshes, _private
from ._control import _of
from .errors import RankLost

_EFFECT = "the default group keeps its old rank numbers in places after serry.shrink"


def shrink() -> list[int]:
    """Replaces the default group with one of the survivors, which have new ranks from 0 on. All survivors call it.

    If no rank is lost, it only resumes the default group. Otherwise all other groups are destroyed, so wrappers, meshes and samplers
    must be made again. It also works without rank 0 and its store, and if more ranks die meanwhile.

    Returns:
        The ranks that the survivors had before, in their new order. That is the same on all of them.
    """
    backend = _of(None)
    if not hasattr(dist, "shrink_group"):
        raise RuntimeError(f"serry.shrink needs torch 2.10 or later, and this is {torch.__version__}")
    if any(other is not backend for other in _private.backends(dist.group.WORLD)):
        raise ValueError(f"serry.shrink needs a default group that has only the backend serry, but it has {dist.get_backend_config()}")
    size, devices = backend.ranks, dist.group.WORLD._device_types
    survivors = list(range(size))
    while True:
        lost, group_count = _agree(_of(None))
        with contextlib.suppress(RankLost):  # another rank has died, and all survivors start over
            if lost:
                dist.shrink_group(list(lost))
                survivors = [old for rank, old in enumerate(survivors) if rank not in lost]
                _complete(devices, group_count)
            elif len(survivors) == size or _compare_steps():
                return survivors


def _compare_steps() -> bool:
    """Finds the sharded models whose survivors are at different steps. It returns False if it has lost a rank."""
    counts: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(counts, _meshes.steps())
    if None in counts:
        return False
    _meshes.shrunk(counts)
    return True


def _agree(backend: Any) -> tuple[tuple[int, ...], int]:
    """Returns the lost ranks, and the most groups that a survivor has made."""
    options = dist.AllreduceOptions()
    options.reduceOp = dist.ReduceOp.MAX
    while True:
        if backend.info()["active"].bit_count() < backend.ranks:
            _abort_subgroups(backend)
        backend.resume()
        count = torch.tensor([_private.world_state("group_count", int, _EFFECT)], device="cpu")
        with contextlib.suppress(RankLost):
            work = backend.allreduce([count], options)
            work.wait()
            return work.lost, int(count)


def _abort_subgroups(default: Any) -> None:
    """Ends the waits of survivors in groups that have lost nobody. They would wait there for ranks that are in shrink."""
    for group in list(_private.world_state("pg_map", dict, _EFFECT)):
        for backend in _private.backends(group):
            if isinstance(backend, type(default)) and backend is not default:
                backend.abort()


def _complete(devices: list[torch.device], group_count: int) -> None:
    """Makes the result of shrink_group a default group like any other.

    torch maps its ranks to the old ones, and registers it for one device. It also begins to name groups anew, so that the meshes of a
    sharded model from before the loss would find other groups under their names.
    """
    world = dist.group.WORLD
    _private.world_state("pg_group_ranks", dict, _EFFECT)[world] = {rank: rank for rank in range(world.size())}
    distributed_c10d._world.group_count = group_count + 1
    for device in devices:
        if device not in world._device_types:
            world._register_backend(device, dist.ProcessGroup.BackendType.CUSTOM, _of(None))
