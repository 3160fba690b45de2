"""Tells a Repair on which CUDA streams the program uses its weights."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch

Load = Callable[[int, int, int], object]


class Streams:
    """Does nothing if all weights are in host memory."""

    def __init__(self, channel: Any, weights: Iterable[torch.Tensor]) -> None:
        self._channel = channel
        self._device = next((t.device for t in weights if t.is_cuda and t.numel()), None)
        self._used: set[torch.Stream] = set()  # since the last publish

    def note(self) -> None:
        """Records that the weights are about to be used on the current stream."""
        if self._device is not None:
            self._used.add(torch.accelerator.current_stream(self._device))

    def publish(self) -> None:
        """Gives the library a stream that follows all uses so far."""
        if self._device is None:
            return
        current = torch.accelerator.current_stream(self._device)
        for other in self._used - {current}:
            current.wait_stream(other)
        self._used.clear()
        self._channel.steps.follow(self._device)

    def finish(self) -> None:
        """Waits for the writes on the current stream."""
        if self._device is not None:
            torch.accelerator.current_stream(self._device).synchronize()

    def for_loads(self, load: Load) -> Load:
        """Runs load on a stream of its own, so that steps do not wait behind it, and waits for its writes."""
        if self._device is None or not callable(load):
            return load
        stream = torch.Stream(self._device)

        def on_stream(layer: int, expert: int, slot: int) -> None:
            with stream:
                try:
                    load(layer, expert, slot)
                finally:
                    stream.synchronize()

        return on_stream
