"""Lists the tensors of a model and of its optimizers, by identity, and decides which model trains each."""

from __future__ import annotations

import itertools
import re
import weakref
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from ._layer import Layer

Named = dict[str, torch.Tensor]

_WRAPPERS = re.compile(r"\b(_checkpoint_wrapped_module|_orig_mod)\.")
_inventories: weakref.WeakSet[Inventory] = weakref.WeakSet()
_turns = itertools.count(1)


class Inventory:
    """Reads the model anew in each call, because a program may wrap, cast or resize it at any time.

    A tensor comes once, under the first name that it has.
    """

    def __init__(self, model: Any, layers: list[Layer]) -> None:
        self._model, self._layers = model, layers
        self.optimizers: Sequence[Optimizer] = ()
        self._turn = -next(_turns)
        _inventories.add(self)

    def experts(self) -> Named:
        """Returns the tensors that have a row for each expert of this rank."""
        return _named(named_experts(self._model, self._layers))

    def others(self) -> Named:
        """Returns the model's parameters and saved buffers that are whole on every rank."""
        experts, state = set(self.experts().values()), self._model.state_dict(keep_vars=True)
        saved = set(map(id, state.values()))
        buffers = [(name, t) for name, t in self._model.named_buffers() if id(t) in saved]
        return _named((name, t) for name, t in [*self._model.named_parameters(), *buffers] if t not in experts)

    def outside(self) -> Named:
        """Returns the optimizers' parameters that are in no parallelized model. FSDP looks after its own."""
        inside = {p for inventory in _inventories for p in inventory._model.parameters()}
        found = [p for p in self._optimized() if p not in inside and not hasattr(p, "device_mesh")]
        return {f"parameter {number} outside the model": p for number, p in enumerate(found)}

    def parameters(self) -> Named:
        """Returns the model's parameters and those outside it."""
        return _named(self._model.named_parameters()) | self.outside()

    def take_turn(self) -> None:
        """Records that this model is the one that was trained last."""
        self._turn = next(_turns)

    def owned(self) -> Named:
        """Returns the parameters whose gradients this model clears and reduces.

        One that models share belongs to the model whose optimizer has it, or else to the one trained last.
        """
        parameters, optimized = self.parameters(), self._optimized()
        for other in set(_inventories) - {self}:
            shared, theirs = set(other.parameters().values()), other._optimized()
            parameters = {
                name: p
                for name, p in parameters.items()
                if p not in shared or (p in optimized, self._turn) > (p in theirs, other._turn)
            }
        return parameters

    def clear_gradients(self) -> None:
        sharded = [p for p in self._optimized() if hasattr(p, "device_mesh")]
        for p in (*self.owned().values(), *sharded):
            p.grad = None

    def _optimized(self) -> dict[torch.Tensor, None]:
        return dict.fromkeys(p for optimizer in self.optimizers for p in parameters_of(optimizer))


def named_experts(model: Any, layers: list[Layer]) -> list[tuple[str, torch.Tensor]]:
    """Returns the tensors of the layers with their names in the model, in the order of those."""
    found = {t for layer in layers for t in layer.tensors()}
    return sorted((name, t) for name, t in [*model.named_parameters(), *model.named_buffers()] if t in found)


def has_strangers(optimizer: Optimizer) -> bool:
    """Reports whether an optimizer has a gradient for a parameter that no inventory knows."""
    known = {p for one in _inventories for p in (*one._model.parameters(), *one._optimized())}
    return any(p.grad is not None and p not in known for p in parameters_of(optimizer))


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def plain_name(name: str) -> str:
    """Returns a tensor's name without torch's wrappers, which a program may add or drop between two runs."""
    return _WRAPPERS.sub("", name)


def _named(tensors: Iterable[tuple[str, torch.Tensor]]) -> Named:
    return {plain_name(name): t for name, t in tensors}
