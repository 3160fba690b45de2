"""What a rank holds of a model: its weights, and the state of its training."""

from __future__ import annotations

import zlib
from typing import Any

import torch
from torch.optim import Optimizer

from ._inventory import Inventory, parameters_of
from ._layer import Layer

_SAMPLE = 64  # elements of each tensor in a fingerprint
_NOT_BY_ELEMENT = {"Adafactor", "LBFGS"}

Outside = dict[str, tuple[torch.Tensor, dict[str, Any]]]
"""The value and the optimizer state of each parameter outside the model."""


class State:
    """All that a repair copies, and a checkpoint keeps. What comes before the program's optimizer exists waits here for it."""

    def __init__(self, model: Any, layers: list[Layer]) -> None:
        self.model, self.layers, self.inventory = model, layers, Inventory(model, layers)
        self.steps = 0
        self.trains = False
        """The weights may differ from those that were loaded."""
        self.kept: tuple[Any, ...] = ()
        """The optimizers and schedulers of next_step."""
        self._optimizers: dict[torch.Tensor, Optimizer] = {}  # by parameter
        self._waiting: dict[torch.Tensor, dict[str, Any]] = {}
        self._waiting_settings: list[Any] = []
        self._waiting_outside: Outside = {}

    @property
    def device(self) -> torch.device:
        return self.layers[0].tensors()[0].device

    def of(self, tensor: torch.Tensor) -> dict[str, Any]:
        """Returns the optimizer's state for a parameter."""
        optimizer = self._optimizers.get(tensor)
        state: dict[str, Any] = (self._waiting if optimizer is None else optimizer.state).get(tensor, {})
        return state

    def replace(self, tensor: torch.Tensor, state: dict[str, Any]) -> None:
        """Sets that state. Its tensors go to the devices on which the optimizer expects them."""
        if (optimizer := self._optimizers.get(tensor)) is None:
            self._waiting[tensor] = state
            return
        counts_on_device = any(
            group.get("fused") or group.get("capturable") for group in optimizer.param_groups
        )
        for key, value in state.items():
            if isinstance(value, torch.Tensor) and (key != "step" or counts_on_device):
                state[key] = value.to(tensor.device)
        optimizer.state[tensor] = state

    def by_expert(self, tensor: torch.Tensor) -> list[str]:
        """Returns the keys of that state which have a row for each expert."""
        return sorted(
            key for key, value in self.of(tensor).items() if isinstance(value, torch.Tensor) and value.dim()
        )

    def moments(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        """Returns the tensors under those keys."""
        return [self.of(tensor)[key] for key in self.by_expert(tensor)]

    def settings(self) -> list[Any]:
        """Returns the rest of the state of the kept objects, such as learning rates, each with the name of its type."""
        return [(type(kept).__name__, _settings(kept)) for kept in self.kept] or self._waiting_settings

    def outside(self) -> Outside:
        found = self.inventory.outside()
        return {name: (p.detach(), self.of(p)) for name, p in found.items()} or self._waiting_outside

    def restore(self, steps: int, settings: list[Any], outside: Outside) -> None:
        self.trains, self.steps, self._waiting_settings, self._waiting_outside = True, steps, settings, outside
        if self.kept:
            self.keep(self.kept)

    def keep(self, objects: tuple[Any, ...]) -> None:
        """Makes these the kept objects, and gives them the state that has waited."""
        given, before = [type(kept).__name__ for kept in objects], [kind for kind, _ in self._waiting_settings]
        if before and given != before:
            raise ValueError(
                f"serry.transformers: next_step got {given}, but the state of the training is for {before}"
            )
        self.inventory.optimizers = optimizers = [kept for kept in objects if isinstance(kept, Optimizer)]
        if self._waiting_outside:
            self._load_outside()
        for kept, (_, settings) in zip(objects, self._waiting_settings, strict=False):
            if isinstance(kept, Optimizer):
                for group, values in zip(kept.param_groups, settings, strict=True):
                    group.update(values)
            else:
                kept.load_state_dict(settings)
        self.kept, self._waiting_settings = objects, []
        self._optimizers = {p: optimizer for optimizer in optimizers for p in parameters_of(optimizer)}
        for tensor in self._waiting.keys() & self._optimizers.keys():
            if state := self._waiting.pop(tensor):
                self.replace(tensor, state)

    def _load_outside(self) -> None:
        found = self.inventory.outside()
        given = [list(p.shape) for p in found.values()]
        before = [list(value.shape) for value, _ in self._waiting_outside.values()]
        if given != before:
            raise ValueError(
                f"serry.transformers: the optimizers' parameters outside the model have the shapes {given}, "
                f"but the state of the training is for {before}"
            )
        for name, p in found.items():
            value, self._waiting[p] = self._waiting_outside.pop(name)
            p.detach().copy_(value)

    def check_optimizers(self) -> None:
        """Raises ValueError for an optimizer whose update of one expert depends on the others that a rank holds."""
        for name, tensor in self.inventory.experts().items():
            kind = type(self._optimizers.get(tensor)).__name__
            if tensor.requires_grad and kind in _NOT_BY_ELEMENT:
                problem = f"{kind} cannot update {name}, of which each rank has only some experts"
            elif any(moment.shape != tensor.shape for moment in self.moments(tensor)):
                problem = f"the optimizer's state for {name} does not have that parameter's shape"
            else:
                continue
            raise ValueError(
                f"serry.transformers: {problem}. Use an optimizer that updates each element by itself, "
                "such as AdamW or SGD, and make it after parallelize"
            )


def _settings(kept: Any) -> Any:
    if isinstance(kept, Optimizer):
        return [{key: value for key, value in group.items() if key != "params"} for group in kept.param_groups]
    return kept.state_dict()


def fingerprint(tensors: list[torch.Tensor]) -> int:
    """Returns a checksum of some elements of each tensor."""
    flat = (t.detach().reshape(-1) for t in tensors)
    samples = [t[:: max(1, len(t) // _SAMPLE)][:_SAMPLE].to(tensors[0].device, torch.float32) for t in flat]
    return zlib.crc32(torch.cat(samples).cpu().numpy().tobytes()) if samples else 0
