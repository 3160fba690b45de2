"""Runs transformers' own saving with whole tensors, and writes the state of the training beside the model."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

import torch

from .._private import saving_here
from . import _folder, _placement, _serial
from ._inventory import Named, plain_name
from ._layer import stack
from ._state import State, fingerprint
from ._team import Team

TRAINING = "serry_training.pt"
_FORMAT = 1


class _NotSaved(OSError):
    """The writer has failed."""


def choose_writer(team: Team, is_main: bool, calls: bool = True) -> int | None:
    """Returns the lowest rank with is_main_process. If that may have been lost, another caller takes its place."""
    table = team.gather([is_main, calls])
    callers = [rank for rank in team.ranks if table[rank][1]]
    substitute = callers[0] if len(team.ranks) < team.admitted else None
    return next((rank for rank in callers if table[rank][0]), substitute)


def assist(team: Team, state: State, placement: _placement.Holdings, training: bool) -> None:
    """Gives this rank's experts to ranks that save inside a serving block. Their errors are their own."""
    if (writer := choose_writer(team, False, calls=False)) is not None:
        with contextlib.suppress(_NotSaved):
            save(team, state, placement, writer, Path(), str, training)


@torch.no_grad()  # type: ignore[untyped-decorator]
def save(
    team: Team,
    state: State,
    placement: _placement.Holdings,
    writer: int,
    folder: Path,
    write: Callable[[str], Any],
    training: bool,
) -> None:
    """Collects all experts in the host memory of the writer. It raises Interrupted if a rank is lost meanwhile."""
    count, held = state.layers[0].experts, state.layers[0].held
    plan = _placement.copies({rank: placement[rank] for rank in team.ranks}, {writer: range(count)})

    def whole(tensor: torch.Tensor) -> torch.Tensor | None:
        rows = team.copy(tensor, dict(zip(held, tensor.detach(), strict=False)), plan)
        return stack(rows, range(count), tensor).cpu() if team.rank == writer else None

    weights = {t: whole(t) for t in state.inventory.experts().values()}
    progress = _progress(team, state, whole) if training else None
    try:
        if team.rank == writer:
            with contextlib.ExitStack() as blocks, saving_here(state.model):
                for layer in state.layers:
                    blocks.enter_context(layer.made_whole(weights))
                _write(folder, write, progress)
    except Exception:  # the others must not wait for this rank
        team.gather([True])
        raise
    if team.gather([False])[writer][0]:
        raise _NotSaved(f"serry.transformers: rank {writer} could not save the model in {folder}; see its error")


def _progress(team: Team, state: State, whole: Callable[[torch.Tensor], Any]) -> dict[str, Any]:
    others, outside = state.inventory.others(), state.outside()
    if not team.agrees(fingerprint([value for value, _ in outside.values()])):
        text = "the parameters outside the model differ between the ranks, so they are not saved"
        warnings.warn(f"serry.transformers: {text}", stacklevel=2)
        outside = {}
    moments = {name: state.of(t) for name, t in others.items()}
    for name, t in state.inventory.experts().items():
        moments[name] = state.of(t) | {key: whole(state.of(t)[key]) for key in state.by_expert(t)}
    progress = {"format": _FORMAT, "steps": state.steps, "settings": state.settings(), "state": moments}
    progress["lost_experts"] = not state.inventory.experts().keys().isdisjoint(_left_out(state))
    return progress | {"weights": fingerprint(list(others.values())), "outside": outside}


def _write(folder: Path, write: Callable[[str], Any], progress: Any) -> None:
    with _folder.staged(folder) as new:
        write(str(new))
        written = {path.name for path in new.rglob("*") if path.stat().st_size} - {"README.md"}
        if not written:
            raise OSError(
                f"serry.transformers: save_pretrained has written nothing for {folder}; upgrade serry"
            )
        if progress is not None:
            torch.save(progress, new / TRAINING)
    for index in (name for name in written if name.startswith("model.safetensors.index")):
        variant = index.removeprefix("model.safetensors.index").removesuffix(".json")
        if (single := folder / f"model{variant}.safetensors").exists():
            text = f"from_pretrained will load the earlier {single} instead of the new shards; delete it"
            warnings.warn(f"serry.transformers: {text}", stacklevel=2)


