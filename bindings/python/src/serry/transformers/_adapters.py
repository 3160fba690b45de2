"""PEFT's LoRA on a module of experts. The adapters are whole on every rank, which applies its experts' part.

PEFT adds an adapter around the module's forward. That would miss the steps in which a rank only serves
others, so the layer adds it instead. Each rank then has a part of its gradient, as for any other parameter.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Sequence
from typing import Any

import torch

_MOST = 63  # adapters that fit into the bits of a Call
_METHODS = ("_activate_lora", "_get_in_out_features", "get_delta_factors", "unload_and_optionally_merge_module")


class Adapters:
    """The wrappers of one module. Each adapts one of its parameters."""

    def __init__(self, experts: int) -> None:
        self._experts, self._wrappers = experts, list[Any]()
        self.held: Sequence[int] = range(experts)

    def adopt(self, wrapper: Any) -> None:
        """Makes a wrapper, which may still be under construction, work with only some experts."""
        if wrapper in self._wrappers:
            return
        if not all(hasattr(wrapper, name) for name in _METHODS) or wrapper.get_param().dim() != 3:
            raise ValueError(
                "serry.transformers: LoRA on experts needs PEFT 0.22, and adapts only their matrices. "
                "Otherwise leave the experts out of target_modules and target_parameters"
            )
        features, delta = wrapper._get_in_out_features, wrapper.get_delta_weight
        unload = wrapper.unload_and_optionally_merge_module

        def features_of_all(module: Any) -> Any:
            found, wrapper.num_experts = features(module), self._experts
            return found

        def unload_all(*args: Any, **kwargs: Any) -> Any:
            module = unload(*args, **kwargs)
            self._wrappers.clear()
            return module

        wrapper._activate_lora, wrapper._get_in_out_features = contextlib.nullcontext, features_of_all
        wrapper.get_delta_weight = lambda *args, **kwargs: delta(*args, **kwargs)[list(self.held)]  # for merges
        wrapper.unload_and_optionally_merge_module = unload_all
        self._wrappers.append(wrapper)

    @property
    def wrappers(self) -> Sequence[Any]:
        return self._wrappers

    def parameters(self) -> list[torch.Tensor]:
        """Returns those that a forward pass would use now."""
        used = [(w, name) for w in self._wrappers if not w.merged for name in _in_effect(w)]
        return [factor[name].weight for w, name in used for factor in (w.lora_A, w.lora_B)]

    def selected(self) -> int:
        """Returns the adapters that this rank's program has switched on, as bits."""
        bits = self._bits()
        return sum({bits[name] for wrapper in self._wrappers for name in _in_effect(wrapper)})

    def merged(self) -> int:
        """Returns the adapters that are merged into this rank's experts, as bits."""
        bits = self._bits()
        return sum({bits[name] for wrapper in self._wrappers for name in wrapper.merged_adapters})

    def unmerge(self) -> None:
        for wrapper in self._wrappers:
            if wrapper.merged:
                wrapper.unmerge()

    def apply(self, selected: int, counts: list[int], exact: bool) -> dict[torch.Tensor, torch.Tensor]:
        """Returns stand-ins for the adapted parameters. With exact, an expert's bits depend on it alone."""
        bits, held, adapted = self._bits(), list(self.held), dict[torch.Tensor, torch.Tensor]()
        for wrapper in self._wrappers:
            for name in sorted(wrapper.lora_A):
                if not (sign := bool(selected & bits[name]) - (name in wrapper.merged_adapters)):
                    continue
                parameter, (left, right, scale) = wrapper.get_param(), wrapper.get_delta_factors(name)
                weights = adapted.get(parameter, parameter)
                with torch.autocast(weights.device.type, enabled=False):
                    if exact:
                        adapted[parameter] = sums = torch.empty_like(
                            weights
                        )  # experts without rows are not read
                        for i in filter(counts.__getitem__, range(len(held))):
                            sums[i] = torch.addmm(weights[i], left[held[i]], right[held[i]], alpha=sign * scale)
                    else:
                        adapted[parameter] = torch.baddbmm(weights, left[held], right[held], alpha=sign * scale)
        return adapted

    def _bits(self) -> dict[str, int]:
        names = sorted({name for wrapper in self._wrappers for name in wrapper.lora_A})
        if len(names) > _MOST:
            raise ValueError(f"serry.transformers: experts can have {_MOST} adapters, but have {len(names)}")
        return {name: 1 << i for i, name in enumerate(names)}


def _in_effect(wrapper: Any) -> list[str]:
    names = () if wrapper.disable_adapters else wrapper.merged_adapters or wrapper.active_adapters
    return [name for name in names if name in wrapper.lora_A]


def adopt_all(model: Any) -> None:
    """Hands the wrappers in a model to their layers."""
    for module in model.modules():
        if (layer := _wrapped_layer(module, module)) is not None:
            layer.adapters.adopt(module)


def _wrapped_layer(wrapper: Any, inner: Any) -> Any:
    """Returns the Layer that a module of PEFT adapts through its base_layer, or None."""
    while hasattr(inner, "base_layer"):
        inner = inner.base_layer
    return getattr(inner, "serry_layer", None) if "parameter_name" in vars(wrapper) else None


@functools.cache
def watch_wrappers() -> None:
    """Sees PEFT wrap a module that has only some experts, before it takes its shapes from them."""

    def registered(wrapper: Any, name: str, inner: Any) -> None:
        is_new = name == "base_layer" and name not in wrapper._modules  # torch's wrapping sets children again
        if not is_new or (layer := _wrapped_layer(wrapper, inner)) is None:
            return
        if layer.attached:
            raise RuntimeError(
                "serry.transformers: LoRA on experts must be applied before parallelize. Call get_peft_model "
                "or load the adapter first, or leave the experts out of its targets"
            )
        wrapper._modules[name] = inner  # torch does that only after this hook
        layer.adapters.adopt(wrapper)

    torch.nn.modules.module.register_module_module_registration_hook(registered)
