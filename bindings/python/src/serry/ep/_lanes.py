"""The lanes of a buffer, on which low-latency steps run in kernels, and their sessions. Not run on a GPU.

A replay runs no Python. So a lane that needs a session asks for it from the GPU, and a thread answers. That thread
must not wait for the GPU, and neither may any other that holds Lanes.lock.
"""

from __future__ import annotations

import contextlib
import ctypes
import enum
import logging
import os
import sys
import threading
import warnings
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed import DistBackendError

from .. import _graphs, _native
from ..errors import Code
from . import _abi
from ._errors import detached, exception, reason

VARIABLE = "SERRY_EP_KERNELS"
COUNT = 2

#: enum serry_lanes_call of lanes.h.
Call = enum.IntEnum(
    "Call",
    "WANTED NEW CARD MAP FITS RUN MASK SET_MASKED SKIP CHECK FAIL DRAIN RESET REQUEST GRANT CLOSE LINK FORM SET_TIMEOUT AGREED UNLINK",
    start=0,
)

_Words = ctypes.c_uint64 * 4

#: The owners of lanes that a graph uses. They live until they are destroyed, because the graph may.
_in_graphs: dict[Lanes, object] = {}
#: Lanes that were dropped on a thread that must not wait for the GPU. The next new ones close them.
_dropped: list[Lanes] = []


class Unsupported(DistBackendError):  # type: ignore[misc]
    """A buffer, a group or a step cannot use the lanes."""


def call(which: Call, handle: int, *arguments: int, data: Any = b"") -> Any:
    """Calls the library from any thread, and returns the four words of its result."""
    words, error = _Words(*arguments), _abi.Error()
    address, size = (data, len(data)) if isinstance(data, bytes) else (ctypes.byref(data), ctypes.sizeof(data))
    if not _abi.load().serry_lanes(which, handle, words, address, size, error):
        return words
    raise Unsupported(error.text.decode(errors="replace")) if error.code == Code.UNSUPPORTED else exception(error, False)


def wanted() -> bool:
    """Reports whether the variable is on in this process."""
    return VARIABLE in os.environ and bool(call(Call.WANTED, 0)[0])


def warn(why: object) -> None:
    text = f"serry.ep: {VARIABLE} is on, but low-latency steps take the host's path, which allows no full CUDA graph: {why}"
    warnings.warn(text, RuntimeWarning, stacklevel=2)


def gpu_in_use() -> torch.device:
    """Returns the current GPU if the program has a context there, and otherwise the CPU. It creates no context."""
    if torch.cuda.is_initialized() and torch._C._cuda_hasPrimaryContext(index := torch.cuda.current_device()):
        return torch.device("cuda", index)
    return _abi.CPU


def offer(rank: int, ranks: int, size: int, choose: Callable[[int], Link | None], device: torch.device | None = None) -> Lanes | None:
    """Returns lanes if the variable is on, or warns that this rank can have none. The arguments are those of Lanes."""
    if not wanted():
        return None
    device = device or gpu_in_use()
    try:
        if device == _abi.CPU:
            raise Unsupported("the buffer is made before the process uses a GPU, or is for the CPU")
        if size <= 0:
            raise Unsupported("the buffer has no size: pass the size hint as num_rdma_bytes or num_ep_buffer_bytes")
        return Lanes(device, rank, ranks, size, choose)
    except DistBackendError as error:
        warn(reason(error))
        return None


class Link:
    """Forms the sessions of lanes with the ranks of a backend. members has their ranks in the lanes, as bits."""

    def __init__(self, lanes: Lanes | None, backend: Any, members: int, drains: bool) -> None:
        self.handle, self.spans_hosts, *_ = call(Call.LINK, backend.handle, lanes.handle if lanes else 0, members, drains)
        self.refused = False
        """The ranks have found that they can have no session."""

    def form(self) -> bool:
        """Forms a session with the other ranks, unless there is one. If they can have none, it warns and returns False."""
        try:
            call(Call.FORM, self.handle)
        except Unsupported as error:
            warn(error)
            self.refused = True
        return not self.refused

    def set_timeout(self, nanoseconds: int) -> None:
        call(Call.SET_TIMEOUT, self.handle, nanoseconds)

    def newest(self, epoch: int, ranks: int) -> tuple[int, int]:
        """Returns the newer of the given ranks and those that the GPU's steps have had, with their epoch."""
        ours, present, *_ = call(Call.AGREED, self.handle)
        return (epoch, ranks & present) if ours == epoch else max((epoch, ranks), (ours, present))

    def close(self) -> None:
        with contextlib.suppress(DistBackendError):  # its world may have ended
            call(Call.UNLINK, self.handle)


