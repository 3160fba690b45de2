"""Finds the serry group behind a torch process group, or makes one beside it."""

from __future__ import annotations

import functools
from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout

from .. import _backend, _losses, _native, _private
from ..errors import Code
from ._errors import Deadlock


def join(store: dist.Store, name: str, rank: int, size: int, timeout: timedelta, rejoin: bool | None = False) -> Any:
    """Makes a world of the processes that call this with the same store and name, and returns its backend. rejoin is as in Options."""
    about = SimpleNamespace(store=store, group_id=name, group_rank=rank, group_size=size, timeout=timeout, global_ranks_in_group=[])
    return _backend.create(about, _backend.Options(on_failure="continue", rejoin=rejoin))


def subgroup(world: Any, members: list[int], name: str, timeout: timedelta = timedelta(0), exists: bool = False) -> Any:
    """Returns the backend of a group of some ranks of a world. Only they call this. A timeout of 0 is the world's.

    A replacement passes exists for a group that the others have made before it came.
    """
    settings = _native.load().Settings()
    settings.rejoin = exists
    settings.name, settings.mode, settings.timeout = name, _native.load().Mode.CONTINUE, timeout
    try:
        return world.group(members, settings)
    except dist.DistBackendError as error:
        if (failure := world.failure()) and failure["code"] == Code.DEADLOCK:
            raise Deadlock(str(error)) from None
        raise


def is_over(world: Any) -> bool:
    """Reports whether the other ranks have gone on without this one."""
    try:
        world.resume()  # there is nothing to resume in the mode "continue"
    except dist.DistBackendError:
        return True
    return False


def backend_of(group: Any) -> tuple[Any, bool]:
    """Returns a backend with the ranks of a group, and whether it is a new world, which the caller must shut down."""
    if group is None:
        group = dist.group.WORLD
        if group is None:
            raise RuntimeError("serry.ep: the default process group is not initialized; call init_process_group first")
    native = _native.load()
    if isinstance(_private.unwrap(group), native.Backend):
        return _private.unwrap(group), False
    if not isinstance(group, dist.ProcessGroup):
        raise TypeError(f"serry.ep: group must be a process group that this rank is a member of, but is {group!r}")
    backend = _backend.native_group(group, native)
    members = dist.get_process_group_ranks(group)
    if backend is not None and members == sorted(members):  # the library numbers ranks in ascending order
        return backend, False
    # The private function also knows the store of a group that is written in Python.
    store = getattr(dist.distributed_c10d, "_get_process_group_store", dist.ProcessGroup.get_group_store)(group)
    return join(store, f"ep/{group.group_name}", group.rank(), group.size(), _timeout(group)), True


def stopping(group: Any) -> Callable[[], bool]:
    """Returns a function that tells whether a process group stops after a loss. That can change, for example when a model is sharded."""
    if (backend := _backend.native_group(group or dist.group.WORLD, _native.load())) is not None:
        return functools.partial(getattr, backend, "stops")  # each step calls it, and this runs no Python
    return functools.partial(bool, _losses.from_environment() == "stop")


def _timeout(group: Any) -> timedelta:
    for backend in _private.backends(group):
        if timeout := getattr(getattr(backend, "options", None), "_timeout", None):
            return timedelta(seconds=timeout.total_seconds())
    return timedelta(seconds=default_pg_timeout.total_seconds())
