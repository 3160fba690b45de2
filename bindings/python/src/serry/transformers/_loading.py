"""Makes from_pretrained read only some experts: those that this rank will hold, or those that have been lost."""

from __future__ import annotations

import contextlib
import contextvars
import copy
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from _serry_plugin import variables

from .. import _backend, _native
from ..ep import _checks, _team
from . import _placement, _saving
from ._inventory import named_experts
from ._layer import layers_of, replace_data


@contextlib.contextmanager
def own_experts(replicas: int = 2, *, holds_experts: bool = True) -> Iterator[None]:
    """Inside this block, from_pretrained reads only this rank's experts. The model cannot run before :func:`parallelize`.

    It waits for no other rank. Without a default group, it takes this rank from the variables RANK and WORLD_SIZE.
    Give it the arguments of :func:`parallelize`.
    """
    replicas = _checks.number("serry.transformers: replicas", replicas, 1)
    try:
        rank, size = (
            (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (int(variables.text(n)) for n in ("RANK", "WORLD_SIZE"))
        )
    except ValueError:
        raise RuntimeError("serry.transformers: own_experts needs a default group, or RANK and WORLD_SIZE as serry run sets them") from None

    def load(plain: Callable[..., Any], model: Any, state_dict: dict[str, Any], load_config: Any, **options: Any) -> Any:
        if load_config.hf_quantizer is not None:
            raise ValueError("serry.transformers: own_experts cannot load a quantized model; load it whole")
        layers = layers_of(model)
        mine = _placement.first_guess(layers[0].experts, rank, size, replicas) if holds_experts else []
        experts, others = _narrow(model, state_dict, load_config, mine or [0])
        for layer in layers:
            layer.module.forward = _refuse
        for part in _saving.parts_with(model, "save_pretrained"):
            part.save_pretrained = _saving.refuse
        return plain(model=model, state_dict=others | experts, load_config=load_config, **options)

    world = _backend._default(_native.load())
    with _converting_with(load), _team.loading(world, world.settings.timeout) if world else contextlib.nullcontext():
        yield


class _Read(Exception):
    """Ends from_pretrained before it makes up the weights that it has not read."""


def read_experts(pretrained: Any, experts: Sequence[int]) -> list[list[torch.Tensor]]:
    """Reads some experts from the files of a model. It returns each layer's tensors, with a row for each of them."""
    found: list[list[torch.Tensor]] = []

    def load(plain: Callable[..., Any], model: Any, state_dict: dict[str, Any], load_config: Any, **options: Any) -> NoReturn:
        if load_config.hf_quantizer is not None:
            raise ValueError("the model is quantized")
        plain(model=model, state_dict=_narrow(model, state_dict, load_config, experts)[0], load_config=load_config, **options)
        found.extend([t.detach() for t in layer.tensors()] for layer in layers_of(model))
        raise _Read

    # from_pretrained makes its dtype the default of all threads for a while, so it gets the program's unless that would round.
    config, own = copy.deepcopy(pretrained.config), layers_of(pretrained)[0].tensors()[0].dtype
    dtype = torch.promote_types(own, torch.get_default_dtype())
    with _converting_with(load), contextlib.suppress(_Read):
        type(pretrained).from_pretrained(pretrained.name_or_path, config=config, dtype=dtype, local_files_only=True)
    return found


_conversion: contextvars.ContextVar[Callable[..., Any] | None] = contextvars.ContextVar("conversion", default=None)


@contextlib.contextmanager
def _converting_with(load: Callable[..., Any]) -> Iterator[None]:
    """Replaces the function with which from_pretrained puts a checkpoint into a model, on this thread. load also gets that function."""
    _intercept_conversion()
    token = _conversion.set(load)
    try:
        yield
    finally:
        _conversion.reset(token)


@functools.cache
def _intercept_conversion() -> None:
    from transformers import modeling_utils

    plain = modeling_utils.convert_and_load_state_dict_in_model

    def convert(*args: Any, **kwargs: Any) -> Any:
        load = _conversion.get()
        return load(plain, *args, **kwargs) if load else plain(*args, **kwargs)

    modeling_utils.convert_and_load_state_dict_in_model = convert


def _refuse(*_: Any, **__: Any) -> NoReturn:
    raise RuntimeError("serry.transformers: this rank has loaded only its own experts; call serry.transformers.parallelize(model)")


def _narrow(model: Any, checkpoint: dict[str, Any], config: Any, mine: Sequence[int]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Leaves a model room for only some experts. It returns the checkpoint's entries for those, and those of all other weights.

    A tensor of experts has one entry, or one for each expert.
    """
    from transformers import core_model_loading as loading

    layers = layers_of(model)
    names, count, others = {name for name, _ in named_experts(model, layers)}, layers[0].experts, {}
    for layer in layers:
        for tensor in layer.tensors():
            replace_data(tensor, tensor.data[: len(mine)])
        layer.hold(mine)
    kinds = loading.WeightRenaming, loading.WeightConverter
    renamings, converters = ([rule for rule in config.weight_mapping or () if isinstance(rule, kind)] for kind in kinds)
    targets, selected, seen = model.state_dict(), {}, dict[tuple[str, Any], int]()
    for key in sorted(checkpoint, key=loading.dot_natural_key):
        target, pattern = loading.rename_source_key(key, renamings, converters, model.base_model_prefix, targets)
        target, source = key if target not in targets else target, checkpoint[key]
        if target not in names:
            others[key] = source
        elif len(source.shape if isinstance(source, torch.Tensor) else source.get_shape()) == targets[target].dim():
            selected[key] = _Rows(source, mine)
        else:
            seen[target, pattern] = index = seen.get((target, pattern), -1) + 1
            if index % count in mine:
                selected[key] = source
    return selected, others


class _Rows:
    """Some rows of a tensor in a file, which are read when transformers asks for all of it."""

    def __init__(self, source: Any, rows: Sequence[int]) -> None:
        self._source, self._rows = source, rows

    def __getitem__(self, index: Any) -> torch.Tensor:
        return torch.cat([self._source[row : row + 1] for row in self._rows])[index]
