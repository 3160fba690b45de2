"""Divides the samples of a batch between ranks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch


def samples(batch: Any) -> int:
    """Returns the number of samples in a batch. It raises ValueError if that is not clear."""
    if isinstance(batch, Mapping):
        sizes = {name: len(value) if hasattr(value, "__len__") and not isinstance(value, str) else None for name, value in batch.items()}
        if len(set(sizes.values())) != 1 or None in sizes.values():
            raise ValueError(f"serry.transformers: all values of the batch must have one row for each sample, but they have {sizes}")
        return int(next(iter(sizes.values())) or 0)
    if isinstance(batch, tuple) or isinstance(batch, list) and any(isinstance(item, torch.Tensor) for item in batch):
        raise ValueError("serry.transformers: a tuple, or a list of tensors, could be the samples or their fields; pass a tensor or a dict")
    return len(batch)


def part(batch: Any, rows: slice) -> Any:
    """Returns some samples of a batch. Those of a mapping, such as a tokenizer's output, are a dict."""
    return {name: value[rows] for name, value in batch.items()} if isinstance(batch, Mapping) else batch[rows]
