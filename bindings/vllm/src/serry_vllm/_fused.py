"""Loads a rank's share from checkpoint tensors that have all experts of a layer, as those of Llama 4 and gpt-oss do."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.overrides import TorchFunctionMode


class FusedCopies(TorchFunctionMode):  # type: ignore[misc]
    """Turns a copy of all experts into all slots of a layer's parameter into one copy for each expert of the rank's share.

    vLLM's models make such copies in several ways, and not all through a weight loader. A layer never has as many slots as experts, so
    this changes only copies that would fail, and one that it misses cannot put an expert into a wrong slot.
    """

    def __init__(self, modules: Iterable[torch.nn.Module]) -> None:
        super().__init__()
        self._layers: list[Any] = [module for module in modules if getattr(module, "serry_share", None) is not None]

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if self._layers and function is torch.Tensor.copy_ and len(args) > 1 and self._copy(args[0], args[1]):
            return args[0]
        if self._layers and function is torch.Tensor.__setitem__ and self._copy(args[0][args[1]], args[2]):
            return None
        return function(*args, **kwargs or {})

    def _copy(self, target: torch.Tensor, source: Any) -> bool:
        """Returns False for any other copy."""
        if not isinstance(source, torch.Tensor) or not 0 < source.dim() == target.dim() or len(source) == len(target):
            return False
        storage = target.untyped_storage()._cdata
        for layer in self._layers:
            for parameter in layer.parameters(recurse=False):
                if parameter.untyped_storage()._cdata != storage:
                    continue
                if (len(source), len(target), target.stride(0)) != (layer.global_num_experts, len(parameter), parameter.stride(0)):
                    return False
                for slot, expert in enumerate(layer.serry_share):
                    if expert >= 0:
                        target[slot].copy_(source[expert])
                        layer.serry_loaded.add(expert)
                return True
        return False
