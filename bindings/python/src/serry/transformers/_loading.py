"""Makes from_pretrained read only the experts that this rank will hold."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from _serry_plugin import variables

from ..ep import _checks
from . import _placement, _saving
from ._inventory import named_experts
from ._layer import layers_of, replace_data


@contextlib.contextmanager
def own_experts(replicas: int = 2) -> Iterator[None]:
    """Inside this block, from_pretrained reads only this rank's experts. The model cannot run before :func:`parallelize`.

    It waits for no other rank. Without a default group, it takes this rank from the variables RANK and WORLD_SIZE.
    """
    from transformers import modeling_utils

    replicas = _checks.number("serry.transformers: replicas", replicas, 1)
    try:
        rank, size = (
            (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (int(variables.text(n)) for n in ("RANK", "WORLD_SIZE"))
        )
    except ValueError:
        raise RuntimeError("serry.transformers: own_experts needs a default group, or RANK and WORLD_SIZE as serry run sets them") from None
    plain = modeling_utils.convert_and_load_state_dict_in_model

    def load(model: Any, state_dict: dict[str, Any], load_config: Any, **options: Any) -> Any:
        if load_config.hf_quantizer is not None:
            raise ValueError("serry.transformers: own_experts cannot load a quantized model; load it whole")
        layers = layers_of(model)
        count = layers[0].experts
        mine = _placement.place(count, size, replicas, dict.fromkeys(range(size), 0))[rank] or [0]
        names = {name for name, _ in named_experts(model, layers)}
        for layer in layers:
            for tensor in layer.tensors():
                replace_data(tensor, tensor.data[: len(mine)])
            layer.hold(mine)
            layer.module.forward = _refuse
        for part in _saving.parts_with(model, "save_pretrained"):
            part.save_pretrained = _saving.refuse
        selected = _select(model, state_dict, load_config, names, count, mine)
        return plain(model=model, state_dict=selected, load_config=load_config, **options)

    modeling_utils.convert_and_load_state_dict_in_model = load
    try:
        yield
    finally:
        modeling_utils.convert_and_load_state_dict_in_model = plain


def _refuse(*_: Any, **__: Any) -> NoReturn:
    raise RuntimeError("serry.transformers: this rank has loaded only its own experts; call serry.transformers.parallelize(model)")


def _select(model: Any, checkpoint: dict[str, Any], config: Any, names: set[str], count: int, mine: Sequence[int]) -> dict[str, Any]:
    """Returns a checkpoint's entries without the other ranks' experts. A tensor has one entry, or one for each expert."""
    from transformers import core_model_loading as loading

    kinds = loading.WeightRenaming, loading.WeightConverter
    renamings, converters = ([rule for rule in config.weight_mapping or () if isinstance(rule, kind)] for kind in kinds)
    targets, selected, seen = model.state_dict(), {}, dict[tuple[str, Any], int]()
    for key in sorted(checkpoint, key=loading.dot_natural_key):
        target, pattern = loading.rename_source_key(key, renamings, converters, model.base_model_prefix, targets)
        target, source = key if target not in targets else target, checkpoint[key]
        if target not in names:
            selected[key] = source
        elif len(source.shape if isinstance(source, torch.Tensor) else source.get_shape()) == targets[target].dim():
            selected[key] = _Rows(source, mine)
        else:
            seen[target, pattern] = index = seen.get((target, pattern), -1) + 1
            if index % count in mine:
                selected[key] = source
    return selected


class _Rows:
    """Some rows of a tensor in a file, which are read when transformers asks for all of it."""

    def __init__(self, source: Any, rows: Sequence[int]) -> None:
        self._source, self._rows = source, rows

    def __getitem__(self, index: Any) -> torch.Tensor:
        return torch.cat([self._source[row : row + 1] for row in self._rows])[index]
