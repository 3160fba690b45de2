"""Saves a whole model in the format of transformers, and beside it the state of its training."""

from __future__ import annotations

import pathlib
import shutil
from collections.abc import Callable
from typing import Any, NoReturn

import torch

from .._private import saving_here
from . import _placement
from ._layer import stack
from ._state import State, fingerprint
from ._team import Team

TRAINING = "serry_training.pt"
_FORMAT = 1


@torch.no_grad()  # type: ignore[untyped-decorator]
def save(team: Team, state: State, placement: _placement.Holdings, folder: pathlib.Path, write: Callable[..., Any], training: bool) -> None:
    """Collects all experts in the host memory of the lowest rank, which writes. It raises Interrupted if a rank is lost meanwhile."""
    count, held, writer = state.layers[0].experts, state.layers[0].held, team.ranks[0]
    have = {rank: placement[rank] for rank in team.ranks}
    if missing := sorted(set(range(count)).difference(*have.values())):
        raise RuntimeError(f"serry.transformers: cannot save the model, because the experts {missing} have no replica left. "
                           "Ranks were lost, or have ended without this call, which all must make")  # fmt: skip
    plan = _placement.copies(have, {writer: range(count)})

    def whole(tensor: torch.Tensor) -> torch.Tensor | None:
        rows = team.copy(tensor, held, plan)
        return stack(rows, range(count), tensor).cpu() if team.rank == writer else None

    experts, others = state.experts(), state.others()
    weights = {name: t for name, t in state.model.state_dict().items() if name.rpartition(".")[0] not in experts}
    weights |= {name: whole(t) for name, t in experts.items()}
    progress = None
    if training:
        moments = {name: state.of(t) | {key: whole(state.of(t)[key]) for key in state.by_expert(t)} for name, t in experts.items()}
        moments |= {name: state.of(t) for name, t in others.items()}
        progress = {"format": _FORMAT, "steps": state.steps, "settings": state.settings(), "state": moments}
        progress["weights"] = fingerprint(list(others.values()))
    error = None
    try:
        if team.rank == writer:
            with saving_here(state.model):
                _write(folder, write, weights, progress)
    except Exception as failure:  # the others must not wait for this rank
        error = failure
    if team.gather([error is not None])[writer][0]:
        raise error or OSError(f"serry.transformers: rank {writer} could not save the model in {folder}; see its error")


def _write(folder: pathlib.Path, write: Callable[..., Any], weights: dict[str, Any], progress: Any) -> None:
    """An earlier checkpoint in the folder stays whole until all new files are written."""
    partial = folder / ".partial"
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    write(partial, state_dict=weights)
    if not any(partial.iterdir()):
        raise OSError(f"serry.transformers: save_pretrained has written nothing into {partial}; upgrade serry")
    if progress is not None:
        torch.save(progress, partial / TRAINING)
    for old in folder.glob("model*.safetensors*"):  # so that an interruption leaves no shards of two versions
        if old.name != "model.safetensors" or not (partial / old.name).exists():
            old.unlink()
    for new in sorted(partial.iterdir(), key=lambda path: path.name.endswith(".index.json")):
        new.replace(folder / new.name)
    partial.rmdir()


def refuse_parts(model: Any, include_whole: bool) -> None:
    """Makes save_pretrained raise on the parts of a model that have experts, because it would write only this rank's."""

    def refuse(*_: Any, **__: Any) -> NoReturn:
        raise RuntimeError(
            "serry.transformers: this rank has only some experts; call save_pretrained of the parallelized model, on all ranks"
        )

    for part in model.modules():
        if (
            hasattr(part, "save_pretrained")
            and (include_whole or part is not model)
            and any(hasattr(m, "serry_layer") for m in part.modules())
        ):
            part.save_pretrained = refuse


def resume(state: State, folder: pathlib.Path) -> None:
    """Loads the state of the training. The weights must have been loaded from the same folder."""
    if not (folder / TRAINING).is_file():
        raise FileNotFoundError(f"serry.transformers: {folder} has no {TRAINING}; it must be a folder that experts.save has written")
    progress, experts, others = torch.load(folder / TRAINING, "cpu", weights_only=True, mmap=True), state.experts(), state.others()
    if progress["format"] != _FORMAT:
        raise ValueError(f"serry.transformers: {folder / TRAINING} has the format {progress['format']}; upgrade serry")
    if progress["weights"] != fingerprint(list(others.values())):
        raise ValueError(
            f"serry.transformers: {folder / TRAINING} belongs to other weights; load the model from that folder, in its saved type"
        )
    on_device = any(
        group.get("fused") or group.get("capturable") for _, kept in progress["settings"] if isinstance(kept, list) for group in kept
    )
    for name, tensor in (experts | others).items():
        for key, value in progress["state"][name].items():
            if isinstance(value, torch.Tensor):
                rows = value[list(state.layers[0].held)] if name in experts and value.dim() else value.clone()
                value = rows.to(tensor.device) if rows.dim() or on_device else rows
            state.of(tensor)[key] = value
    state.trains = True
    state.restore(progress["steps"], progress["settings"])
