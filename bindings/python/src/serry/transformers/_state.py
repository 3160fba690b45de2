"""What a rank holds of a model: its weights, and the state of its training."""

from __future__ import annotations

import zlib
from typing import Any

import torch
from torch.optim import Optimizer

from ._layer import Layer

_SAMPLE = 64  # elements of each tensor in a fingerprint


class State:
    """All that a repair copies, and a checkpoint keeps. What comes before the program's optimizer exists waits here for it."""

    def __init__(self, model: Any, layers: list[Layer]) -> None:
        self.model, self.layers = model, layers
        self.steps = 0
        self.trains = False
        """The weights may differ from those that were loaded."""
        self.kept: tuple[Any, ...] = ()
        """The optimizers and schedulers of next_step."""
        self._optimizers: dict[torch.Tensor, Optimizer] = {}  # by parameter
        self._waiting: dict[torch.Tensor, dict[str, Any]] = {}
        self._waiting_settings: list[Any] = []

    def experts(self) -> dict[str, torch.Tensor]:
        """Returns the tensors that have a row for each expert of this rank."""
        return {name: t for layer in self.layers for name, t in layer.tensors()}

    def others(self) -> dict[str, torch.Tensor]:
        """Returns the parameters and saved buffers that are whole on every rank. Tied ones come once."""
        of_experts, saved = set(self.experts().values()), self.model.state_dict(keep_vars=True)
        buffers = [(name, t) for name, t in self.model.named_buffers() if name in saved]
        return {name: t for name, t in [*self.model.named_parameters(), *buffers] if t not in of_experts}

    def of(self, tensor: torch.Tensor) -> dict[str, Any]:
        """Returns the optimizer's state for a parameter. Changes to it take effect."""
        optimizer = self._optimizers.get(tensor)
        state: dict[str, Any] = self._waiting.setdefault(tensor, {}) if optimizer is None else optimizer.state[tensor]
        return state

    def by_expert(self, tensor: torch.Tensor) -> list[str]:
        """Returns the keys of that state which have a row for each expert."""
        return sorted(key for key, value in self.of(tensor).items() if isinstance(value, torch.Tensor) and value.dim())

    def moments(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        """Returns the tensors under those keys."""
        return [self.of(tensor)[key] for key in self.by_expert(tensor)]

    def settings(self) -> list[Any]:
        """Returns the rest of the state of the kept objects, such as learning rates, each with the name of its type."""
        return [(type(kept).__name__, _settings(kept)) for kept in self.kept] or self._waiting_settings

    def restore(self, steps: int, settings: list[Any]) -> None:
        self.steps, self._waiting_settings = steps, settings
        if self.kept:
            self.keep(self.kept)

    def keep(self, objects: tuple[Any, ...]) -> None:
        """Makes these the kept objects, and gives them the state that has waited."""
        given, before = [type(kept).__name__ for kept in objects], [kind for kind, _ in self._waiting_settings]
        if before and given != before:
            raise ValueError(f"serry.transformers: next_step got {given}, but the state of the training is for {before}")
        for kept, (_, settings) in zip(objects, self._waiting_settings, strict=False):
            if isinstance(kept, Optimizer):
                for group, values in zip(kept.param_groups, settings, strict=True):
                    group.update(values)
            else:
                kept.load_state_dict(settings)
        optimizers = [kept for kept in objects if isinstance(kept, Optimizer)]
        self.kept, self._waiting_settings = objects, []
        self._optimizers = {p: optimizer for optimizer in optimizers for p in parameters_of(optimizer)}
        for tensor in self._waiting.keys() & self._optimizers.keys():
            if state := self._waiting.pop(tensor):
                self._optimizers[tensor].state[tensor] = state

    def check_optimizers(self) -> None:
        """Raises ValueError for an optimizer whose update of one expert depends on the others that a rank holds."""
        for name, tensor in self.experts().items():
            if any(self.of(tensor)[key].shape != tensor.shape for key in self.by_expert(tensor)):
                raise ValueError(
                    f"serry.transformers: the optimizer's state for {name} does not have that parameter's shape. "
                    "Use an optimizer that updates each element by itself, such as AdamW or SGD"
                )


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _settings(kept: Any) -> Any:
    if isinstance(kept, Optimizer):
        return [{key: value for key, value in group.items() if key != "params"} for group in kept.param_groups]
    return kept.state_dict()


def fingerprint(tensors: list[torch.Tensor]) -> int:
    """Returns a checksum of some elements of each tensor."""
    flat = (t.detach().reshape(-1) for t in tensors)
    samples = [t[:: max(1, len(t) // _SAMPLE)][:_SAMPLE].float() for t in flat]
    return zlib.crc32(torch.cat(samples).cpu().numpy().tobytes()) if samples else 0