def warn_unless_loadable(state: State) -> None:
    """Warns if what experts.save would write now could not be loaded."""
    if problem := _serial.problem(state.settings()):
        warnings.warn(f"serry.transformers: resume and replacements will fail: {problem}", stacklevel=3)
    saver = next(parts_with(state.model, "save_pretrained"), None)
    if (
        saver is not None
        and "peft_config" in vars(saver)
        and not getattr(saver, "_hf_peft_config_loaded", False)
    ):
        warnings.warn(
            "serry.transformers: from_pretrained cannot load what experts.save writes, because PEFT has wrapped "
            "the parallelized model. Call get_peft_model first, and pass its result to parallelize",
            stacklevel=3,
        )
    elif names := _left_out(state):
        warnings.warn(
            f"serry.transformers: PEFT saves only its adapters, so a checkpoint will lack the trained {names[0]}. "
            "Freeze that, or name its module in modules_to_save",
            stacklevel=3,
        )


def _left_out(state: State) -> list[str]:
    """Returns the trained parameters of a PEFT model that belong to none of its adapters."""
    saver = next(parts_with(state.model, "save_pretrained"), None)
    if saver is None or not (adapters := getattr(saver, "peft_config", None)):
        return []
    has_biases = any(getattr(config, "bias", "none") != "none" for config in adapters.values())
    saved = {*adapters, *["bias"] * has_biases}
    trained = (plain_name(name) for name, p in state.model.named_parameters() if p.requires_grad)
    return [name for name in trained if saved.isdisjoint(name.split("."))]


def parts_with(model: Any, method: str) -> Iterator[Any]:
    """Yields the modules that contain experts and have a method. A wrapper that only forwards it has not."""
    for part in model.modules():
        has_method = hasattr(type(part), method) or method in vars(part)
        if has_method and any(hasattr(inner, "serry_layer") for inner in part.modules()):
            yield part


def refuse(*_: Any, **__: Any) -> NoReturn:
    """Is save_pretrained between own_experts and parallelize."""
    raise RuntimeError(
        "serry.transformers: this rank has only some experts; call save_pretrained of the parallelized model, "
        "on all ranks"
    )


def resume(state: State, folder: Path) -> None:
    """Loads the state of the training. The weights must have been loaded from the same folder."""
    path, experts, others = folder / TRAINING, _bare(state.inventory.experts()), _bare(state.inventory.others())
    if not path.is_file():
        raise FileNotFoundError(
            f"serry.transformers: {folder} has no {TRAINING}; it must be a folder that experts.save has written"
        )
    progress = _serial.load(path, "cpu", mmap=True)
    if progress["format"] != _FORMAT:
        raise ValueError(f"serry.transformers: {path} has the format {progress['format']}; upgrade serry")
    if progress.get("lost_experts"):
        raise ValueError(f"serry.transformers: {folder} has only an adapter, but the experts were trained too")
    saved = _bare(progress["state"])
    if difference := _difference(experts, others, list(saved), progress["weights"]):
        raise ValueError(
            f"serry.transformers: {path} belongs to other weights: {difference}. Load the model from that "
            "folder, in its saved type. An adapter needs the base model on which it was trained"
        )
    held = list(state.layers[0].held)
    for name, tensor in (experts | others).items():
        if moments := saved.get(name):
            state.replace(tensor, _copied(moments, held if name in experts else None))
    outside = {
        name: (t.clone(), _copied(moments, None)) for name, (t, moments) in progress.get("outside", {}).items()
    }
    state.restore(progress["steps"], progress["settings"], outside)


def _bare(named: dict[str, Any]) -> dict[str, Any]:
    """Drops the wrappers from names. An adapter may be loaded by PEFT, or by transformers itself."""
    return {plain_name(name).removeprefix("base_model.model."): value for name, value in named.items()}


def _difference(experts: Named, others: Named, names: list[str], checksum: int) -> str:
    """Compares the tensors that a checkpoint names. 0.3.0 left out the buffers of wrapped layers."""
    tensors = experts | others
    parameters = {name for name, t in tensors.items() if isinstance(t, torch.nn.Parameter)}
    if extra := parameters - set(names):
        return f"it lacks {min(extra)}"
    if missing := set(names) - tensors.keys():
        return f"the model lacks {min(missing)}"
    return "" if checksum == fingerprint([others[name] for name in names if name in others]) else "the values differ"


def _copied(moments: dict[str, Any], rows: list[int] | None) -> dict[str, Any]:
    """Returns an optimizer's state in memory of its own, with only some experts if rows are given."""
    tensors = {key: value for key, value in moments.items() if isinstance(value, torch.Tensor)}
    return moments | {key: t[rows] if rows is not None and t.dim() else t.clone() for key, t in tensors.items()}
