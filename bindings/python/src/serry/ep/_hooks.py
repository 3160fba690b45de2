"""What a call with return_recv_hook=True returns for bad input: empty tensors, and a hook that raises.

The other ranks learn of the error only in their hook, and may start more steps before that. This rank must start them too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from ._channel import Channel
from ._errors import StepFailed, detached, reason
from ._handle import Handle
from ._kernels import EventOverlap


def refused_dispatch(channel: Channel, error: ValueError, fp8: bool) -> tuple[Any, torch.Tensor, Handle, EventOverlap, Callable[[], None]]:
    step, rows = channel.refuse_later(reason(error)), torch.empty((0, 0, 0), device="cpu")
    counts, ids = torch.empty(0, dtype=torch.int32, device="cpu"), torch.empty((0, 0), dtype=torch.int64, device="cpu")
    return (rows, rows) if fp8 else rows, counts, Handle(channel, step, ids), EventOverlap(), step.complete


def failed_combine(error: StepFailed) -> tuple[torch.Tensor, EventOverlap, Callable[[], None]]:
    kept = detached(error)

    def hook() -> None:
        raise detached(kept)

    return torch.empty((0, 0), device="cpu"), EventOverlap(), hook
