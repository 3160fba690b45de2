"""The lanes of a buffer, on which low-latency steps run in kernels, and their sessions. Not run on a GPU.

A replay runs no Python. So a lane that needs a session asks the library for it, which answers without Python. An owner
only tells the library beforehand how to choose: see Lanes.route.
"""

from __future__ import annotations

import contextlib
import ctypes
import enum
import os
import sys
import warnings
import weakref
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed import DistBackendError

from .. import _exit, _graphs, _native, _rendezvous
from .._tracing import Group
from ..errors import Code
from . import _abi
from ._errors import exception, reason

if TYPE_CHECKING:
    from .._torch import LaneSteps

VARIABLE = "SERRY_EP_KERNELS"
EVERY_RANK = 255

#: enum serry_lanes_call of lanes.h.
Call = enum.IntEnum(
    "Call",
    "WANTED NEW CARD MAP FITS OUTGROWN CAN_GROW GROW GROW_LIKE RUN MASK SET_MASKED SKIP CHECK FAIL DRAIN RESET SESSION ROUTE KNOW INVITE"
    " MISSING RETIRE MAP_MEMBERS CLOSE LINK SET_TIMEOUT AGREED UNLINK",
    start=0,
)

_Words = ctypes.c_uint64 * 4

#: The owners of lanes that a graph uses. They live until they are destroyed, because the graph may.
_in_graphs: dict[Lanes, object] = {}
#: Lanes that were dropped on a thread that must not wait for the GPU. The next new ones close them.
_dropped: list[Lanes] = []


class Unsupported(DistBackendError):  # type: ignore[misc]
    """A buffer, a group or a step cannot use the lanes."""

    shape = b""
    """The serry_lanes_step, if the library has declined a step."""


def call(which: Call, handle: int, *arguments: int, data: Any = b"") -> Any:
    """Calls the library from any thread, and returns the four words of its result."""
    words, error = _Words(*arguments), _abi.Error()
    address, size = (data, len(data)) if isinstance(data, bytes) else (ctypes.byref(data), ctypes.sizeof(data))
    if not _abi.load().serry_lanes(which, handle, words, address, size, error):
        return words
    raise _exception(bytes(error))


def _exception(why: bytes | str, shape: bytes = b"") -> Exception:
    """Returns the exception for the bytes of a serry_error, or for a reason against a step in kernels."""
    if isinstance(why, str):
        return Unsupported(why)
    error = _abi.Error.from_buffer_copy(why)
    if error.code != Code.UNSUPPORTED:
        return exception(error, False)
    declined = Unsupported(error.text.decode(errors="replace"))
    declined.shape = shape
    return declined


def bits_of(active: torch.Tensor | None) -> int:
    """Returns the active_ranks of a dispatch as bits. It waits for the GPU."""
    return EVERY_RANK if active is None else sum(bool(on) << rank for rank, on in enumerate(active[:8].tolist()))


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


def offer(rank: int, ranks: int, size: int, owner: object, device: torch.device | None = None) -> Lanes | None:
    """Returns lanes if the variable is on, or warns that this rank can have none. The arguments are those of Lanes."""
    if not wanted():
        return None
    device = device or gpu_in_use()
    try:
        if device == _abi.CPU:
            raise Unsupported("the buffer is made before the process uses a GPU, or is for the CPU")
        if size <= 0:
            raise Unsupported("the buffer has no size: pass the size hint as num_rdma_bytes or num_ep_buffer_bytes")
        return Lanes(device, rank, ranks, size, owner)
    except DistBackendError as error:
        warn(reason(error))
        return None