class Lanes:
    """The two lanes of one of so many ranks, with size bytes for results.

    choose is a method of their owner, with which they end. It returns the link for a dispatch, whose active_ranks it gets as bits.
    """

    def __init__(self, device: torch.device, rank: int, ranks: int, size: int, choose: Any) -> None:
        while _dropped:
            _dropped.pop().close()
        self.device, self.ranks, self.size = device, ranks, size
        self.handle: int = call(Call.NEW, 0, device.index, rank, ranks, min(size, 1 << 62))[0]
        self.lock = threading.RLock()
        """Is held around choose."""
        self.steps: list[Any] = [None] * COUNT
        """The step in flight on each lane."""
        self.streams: list[tuple[Any, bool] | None] = [None] * COUNT
        """The stream that each lane has used last, and whether that was capturing."""
        self.active: torch.Tensor | None = None
        """The active_ranks of the last dispatch."""
        self.retired: list[object] = []
        """What choose must not free, because that may wait for the GPU."""
        self._choose, self._pid = weakref.WeakMethod(choose), os.getpid()
        self._refusal: Exception | None = None
        self._answering = threading.Thread(target=self._answer, name="serry.ep lanes", daemon=True)
        self._answering.start()
        weakref.finalize(choose.__self__, self.drop).atexit = False

    def _answer(self) -> None:
        torch.cuda.set_device(self.device)
        with contextlib.suppress(DistBackendError):  # the lanes are closed
            while True:
                lane, number, mask, _ = call(Call.REQUEST, self.handle)
                try:
                    self._grant(lane, number, mask)
                except Exception as error:
                    logging.getLogger("serry").warning("serry.ep: the ranks cannot begin a step in kernels, so all are masked: %s", error)
                    self._refusal = self._refusal or detached(error)
                    call(Call.GRANT, self.handle, lane, number, 0)

    def _formed_link(self, mask: int) -> Link | None:
        call(Call.CHECK, self.handle)
        choose = self._choose()
        link: Link | None = choose(mask) if choose else None
        return link if link is not None and link.form() else None

    def _grant(self, lane: int, number: int, mask: int) -> None:
        with self.lock:
            if (link := self._formed_link(mask)) is None:
                raise Unsupported("serry.ep: the present ranks cannot run steps in kernels: capture the graphs again, with breaks")
            call(Call.GRANT, self.handle, lane, number, link.handle)

    @property
    def captured(self) -> bool:
        return self in _in_graphs

    def keep_for_graph(self) -> None:
        _in_graphs[self] = self._choose()

    def card(self) -> bytes:
        """Returns what a peer passes to map."""
        data = ctypes.create_string_buffer(128)
        length = call(Call.CARD, self.handle, data=data)[0]
        return data.raw[:length]

    def map(self, card: bytes) -> None:
        call(Call.MAP, self.handle, data=card)

    def check(self) -> None:
        """Raises the error that has stopped the lanes, as far as the GPU has come. It lasts until reset."""
        try:
            call(Call.CHECK, self.handle)
        except DistBackendError as error:
            raise detached(self._refusal or error) from None

    def fail(self, error: ValueError) -> None:
        """Takes the place of a call with bad arguments: it stops the lanes of all ranks, and raises."""
        self.drain()
        mask = 255 if self.active is None else sum(bool(on) << rank for rank, on in enumerate(self.active.tolist()))
        with self.lock, contextlib.suppress(DistBackendError):
            self._formed_link(mask)  # the other ranks may be waiting for a new session
        call(Call.FAIL, self.handle, data=reason(error).encode(errors="replace"))
        self.check()

    def _outside_capture(self, which: Call, *arguments: int) -> Any:
        if _graphs.thread_is_capturing():
            raise RuntimeError("serry.ep: this call waits for the GPU, so it cannot be made while a CUDA graph is captured")
        return call(which, self.handle, *arguments)

    def drain(self) -> None:
        """Waits for all work on the GPU."""
        self._outside_capture(Call.DRAIN)

    def skip(self, ranks: int) -> None:
        """Drains, and makes later steps leave out the experts of some ranks."""
        self._outside_capture(Call.SKIP, ranks)

    def reset(self) -> None:
        """Drains, clears an error with the steps in flight, and makes the next dispatches choose their link again."""
        if self._outside_capture(Call.RESET)[0]:
            self.steps = [None] * COUNT
        self._refusal, self.retired = None, []

    def set_masked(self, ranks: int) -> None:
        """Sets the ranks that query reports in any case."""
        call(Call.SET_MASKED, self.handle, ranks & 255)

    def query(self, mask: torch.Tensor) -> None:
        """Writes 1 for each masked rank, and for each that the steps before it on the current stream have lacked."""
        direct = mask.device == self.device and mask.dtype == torch.int32
        to = mask if direct else torch.empty(self.ranks, dtype=torch.int32, device=self.device)
        if _graphs.capturing(to):
            self.keep_for_graph()
        call(Call.MASK, self.handle, _native.load().stream_of(self.device), to.data_ptr())
        if not direct:
            mask.copy_(to)

    def close(self) -> None:
        """Drains, and frees the memory."""
        with contextlib.suppress(DistBackendError):  # the GPU has failed, or the lanes are closed already
            call(Call.CLOSE, self.handle)
        _in_graphs.pop(self, None)

    def drop(self) -> None:
        """Is close for a finalizer."""
        if sys.is_finalizing() or os.getpid() != self._pid:
            return
        if _graphs.thread_is_capturing() or threading.current_thread().name == self._answering.name:
            _dropped.append(self)
        else:
            self.close()
