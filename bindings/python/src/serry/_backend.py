"""The backend ``serry`` of torch.distributed: how its groups are made."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Backend as _C10dBackend

from . import _attached, _loader, _losses, _native, _private, _rendezvous

__all__ = ["Options", "create"]


@dataclass
class Options:
    """What can be chosen for a group: ``init_process_group("serry", pg_options=serry.Options(...))``, and in new_group."""

    capacity: int = 0
    """How many ranks there can ever be; 0: as many as begin, or as serry run --nnodes MIN:MAX allows. Only for the default group."""
    on_failure: Literal["stop", "raise", "continue"] | None = None
    """``"raise"``: when ranks die, an operation fails with :class:`serry.RankLost` on all survivors alike. ``"stop"``: so do all later
    ones, until :func:`serry.resume` or :func:`serry.shrink`. ``"continue"``: it is done over the survivors. None: as in the group that
    this one is a part of, or as SERRY_ON_FAILURE says; otherwise ``"stop"`` for the groups of a DeviceMesh, and ``"raise"`` for others.
    The groups of a sharded model always stop."""
    active_ranks: torch.Tensor | None = None
    """int32, [size of the group] or more, in host memory: shows 1 for each active rank and 0 for the others, from now on. It
    changes only inside calls for this group, and is equal on all survivors after a collective."""
    rejoin: bool | None = None
    """Whether this process takes the place of a rank in a running world. None: as SERRY_REJOIN says, for a process's first world."""
    load_experts: Callable[[str, list[int]], object] | None = None
    """``load_experts(name, experts)`` loads the weights of this rank's experts, in place of those that it has
    loaded under that name before: see :meth:`serry.ep.Buffer.load_experts`. In a replacement, it runs inside
    init_process_group, before the others wait and outside the timeout. Only for the default group."""

    def __post_init__(self) -> None:
        if self.load_experts is not None and not callable(self.load_experts):
            raise TypeError(f"serry.Options: load_experts must be a function, but is {self.load_experts!r}")
        if self.on_failure is not None:
            self.on_failure = _losses.mode("serry.Options: on_failure", self.on_failure)
        if self.capacity < 0:
            raise ValueError(f"serry.Options: capacity must not be negative, but is {self.capacity}")
        t = self.active_ranks
        if t is not None and not (isinstance(t, torch.Tensor) and t.dtype == torch.int32 and t.device.type == "cpu" and t.dim() == 1 and t.is_contiguous()):
            got = f"{t.dtype}, {list(t.shape)}, on {t.device}" if isinstance(t, torch.Tensor) else f"a {type(t).__name__}"
            raise ValueError(f"serry.Options: active_ranks must be a contiguous one-dimensional int32 CPU tensor, but got {got}")


def create(about: Any, options: Any = None, *, host: str | None = None, engine: int = 0) -> Any:
    """Makes the group that torch describes, and waits for its other members.

    Args:
        about: torch's DistributedBackendOptions: store, group_rank, group_size, timeout, group_id, global_ranks_in_group (empty for
            the default group).
        options: an :class:`Options`, or None.
        host: the address at which other hosts reach this process, if the program has chosen one.
        engine: the handle of a transfer engine whose listeners a new world shares, or 0.

    Returns:
        The c10d Backend.
    """
    native = _native.load()
    if options is None or isinstance(options, _C10dBackend.Options):  # those of another device's backend
        options = Options()
    elif not isinstance(options, Options):
        raise TypeError(f"serry: pg_options must be a serry.Options, not {type(options).__name__}")
    shown = options.active_ranks
    if shown is not None and len(shown) < about.group_size:
        raise ValueError(f"serry.Options: active_ranks has {len(shown)} elements, but the group has {about.group_size} ranks")
    s = native.Settings()
    s.name, s.timeout, s.engine = about.group_id, about.timeout, engine
    ranks = list(about.global_ranks_in_group)
    parent = _default(native) if ranks else None
    choices = {"stop": native.Choice.STOP, "raise": native.Choice.GO_ON, "continue": native.Choice.GO_ON}
    if parent is not None and max(ranks) < parent.ranks:
        if shown is not None and ranks != sorted(ranks):
            raise ValueError("serry.Options: active_ranks cannot be used with sort_ranks=False; call serry.active_ranks(group) instead")
        s.mode = {None: native.Mode.DEFAULT, "continue": native.Mode.CONTINUE}.get(options.on_failure, native.Mode.RAISE)
        s.choice = choices.get(options.on_failure, parent.settings.choice)
        if parent.is_subgroup:  # after shrink_group, torch uses the names of earlier groups again
            s.name = f"{parent.settings.name}/{s.name}"
        s.rejoin = s.name.isdecimal() and int(s.name) < _attached.unpack(parent.attached())[0]
        backend = parent.group(ranks, s)
        if not backend.open:
            return backend
    else:
        on_failure = options.on_failure or _losses.from_environment()
        s.mode = native.Mode.CONTINUE if on_failure == "continue" else native.Mode.RAISE
        s.choice = choices.get(on_failure, native.Choice.NONE)
        if getattr(about, "enable_reconfigure", False):  # from torch 2.14 on: who is in it, its reconfigure will say
            if options.capacity or shown is not None:
                raise ValueError("serry.Options: capacity and active_ranks cannot be used with enable_reconfigure, because each reconfigure renumbers the ranks")
            s.via = _rendezvous.route(about.store, host)
            return native.Backend.apart(about.store, about.group_rank, about.group_size, s)
        place = _rendezvous.locate(about.store, about.group_id, about.group_rank, about.group_size, rejoin=options.rejoin, host=host)
        s.capacity, s.name, s.rejoin = options.capacity, place.name, place.rejoin
        s.peers, s.via, s.keep = place.peers, place.via, place.keep
        if about.group_rank and not dist.is_initialized():
            s.store_port = _rendezvous.port_of_rank_0(about.store)
        s.load_experts = _loader.address_of(options.load_experts)
        with _loader.reraising():
            backend = native.Backend.join(place.store, about.group_rank, about.group_size, s)
        _rendezvous.entered(place)
        if backend.replacement:  # the others have called boundary
            _losses.handled()
    if shown is not None:
        backend.mirror(shown)
    return backend


def _default(native: Any) -> Any:
    """The default group, if that is serry's."""
    return native_group(dist.group.WORLD, native) if dist.is_initialized() else None


def native_group(group: Any, native: Any) -> Any:
    """serry's part of a process group, or None."""
    if isinstance(backend := _private.unwrap(group), native.Backend):
        return backend
    return next((backend for backend in _private.backends(group) if isinstance(backend, native.Backend)), None)


def timeout_of(seconds: float | timedelta | None) -> timedelta:
    """A timeout for the native part, where 0 is the group's."""
    if seconds is None:
        return timedelta(0)
    return seconds if isinstance(seconds, timedelta) else timedelta(seconds=seconds)
