"""Keeps a program from changing the experts while its rank computes them for others."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch

from ._layer import Layer
from ._saving import parts_with
from ._standby import Standby

# These change which adapters there are, and all ranks must have the same.
_ADAPTER_CHANGES = ("add_adapter", "add_weighted_adapter", "load_adapter", "delete_adapter", "merge_and_unload", "unload")


def install(model: Any, layers: Sequence[Layer], standby: Standby, refuse_in_block: Callable[[str], None]) -> None:
    """Wraps the methods of a model that read its experts or change them."""

    def refusing(name: str, plain: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(plain)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            refuse_in_block(name)
            return plain(*args, **kwargs)

        return wrapper

    def refuse_experts(_: Any, state: dict[str, Any], *__: Any) -> None:
        if any(f".{name}." in f".{key}" for key in state for name in paths):
            refuse_in_block("load_state_dict for the experts")

    whole = list(dict.fromkeys([model, *parts_with(model, "save_pretrained")]))
    wrappers = [wrapper for layer in layers for wrapper in layer.adapters.wrappers]
    outermost = {id(layer.module) for layer in layers} | set(map(id, wrappers))
    paths = {name.rpartition(".")[2] for name, part in model.named_modules() if id(part) in outermost} - {"base_layer"}
    for part in whole:
        part.forward, part.state_dict = map(standby.excluded_from, (part.forward, part.state_dict))
        part.register_load_state_dict_pre_hook(refuse_experts)
    for part in wrappers:
        part.merge, part.unmerge = map(standby.excluded_from, (part.merge, part.unmerge))
    for name in _ADAPTER_CHANGES if wrappers else ():
        for part in parts_with(model, name):
            setattr(part, name, refusing(name, getattr(part, name)))


class _WithoutGradient(torch.autograd.Function):  # type: ignore[misc]
    @staticmethod
    def forward(_: Any, out: torch.Tensor, *__: torch.Tensor) -> torch.Tensor:
        return out.clone()

    @staticmethod
    def backward(*_: Any) -> NoReturn:
        raise RuntimeError(
            "serry.transformers: inside serving() the experts run as under torch.no_grad(), so there is no gradient. "
            "Train outside the block"
        )


def without_gradient(out: torch.Tensor, inputs: Sequence[torch.Tensor]) -> torch.Tensor:
    """Returns a result whose backward pass raises an error, instead of leaving the experts out silently."""
    result: torch.Tensor = _WithoutGradient.apply(out, *inputs)
    return result
