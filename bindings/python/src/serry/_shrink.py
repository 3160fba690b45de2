"""``shrink_group`` without a living store.

After the backend's shrink torch clones the store of the old group, and a clone of a TCPStore connects anew: to rank 0, whose death
may be why the group shrinks. So the new group shares the connection, as those of new_group do.
"""

from __future__ import annotations

from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import Backend
from torch.distributed import distributed_c10d


class _Shared(dist.PrefixStore):
    def clone(self) -> dist.Store:
        return self


def shrink(backend: Any, *args: Any, **kwargs: Any) -> Any:
    """The method of the native Backend that shrink_group calls."""
    smaller = Backend.shrink(backend, *args, **kwargs)  # type: ignore[attr-defined]
    groups = distributed_c10d._world.pg_map
    for group, (name, store) in list(groups.items()):
        if not isinstance(store, _Shared) and any(group._get_backend(d) is backend for d in group._device_types):
            groups[group] = name, _Shared("shrunk", store)
    return smaller
