"""Keeps the program's default group from raising a loss again that serry.transformers has survived."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from .. import _native
from ..errors import RankLost


def has_no_policy(backend: Any) -> bool:
    """Reports whether the program has chosen no on_failure for a group, and has sharded nothing over it."""
    return bool(backend.settings.choice == _native.load().Choice.NONE) and not backend.stops


def forgive(backend: Any) -> None:
    """Acknowledges the losses so far. All ranks call it. The next gather still raises them."""
    unraised = backend.has_unraised_loss
    backend.forgive([], 0)
    while True:
        anywhere = torch.tensor([int(unraised)], device="cpu")  # a replacement learns it from the others
        try:
            work = backend.allreduce([anywhere], dist.AllreduceOptions())
            work.wait()
        except RankLost:
            backend.resume()
            unraised = True
        else:
            backend.forgive(list(work.lost) if anywhere else [], work.epoch)
            return
