"""What may differ between the steps of one buffer."""

from __future__ import annotations

import math
import zlib
from typing import Any, NamedTuple

import torch

from . import _abi


class Quantised(NamedTuple):
    """Rows of a one-byte type, which the library does not interpret. Their scales travel as its second extra tensor."""

    dtype: torch.dtype
    scale_dtype: torch.dtype | None = None
    scale_shape: tuple[int, ...] = ()

    def config(self) -> dict[str, Any]:
        """Returns the fields of serry_ep_config."""
        scale_bytes = 0 if self.scale_dtype is None else self.scale_dtype.itemsize * math.prod(self.scale_shape)
        return {"encoding": zlib.crc32(repr(self).encode()) | 1, "further_extra_bytes": (min(scale_bytes, 1 << 30),)}


class Shape(NamedTuple):
    """The part of serry_ep_config that may differ from step to step."""

    layout: int = _abi.BY_EXPERT
    dtype: torch.dtype = torch.float32
    experts: int = 1
    top_k: int = 1
    hidden: int = 1
    max_tokens: int = 0
    block_rows: int = 0
    align: int = 0
    fp8: int = 0
    extra_bytes: int = 0
    renormalise: bool = False
    combine_only: bool = False
    device: torch.device = _abi.CPU
    quantised: Quantised | None = None
