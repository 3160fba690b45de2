"""Registers the backend, with changes to functions of torch, accelerate and transformers that have no hook for other backends.

Each patch applies only to serry's groups and passes on the arguments that it does not know. If its target has changed shape, it
leaves the target alone and warns once.
"""

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Callable
from types import ModuleType
from typing import Any

import torch.distributed as dist
from _serry_plugin.imports import when_imported
from torch.distributed import distributed_c10d

from . import _checkpoint, _losses, _meshes, _native, _rendezvous
from ._backend import Options, create, native_group
from ._private import step_aside


def register() -> None:
    """Makes torch.distributed know the backend ``serry``, for cpu and cuda, and the scheme ``serry://``. ``import serry`` does it;
    from torch 2.14 on torch calls it itself where the name is used."""
    _install()
    _rendezvous.register()


def _create_for_program(about: Any, options: Any = None) -> Any:
    """Is create for the groups of init_process_group and new_group, whose options are the program's own."""
    if isinstance(options, Options) and options.on_failure is not None:
        _losses.chosen(options.on_failure)
    return create(about, options)


@functools.cache
def _install() -> None:
    dist.Backend.register_backend("serry", _create_for_program, extended_api=True, devices=["cpu", "cuda"])

    def backend_of(group: Any) -> Any:
        loaded = _native.load.cache_info().currsize > 0
        return native_group(group or dist.group.WORLD, _native.load()) if loaded else None

    def is_ours(group: Any) -> bool:
        return backend_of(group) is not None

    _allow_monitored_barrier(is_ours)
    _skip_objects_of_lost_ranks(is_ours)
    when_imported({
        "torch.distributed.device_mesh": functools.partial(_meshes.watch_meshes, backend_of),
        "torch.distributed.tensor._api": functools.partial(_meshes.watch_tensors, backend_of),
        "torch.distributed.checkpoint.utils": functools.partial(_checkpoint.allow_lost_ranks, backend_of),
        "accelerate.state": _allow_in_accelerate,
        "transformers.training_args": _allow_in_trainer,
        "transformers.distributed.expert_parallel": _register_ep_implementation,
    })


def _allow_monitored_barrier(is_ours: Callable[[Any], bool]) -> None:
    """In older versions of torch, dist.monitored_barrier refuses every backend that is not called "gloo".

    The function is changed in place to look the name up through another global, so references that were imported earlier work too.
    """
    function: Any = inspect.unwrap(distributed_c10d.monitored_barrier)
    code = getattr(function, "__code__", None)
    if code is not None and "GLOO" not in code.co_names:
        return  # it accepts every backend for CPUs
    # Attributes and globals share co_names, so only a name that is used as a global alone can be replaced.
    uses = {i.opname for i in dis.get_instructions(code) if i.opcode in dis.hasname and i.argval == "get_backend"} if code else set()
    if code is None or uses != {"LOAD_GLOBAL"} or "get_backend" not in function.__globals__:
        step_aside("torch.distributed.monitored_barrier", "it may refuse serry's groups")
        return
    scope = function.__globals__

    def name_for_barrier(*args: Any, **kwargs: Any) -> Any:
        group = args[0] if args else kwargs.get("group")
        ours = type(group or dist.group.WORLD) is dist.ProcessGroup and is_ours(group)
        return dist.Backend.GLOO if ours else scope["get_backend"](*args, **kwargs)

    alias = "_serry_get_backend"
    scope[alias] = name_for_barrier
    function.__code__ = code.replace(co_names=tuple(alias if name == "get_backend" else name for name in code.co_names))


def _skip_objects_of_lost_ranks(is_ours: Callable[[Any], bool]) -> None:
    """Object collectives unpickle the part of every rank. The part of a lost rank is empty or zero, and becomes None."""
    unpickle: Any = getattr(distributed_c10d, "_tensor_to_object", None)
    signature = _signature(unpickle, "tensor", "tensor_size", "group")
    if signature is None:
        step_aside("torch.distributed.distributed_c10d._tensor_to_object", "object collectives will fail after the loss of a rank")
        return

    @functools.wraps(unpickle)
    def tensor_to_object(*args: Any, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs).arguments
        # Neither a pickle nor the archive of weights_only=True begins with a zero byte.
        if is_ours(given.get("group")) and (given["tensor_size"] == 0 or given["tensor"][0] == 0):
            return None
        return unpickle(*args, **kwargs)

    distributed_c10d._tensor_to_object = tensor_to_object


def _allow_in_accelerate(state: ModuleType) -> None:
    """On CPUs, accelerate replaces the requested backend with gloo and then reports that the requested one is not available."""
    changed = "accelerate.state.PartialState._prepare_backend", "accelerate may refuse the backend serry on CPUs"
    prepare = inspect.getattr_static(getattr(state, "PartialState", None), "_prepare_backend", None)
    signature = _signature(prepare, "backend")
    if signature is None:
        step_aside(*changed)
        return

    @functools.wraps(prepare)
    def prepare_backend(*args: Any, **kwargs: Any) -> Any:
        result = prepare(*args, **kwargs)
        requested = signature.bind(*args, **kwargs).arguments.get("backend")
        if not any(part.strip().lower() in ("serry", "cpu:serry") for part in str(requested).split(",")):
            return result
        if type(result) is not tuple or not result:
            step_aside(*changed)
            return result
        return (requested, *result[1:]) if result[0] == "gloo" else result

    state.PartialState._prepare_backend = prepare_backend


def _allow_in_trainer(training_args: ModuleType) -> None:
    """The command line of transformers accepts only the backends on a list."""
    field = getattr(getattr(training_args, "TrainingArguments", None), "__dataclass_fields__", {}).get("ddp_backend")
    choices = None if field is None else field.metadata.get("choices", [])
    if isinstance(choices, list):
        choices.append("serry")
    else:
        step_aside("transformers.TrainingArguments.ddp_backend", "--ddp_backend serry may be refused")


def _register_ep_implementation(expert_parallel: ModuleType) -> None:
    """Makes DistributedConfig(ep_implementation="serry") known."""
    from .transformers._implementation import register

    register(expert_parallel)


def _signature(function: object, *names: str) -> inspect.Signature | None:
    """Returns the signature of a plain function that has parameters of these names, and None for anything else."""
    if not inspect.isfunction(function):
        return None
    signature = inspect.signature(function)
    return signature if signature.parameters.keys() >= set(names) else None
