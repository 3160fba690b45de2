"""Changes to functions of torch and accelerate that have no hook for other backends. Each applies only to serry's groups."""

from __future__ import annotations

import functools
import importlib.machinery
import importlib.util
import inspect
import sys
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d

from . import _native


def install(native_group: Callable[[Any, Any], Any]) -> None:
    """Applies all patches. native_group returns serry's backend of a process group, or None."""

    def is_ours(group: Any) -> bool:
        loaded = _native.load.cache_info().currsize > 0
        return loaded and native_group(group or dist.group.WORLD, _native.load()) is not None

    _allow_monitored_barrier(is_ours)
    _skip_objects_of_lost_ranks(is_ours)
    if "accelerate.state" in sys.modules:
        _allow_in_accelerate(sys.modules["accelerate.state"])
    else:
        sys.meta_path.insert(0, _AfterImport("accelerate.state", _allow_in_accelerate))


def _allow_monitored_barrier(is_ours: Callable[[Any], bool]) -> None:
    """dist.monitored_barrier refuses every backend that is not called "gloo".

    The function is changed in place to look the name up through another global, so references that were imported earlier work too.
    """

    def name_for_barrier(group: Any = None) -> Any:
        ours = type(group or dist.group.WORLD) is dist.ProcessGroup and is_ours(group)
        return dist.Backend.GLOO if ours else distributed_c10d.get_backend(group)

    alias = "_serry_get_backend"
    setattr(distributed_c10d, alias, name_for_barrier)
    function = inspect.unwrap(distributed_c10d.monitored_barrier)
    code = function.__code__
    function.__code__ = code.replace(co_names=tuple(alias if name == "get_backend" else name for name in code.co_names))


def _skip_objects_of_lost_ranks(is_ours: Callable[[Any], bool]) -> None:
    """Object collectives unpickle the part of every rank. The part of a lost rank is empty or zero, and becomes None."""
    unpickle = distributed_c10d._tensor_to_object

    @functools.wraps(unpickle)
    def tensor_to_object(tensor: Any, tensor_size: Any, group: Any) -> Any:
        if is_ours(group) and (tensor_size == 0 or tensor[0] == 0):  # no pickle begins with a zero byte
            return None
        return unpickle(tensor, tensor_size, group)

    distributed_c10d._tensor_to_object = tensor_to_object


def _allow_in_accelerate(state: ModuleType) -> None:
    """On CPUs, accelerate replaces the requested backend with gloo and then reports that the requested one is not available."""
    prepare = getattr(getattr(state, "PartialState", None), "_prepare_backend", None)
    if prepare is None:
        return

    @functools.wraps(prepare)
    def prepare_backend(*args: Any, **kwargs: Any) -> Any:
        chosen, kind = prepare(*args, **kwargs)
        requested = inspect.signature(prepare).bind(*args, **kwargs).arguments.get("backend")
        ours = requested is not None and any(part.strip().lower() in ("serry", "cpu:serry") for part in str(requested).split(","))
        return (requested if ours and chosen == "gloo" else chosen), kind

    state.PartialState._prepare_backend = prepare_backend


class _AfterImport:
    """An import hook that calls a function with a module once the module has been executed. It imports nothing itself."""

    def __init__(self, name: str, call: Callable[[ModuleType], None]) -> None:
        self._name, self._call, self._searching = name, call, False

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> importlib.machinery.ModuleSpec | None:
        if name != self._name or self._searching:
            return None
        self._searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching = False
        if spec is None or not isinstance(spec.loader, importlib.machinery.SourceFileLoader):  # other loaders serve several modules
            return None
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            self._call(module)

        spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec
