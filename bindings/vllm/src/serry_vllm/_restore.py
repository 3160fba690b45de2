"""Loads experts that have lost all replicas. Repair asks on its own thread, but only the worker's main thread may use the model."""

from __future__ import annotations

import contextlib
import ctypes
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future

import torch

Read = Callable[[int, list[int]], Sequence[torch.Tensor]]
"""From a layer and some experts to tensors like that layer's first ones, with those experts in their first slots."""


class Restorer:
    """Reads a layer's missing experts together, because each reading passes over the whole checkpoint.

    reach touches the storage, before the main thread is asked. If that hangs, the rank goes on serving, and other hosts load.
    timeout is in seconds, for the main thread to answer.
    """

    def __init__(self, weights: Sequence[Sequence[torch.Tensor]], read: Read, reach: Callable[[], None], timeout: float) -> None:
        self._weights, self._read, self._reach, self._timeout = weights, read, reach, timeout
        self._lock = threading.Lock()  # guards the next two
        self._request: tuple[int, int, Future[list[torch.Tensor]]] | None = None
        self._paused = False
        self._ready: dict[tuple[int, int], list[torch.Tensor]] = {}  # by layer and expert; it is replaced, and never changed

    def load(self, layer: int, expert: int, slot: int) -> None:
        """Is Repair's load."""
        if (rows := self._ready.get((layer, expert))) is None:
            self._reach()
            done: Future[list[torch.Tensor]] = Future()
            with self._lock:
                if self._paused:
                    raise RuntimeError("the weights are being updated")
                self._request = layer, expert, done
            rows = done.result(self._timeout)
        for tensor, row in zip(self._weights[layer], rows, strict=False):
            if (row.shape, row.dtype) != (tensor.shape[1:], tensor.dtype) or not row.is_contiguous():
                raise RuntimeError(f"vLLM has prepared the experts of layer {layer} differently this time")
            ctypes.memmove(tensor[slot].data_ptr(), row.data_ptr(), row.nbytes)  # torch would start more OpenMP threads

    def answer(self, missing: Sequence[tuple[int, int]], planned: Callable[[int], list[int]]) -> None:
        """Reads what load waits for. The main thread calls it between two rounds, with the missing layers and experts.

        planned returns the experts of a layer that this rank is to hold.
        """
        with self._lock:
            request, self._request = self._request, None
        if request is None:
            self._ready = self._ready if missing else {}
            return
        layer, expert, done = request
        later = (e for e in planned(layer) if e > expert and (layer, e) in missing)
        experts = [expert, *later][: len(self._weights[layer][0])]
        self._ready = {}
        try:
            tensors = self._read(layer, experts)
            self._ready = {(layer, e): [t[slot] for t in tensors] for slot, e in enumerate(experts)}
            done.set_result(self._ready[layer, expert])
        except Exception as error:
            done.set_exception(error)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Fails the calls of load, so that the main thread can wait for them, and forgets what it has read."""
        with self._lock:
            request, self._request, self._paused = self._request, None, True
        if request is not None:
            request[2].set_exception(RuntimeError("the weights are being updated"))
        try:
            yield
        finally:
            self._ready, self._paused = {}, False
