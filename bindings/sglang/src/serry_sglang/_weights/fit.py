"""Compares published tensors with a checkpoint's. SGLang's loaders skip unknown names, miss absent ones and cut off what is too large."""

from __future__ import annotations

import json
import pathlib
import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

_FLOATS = {"F16", "BF16", "F32", "F64"}  # a loader converts among these
_CODES = {"bfloat16": "BF16", "bool": "BOOL", "float8_e4m3fn": "F8_E4M3", "float8_e5m2": "F8_E5M2", "float8_e8m0fnu": "F8_E8M0"}
_CODES |= {f"{kind}{bits}": f"{kind[0].upper()}{bits}" for kind in ("float", "int", "uint") for bits in (8, 16, 32, 64)}


class Form(NamedTuple):
    type: str
    """As safetensors names it."""
    shape: tuple[int, ...]

    @classmethod
    def of(cls, dtype: object, shape: Iterable[int]) -> Form:
        """Returns the form of a tensor of torch."""
        name = str(dtype).removeprefix("torch.")
        return cls(_CODES.get(name, name), tuple(shape))


def read_checkpoint(files: Iterable[pathlib.Path]) -> dict[str, Form]:
    """Returns the tensors of those of the files that are in the safetensors format."""
    forms: dict[str, Form] = {}
    for file in (file for file in files if file.suffix == ".safetensors"):
        with file.open("rb") as stream:
            header = json.loads(stream.read(int.from_bytes(stream.read(8), "little")))
        forms |= {name: Form(entry["dtype"], tuple(entry["shape"])) for name, entry in header.items() if name != "__metadata__"}
    return forms


def names_to_load(published: Mapping[str, Form], checkpoint: Mapping[str, Form], layers: int) -> list[str]:
    """Returns the published tensors that the checkpoint has too. It raises ValueError unless they are a whole model of so many layers."""
    if not checkpoint:
        raise ValueError("the model has no safetensors files, with which the published tensors could be compared")
    for name, wanted in checkpoint.items():
        if (found := published.get(name)) is None:
            if not _is_optional(name, layers):
                raise ValueError(f"the published tensors lack {name!r}: publish the whole model, with the names of its checkpoint")
        elif found.shape != wanted.shape:
            raise ValueError(f"{name!r} is published with the shape {list(found.shape)}, but has {list(wanted.shape)} in the checkpoint")
        elif found.type != wanted.type and not {found.type, wanted.type} <= _FLOATS:
            raise ValueError(f"{name!r} is published as {found.type}, but is {wanted.type} in the checkpoint")
    return [name for name in published if name in checkpoint]


def _is_optional(name: str, layers: int) -> bool:
    """Some checkpoints have tensors that neither a trainer nor the served model does: rotary tables, and layers for drafting."""
    layer = re.match(r"model\.layers\.(\d+)\.", name)
    return "rotary_emb." in name or name.startswith(("mtp.", "model.mtp")) or bool(layer and int(layer[1]) >= layers)
