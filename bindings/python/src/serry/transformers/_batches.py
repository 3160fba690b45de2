"""Divides the samples of a batch between ranks."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

import torch

_LABELS = ("shift_labels", "labels")  # a loss of transformers uses the first that it gets
_IGNORED = -100


def samples(batch: Any) -> int:
    """Returns the number of samples in a batch. It raises ValueError if that is not clear."""
    if isinstance(batch, Mapping):
        sizes = {
            name: len(value) if hasattr(value, "__len__") and not isinstance(value, str) else None
            for name, value in batch.items()
        }
        if len(set(sizes.values())) != 1 or None in sizes.values():
            raise ValueError(
                f"serry.transformers: all values of the batch must have one row for each sample, but they have {sizes}"
            )
        return int(next(iter(sizes.values())) or 0)
    if (
        isinstance(batch, tuple)
        or isinstance(batch, list)
        and any(isinstance(item, torch.Tensor) for item in batch)
    ):
        raise ValueError(
            "serry.transformers: a tuple, or a list of tensors, could be the samples or their fields; pass a tensor or a dict"
        )
    return len(batch)


def part(batch: Any, rows: slice) -> Any:
    """Returns some samples of a batch. Those of a mapping, such as a tokenizer's output, are a dict."""
    return {name: value[rows] for name, value in batch.items()} if isinstance(batch, Mapping) else batch[rows]


def divide(
    batch: Any, rank: int, ranks: int, size: int | None, by_labels: bool, shifted: bool
) -> list[tuple[Any, float]]:
    """Returns the parts of the rank-th of some ranks, each with the weight of its mean loss.

    All ranks get equally many parts: one, or enough for at most size samples in each.
    """
    count = samples(batch)
    if count < (1 if size else ranks):
        raise ValueError(
            f"serry.transformers: a batch of {count} cannot be divided between {ranks} ranks; leave such a batch out"
        )
    passes, labels = -(-count // (ranks * size)) if size else 1, _count_labels(batch, shifted)
    spans = [
        slice(*ends) for ends in pairwise(count * i // (ranks * passes) for i in range(ranks * passes + 1))
    ]
    if by_labels and not labels:
        raise ValueError(
            'serry.transformers: by_labels needs a batch, or samples, with integers under "labels"'
        )
    if not by_labels and any(sum(labels[s]) * count != sum(labels) * (s.stop - s.start) for s in spans):
        warnings.warn(
            "serry.transformers: the parts of this batch have different numbers of labels, so their weights do "
            "not give the batch's mean loss. Pass by_labels=True",
            stacklevel=4,
        )
    units, parts = labels if by_labels else [1] * count, []
    for span in spans[rank * passes : (rank + 1) * passes]:
        if weight := sum(units[span]) * ranks / max(sum(units), 1):
            parts.append((part(batch, span), weight))
        else:  # the others need this rank in the pass, and a mean over no labels would be NaN
            filler = part(batch, span if span.stop > span.start else slice(1))
            parts.append((_relabelled(filler) if labels else filler, 0.0))
    return parts


def shifts_labels(model: Any) -> bool:
    """Reports whether a model's loss leaves out the first label of a sample, as a causal language model does."""
    peft = getattr(model, "active_peft_config", None)
    if peft is not None and peft.is_prompt_learning and peft.peft_type != "PREFIX_TUNING":
        return False  # a virtual token comes first
    models = (m for m in model.modules() if hasattr(type(m), "can_generate"))
    return any(m.can_generate() and not getattr(m.config, "is_encoder_decoder", False) for m in models)


def _count_labels(batch: Any, shifted: bool) -> list[int]:
    """Returns how many labels each sample has in the loss, or nothing if the batch has no integer labels."""
    first = batch[0] if isinstance(batch, list) else batch
    key = next((key for key in _LABELS if key in first), None) if isinstance(first, Mapping) else None
    if key is None:
        return []
    try:
        column = [sample[key] for sample in batch] if isinstance(batch, list) else batch[key]
        rows = [torch.as_tensor(row) for row in (column.cpu() if isinstance(column, torch.Tensor) else column)]
    except (KeyError, TypeError, ValueError, RuntimeError):  # such as text
        return []
    if any(row.is_floating_point() and row.numel() for row in rows):
        return []
    start = int(shifted and key == "labels")
    return [int(((row[..., start:] if row.dim() else row) != _IGNORED).sum()) for row in rows]


def _relabelled(batch: Any) -> Any:
    """Returns a batch, or one of its samples, with 0 for every label."""
    if isinstance(batch, list):
        return [_relabelled(sample) for sample in batch]
    return {key: _zeros(value) if key in _LABELS else value for key, value in batch.items()}


def _zeros(value: Any) -> Any:
    return [_zeros(item) for item in value] if isinstance(value, list | tuple) else value * 0
