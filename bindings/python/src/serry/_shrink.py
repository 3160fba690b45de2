"""``shrink_group`` without a living store.

After the backend's shrink torch clones the store of the old group, and a clone of a TCPStore connects anew: to rank 0, whose death
may be why the group shrinks. So the new group shares the connection, as those of new_group do.
"""

from __future__ import annotations

from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import Backend

from . import _private

_EFFECT = "shrink_group needs the process that serves the store to be alive"


class _Shared(dist.PrefixStore):
    def clone(self) -> dist.Store:
        return self


def shrink(backend: Any, *args: Any, **kwargs: Any) -> Any:
    """The method of the native Backend that shrink_group calls."""
    smaller = Backend.shrink(backend, *args, **kwargs)  # type: ignore[attr-defined]
    groups = _private.world_state("pg_map", dict, _EFFECT)
    for group in [g for g in groups if any(b is backend for b in _private.backends(g))]:
        match groups[group]:
            case (_, _Shared()):
                pass
            case (name, dist.Store() as store):
                groups[group] = name, _Shared("shrunk", store)
            case _:
                _private.step_aside("torch.distributed.distributed_c10d._world.pg_map", _EFFECT)
    return smaller