class Link:
    """Forms the sessions of lanes with the ranks of a backend. members has their ranks in the lanes, as bits."""

    def __init__(self, lanes: Lanes | None, backend: Any, members: int) -> None:
        may_grow = lanes is not None and lanes.may_grow
        self.handle, self.spans_hosts, *_ = call(Call.LINK, backend.handle, lanes.handle if lanes else 0, members, may_grow)

    @property
    def refused(self) -> bool:
        """The ranks have found that they can have no session."""
        return bool(call(Call.AGREED, self.handle)[2])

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
    """The two lanes of one of so many ranks, with size bytes for results. They end with their owner."""

    def __init__(self, device: torch.device, rank: int, ranks: int, size: int, owner: object) -> None:
        while _dropped:
            _dropped.pop().close()
        self.device, self.ranks, self.size = device, ranks, size
        self.handle: int = call(Call.NEW, 0, device.index, rank, ranks, min(size, 1 << 62))[0]
        self.steps: LaneSteps = _native.load().LaneSteps(self.handle, device, _exception)
        self.steps.group = Group("", "", rank, ranks)
        self._owner, self._pid = weakref.ref(owner), os.getpid()
        self._stores: dict[Any, Any] = {}  # the library may use each until the lanes are closed
        weakref.finalize(owner, self.drop).atexit = False
        _exit.leavers.add(self)

    @property
    def captured(self) -> bool:
        return self in _in_graphs

    @property
    def may_grow(self) -> bool:
        """No graph and no step has the address of the memory."""
        return not (self.captured or self.steps.in_flight() or _graphs.thread_is_capturing())

    def keep_for_graph(self) -> None:
        _in_graphs[self] = self._owner()

    # How a dispatch finds its ranks.

    def route(self, link: Link | None, by_mask: bool = False) -> None:
        """Gives later dispatches the ranks of a link, or those of them that are set in active_ranks. Without a link they fail."""
        call(Call.ROUTE, self.handle, link.handle if link else 0, by_mask)

    def know(self, epoch: int, present: int, gone: int) -> None:
        """Tells a route by mask which losses need no other session. The arguments are the fields of the Go type lanes.Losses."""
        call(Call.KNOW, self.handle, epoch, present & EVERY_RANK, gone & EVERY_RANK)

    def meet_in_store(self) -> None:
        """Gives later dispatches the ranks of the last invite. Until then this rank is alone."""
        call(Call.ROUTE, self.handle, 0, False, True)

    def invite(self, ranks: int, store: Any, timeout: float, join_timeout: float) -> None:
        """Sets the ranks that meet in a store, as bits. With none, a dispatch fails."""
        if store is not None and store not in self._stores:
            self._stores[store] = _native.load().Meeting(torch.distributed.PrefixStore("serry/ep", store))
        address, via = (0, "") if store is None else (self._stores[store].address, _rendezvous.route(store, None))
        call(Call.INVITE, self.handle, ranks, address, *(int(min(t, 1e9) * 1e9) for t in (timeout, join_timeout)), data=via.encode())

    def missing(self) -> int:
        """Returns the invited ranks that steps have lacked since the last call. The GPU must be idle."""
        return int(call(Call.MISSING, self.handle)[0])

    def retire(self, ranks: int) -> None:
        """Leaves the meetings that have one of these ranks, or that have evicted this one."""
        call(Call.RETIRE, self.handle, ranks & EVERY_RANK)

    def leave(self) -> None:
        """Leaves all meetings in order, at the end of the process."""
        with contextlib.suppress(DistBackendError):  # the lanes are closed
            if self._stores and os.getpid() == self._pid:
                self.route(None)

    def form(self, mask: int = EVERY_RANK) -> bool:
        """Forms a session with the other ranks, unless there is one. If they can have none, it warns and returns False."""
        try:
            call(Call.SESSION, self.handle, mask)
        except Unsupported as error:
            warn(error)
            return False
        return True

    # The peers' memory.

    def map_members(self, link: Link) -> None:
        """Maps the members of a link before a gate can wait for them. It waits for a joiner to make its buffer."""
        call(Call.MAP_MEMBERS, self.handle, link.handle)

    def card(self) -> bytes:
        """Returns what a peer passes to map."""
        data = ctypes.create_string_buffer(128)
        length = call(Call.CARD, self.handle, data=data)[0]
        return data.raw[:length]

    def map(self, card: bytes) -> None:
        call(Call.MAP, self.handle, data=card)

    def grow_like(self, card: bytes) -> bool:
        """Takes the size of a peer that has grown, if possible. It returns whether these lanes have ever grown."""
        return bool(call(Call.GROW_LIKE, self.handle, data=card if self.may_grow else self.card())[0])

    # Errors and masks.

    def check(self) -> None:
        """Raises the error that has stopped the lanes, as far as the GPU has come. It lasts until reset."""
        call(Call.CHECK, self.handle)

    def fail(self, error: ValueError) -> None:
        """Takes the place of a call with bad arguments: it stops the lanes of all ranks, and raises."""
        self.drain()
        with contextlib.suppress(DistBackendError):
            self.form(bits_of(self.steps.active))  # the other ranks may be waiting for a new session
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
            self.steps.abandon(False)

    def set_masked(self, masked: int, lost: int = 0) -> None:
        """Sets the ranks that query reports in any case. A lost one counts until a step has a session with it."""
        call(Call.SET_MASKED, self.handle, masked & EVERY_RANK, lost & EVERY_RANK)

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
        if _graphs.thread_is_capturing():
            _dropped.append(self)
        else:
            self.close()
