"""Gives replacements all of a model but its experts' rows. An error here is raised only on a replacement."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ._state import State
from ._team import Team


def fill(team: Team, state: State, options: Mapping[str, Any], source: int, newcomers: list[int]) -> None:
    """All ranks call it. It copies by name, after each replacement has compared its layout with the source's."""

    def send(value: Any) -> Any:
        return team.send(value, source, newcomers, state.device)

    experts, others, outside = state.inventory.experts(), state.inventory.others(), state.outside()
    layout, training = {**options, **_model_layout(state)}, _training_layout(state)
    names, trains = list(outside), state.trains
    if got := send((layout, training, names, trains)):
        _compare(team.rank, layout, got[0])
        if training and got[1]:
            _compare(team.rank, training, got[1])
        names, trains = got[2:]
    for name, tensor in sorted((others | experts).items()):
        moments = dict(state.of(tensor))
        if name in experts:
            moments |= {key: moments[key][:0].clone() for key in state.by_expert(tensor)}
        if got := send((None if name in experts else tensor.detach(), moments, tensor.requires_grad)):
            if name not in experts:
                tensor.copy_(got[0])
            if trains:
                state.replace(tensor, got[1])
                tensor.requires_grad_(got[2])
    received = {name: send(outside.get(name)) for name in names}
    if (got := send((state.steps, state.settings()))) and trains:
        state.restore(got[0], got[1], received)


def _describe(tensor: torch.Tensor, first_dimension: int = 0) -> str:
    return f"{tensor.dtype} {list(tensor.shape[first_dimension:])} on {tensor.device.type}"


def _model_layout(state: State) -> dict[str, Any]:
    experts = state.inventory.experts()
    layout: dict[str, Any] = {name: _describe(t) for name, t in state.inventory.others().items()}
    layout |= {name: f"experts of {_describe(t, 1)}" for name, t in experts.items()}
    merged = {name for module in state.model.modules() for name in vars(module).get("merged_adapters", ())}
    return layout | {"the list of merged adapters": sorted(merged)}


def _training_layout(state: State) -> dict[str, Any]:
    """It is empty before the first next_step."""
    if not state.kept:
        return {}
    inventory, kinds = state.inventory, [type(kept).__name__ for kept in state.kept]
    groups = [group["params"] for optimizer in inventory.optimizers for group in optimizer.param_groups]
    numbers = {p: number for number, group in enumerate(groups) for p in group}
    layout: dict[str, Any] = {"the list of next_step's arguments": kinds}
    layout |= {name: _describe(t) for name, t in inventory.outside().items()}
    return layout | {
        f"the parameter group of {name}": numbers.get(p) for name, p in inventory.parameters().items()
    }


def _compare(rank: int, own: Mapping[str, Any], theirs: Mapping[str, Any]) -> None:
    for name in {**theirs, **own}:
        if (here := own.get(name, "absent")) != (there := theirs.get(name, "absent")):
            raise ValueError(
                f"serry.transformers: the replacement of rank {rank} differs from the other ranks, which go on "
                f"without it: {name} is {here} here, and {there} there. Finish the setup of all models before "
                "the first next_step, serving or forward pass"
            )
