"""Finds out which groups carry the shards of a model, and whether a loss has left those shards at different steps.

The rule by which such groups stay failed is in bindings/torch/stopping.hpp.
"""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType, ModuleType
from typing import Any

import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.weak import WeakIdKeyDictionary

from . import _native
from ._private import step_aside, world_state

BackendOf = Callable[[Any], Any]
"""Returns serry's backend of a process group, or None."""

_EFFECT = 'a sharded model needs on_failure="stop"'


@dataclass
class _Sharded:
    """A mesh over which something is sharded."""

    ranks: tuple[int, ...] | None
    """None if its groups are not serry's, or were destroyed by a shrink."""
    steps: int = 0
    """Of optimizers, since the last admission."""
    torn: bool = False
    """The survivors of a loss have made different numbers of steps."""


_sharded = WeakIdKeyDictionary()  # from a mesh to its _Sharded


def _backends(backend_of: BackendOf, mesh: Any) -> list[Any]:
    names = getattr(mesh, "_dim_group_names", None) or ()
    found = (backend_of(group) for group, name in world_state("pg_names", dict, _EFFECT).items() if name in names)
    return [backend for backend in found if backend is not None]


def _mark_sharded(backend_of: BackendOf, mesh: Any) -> None:
    """Marks the groups of a mesh. If it has all ranks, its survivors agree through the default group."""
    backends = _backends(backend_of, mesh)
    _sharded[mesh] = _Sharded(tuple(sorted(mesh.mesh.flatten().tolist())) if backends else None)
    if not backends:
        return
    _count_steps()
    _stop(backends)
    _mark_flattened(backend_of, mesh)
    if mesh.size() == dist.get_world_size() and (default := backend_of(None)) is not None:
        default.mark_spans_shards()


def _mark_flattened(backend_of: BackendOf, mesh: Any) -> None:
    """Marks the flattened meshes within a sharded one. DTensor uses their groups to merge its collectives."""
    root = mesh._get_root_mesh() if hasattr(mesh, "_get_root_mesh") else mesh
    for flat in getattr(root, "_flatten_mapping", {}).values():
        if set(flat.mesh.flatten().tolist()) <= set(_sharded[mesh].ranks or ()):
            _stop(_backends(backend_of, flat))


def _stop(backends: list[Any]) -> None:
    """Makes groups stay failed after a loss, whatever the program has chosen."""
    for backend in backends:
        backend.mark_sharded()
    if any(backend.settings.choice == _native.load().Choice.GO_ON for backend in backends):
        _warn_of_choice()


@functools.cache
def _warn_of_choice() -> None:
    warnings.warn(
        "serry: on_failure does not apply to the groups of a sharded model, which stay failed after a loss. "
        "For collectives that go on without a lost rank, make another group with new_group",
        stacklevel=2,
    )


def _called_by_transformers() -> bool:
    """transformers makes meshes only to split a model, and not all of its ways to do that use DTensors."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and (package := str(frame.f_globals.get("__name__")).partition(".")[0]) in ("serry", "torch"):
        frame = frame.f_back
    return package == "transformers"


def watch_meshes(backend_of: BackendOf, device_mesh: ModuleType) -> None:
    """Tells the adapter which groups a DeviceMesh uses."""
    kind: Any = getattr(device_mesh, "DeviceMesh", None)
    if not hasattr(kind, "from_group") or "_dim_group_names" not in getattr(getattr(kind.get_group, "__code__", None), "co_names", ()):
        step_aside("torch.distributed.device_mesh.DeviceMesh", _EFFECT)
        return

    def marking(make: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(make)
        def make_and_mark(*args: Any, **kwargs: Any) -> Any:
            result = make(*args, **kwargs)
            mesh = args[0] if result is None else result
            backends = _backends(backend_of, mesh)
            for backend in backends:
                backend.mark_in_mesh()
            if backends and _called_by_transformers():
                _mark_sharded(backend_of, mesh)
            return result

        return make_and_mark

    kind.__init__, kind.from_group = marking(kind.__init__), staticmethod(marking(kind.from_group))
    if hasattr(kind, "_unflatten"):  # it makes groups after its constructor
        kind._unflatten = marking(kind._unflatten)
    if hasattr(kind, "_flatten"):
        plain_flatten = kind._flatten

        @functools.wraps(plain_flatten)
        def flatten(*args: Any, **kwargs: Any) -> Any:
            flat = plain_flatten(*args, **kwargs)
            for mesh in list(_sharded):
                _mark_flattened(backend_of, mesh)
            return flat

        kind._flatten = flatten


def watch_tensors(backend_of: BackendOf, api: ModuleType) -> None:
    """Tells the adapter of each mesh that has a DTensor which is not replicated, and keeps torn ones out of checkpoints."""
    from torch._subclasses.fake_tensor import unset_fake_temporarily
    from torch.utils._python_dispatch import _disable_current_modes

    kind: Any = getattr(api, "DTensor", None)
    if not {"__init__", "__create_write_items__"} <= vars(kind or object).keys():
        step_aside("torch.distributed.tensor.DTensor", _EFFECT)
        return
    plain_init, plain_items = kind.__init__, kind.__create_write_items__

    @functools.wraps(plain_init)
    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        plain_init(self, *args, **kwargs)
        if (mesh := self.device_mesh) not in _sharded and _is_split(self):
            with _disable_current_modes(), unset_fake_temporarily():  # a compiler may be tracing
                _mark_sharded(backend_of, mesh)

    @functools.wraps(plain_items)
    def write_items(self: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        if self.device_mesh in _sharded and _sharded[self.device_mesh].torn:
            raise RuntimeError(
                f"serry: the survivors have applied different numbers of optimizer steps to {name!r}, so the checkpoint would mix "
                "two steps. Restart from the last checkpoint, and call dist.barrier() before each optimizer.step()"
            )
        return plain_items(self, name, *args, **kwargs)

    kind.__init__, kind.__create_write_items__ = init, write_items


def _is_split(tensor: Any) -> bool:
    return any(not p.is_replicate() and tensor.device_mesh.size(dim) > 1 for dim, p in enumerate(tensor.placements))


@functools.cache
def _count_steps() -> None:
    """Starts to count the steps of all optimizers, once."""

    def count(optimizer: Any, *_: Any) -> None:
        meshes = (getattr(p, "device_mesh", None) for group in optimizer.param_groups for p in group["params"])
        for mesh in {id(mesh): mesh for mesh in meshes if mesh is not None}.values():
            if mesh in _sharded:
                _sharded[mesh].steps += 1

    register_optimizer_step_post_hook(count)


def forget_steps() -> None:
    """Starts all counts anew, as a replacement does."""
    for known in _sharded.values():
        known.steps = 0


def steps() -> dict[tuple[int, ...], int]:
    """Returns the optimizer steps of the meshes, by their ranks."""
    counts: dict[tuple[int, ...], int] = {}
    for known in _sharded.values():
        if known.ranks:
            counts[known.ranks] = max(counts.get(known.ranks, 0), known.steps)
    return counts


def shrunk(survivors: list[dict[tuple[int, ...], int] | None]) -> None:
    """Records that all meshes have lost their groups. survivors has what steps returned on each rank, or None for a lost one."""
    seen: dict[tuple[int, ...], set[int]] = {}
    for counts in survivors:
        for ranks, count in (counts or {}).items():
            seen.setdefault(ranks, set()).add(count)
    for known in _sharded.values():
        if known.ranks:
            known.ranks, known.torn = None, len(seen[known.ranks]) > 1
