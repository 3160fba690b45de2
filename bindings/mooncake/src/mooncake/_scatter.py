"""Transfers that are described by pages or by offsets into buffers, and the ticket of the latter."""

from __future__ import annotations

import enum
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

Row = Sequence[int]
Rows = Sequence[Sequence[int]]

_ADDRESSES = 1 << 63


def expand_pages(local_pages: Any, remote_pages: Any, fields: Any) -> tuple[Any, Any, Any]:
    """Returns arrays of the local address, the remote address and the length of each field of each page. A row of fields is the local
    base and stride, the remote base and stride, and the length."""
    import numpy as np

    local, remote, table = arrays = [np.asarray(memoryview(array)) for array in (local_pages, remote_pages, fields)]
    if any(array.dtype.kind not in "iu" or array.itemsize != 8 for array in arrays) or local.ndim != 1 or remote.ndim != 1:
        raise TypeError("src_pages and dst_pages must be one-dimensional arrays of 64-bit integers, and fields a table of those")
    if table.ndim != 2 or table.shape[1] != 5:
        raise TypeError(f"fields has the shape {table.shape}; want 5 columns: src_base, src_stride, dst_base, dst_stride and length")
    if len(local) != len(remote):
        raise ValueError(f"there are {len(local)} src_pages and {len(remote)} dst_pages")
    if any(int(array.min(initial=0)) < 0 for array in arrays):
        raise ValueError("pages, bases, strides and lengths must not be negative")
    table, columns = table.astype(np.uint64), []
    for pages, at in (local, 0), (remote, 2):
        last = int(pages.max(initial=0))
        if any(base + last * stride >= _ADDRESSES for base, stride in table[:, at : at + 2].tolist()):  # it would wrap around
            raise ValueError(f"page {last} lies beyond the address space")
        columns.append((table[:, at, None] + table[:, at + 1, None] * pages.astype(np.uint64)).ravel())
    return columns[0], columns[1], table[:, 4].repeat(len(local))


def expand_offsets(bases: Row, capacities: Row, offsets: Rows, lengths: Rows) -> list[int]:
    """Returns the address of each fragment. Raises ValueError if the lists do not match, or a fragment exceeds its buffer."""
    if not len(bases) == len(capacities) == len(offsets) == len(lengths) or list(map(len, offsets)) != list(map(len, lengths)):
        raise ValueError("each buffer needs a base address, a capacity, and as many offsets as lengths")
    addresses = []
    for base, capacity, starts, sizes in zip(bases, capacities, offsets, lengths, strict=True):
        for start, size in zip(map(int, starts), map(int, sizes), strict=True):
            if not 0 <= start <= start + size <= capacity:
                raise ValueError(f"{size} bytes at the offset {start} exceed the buffer of {capacity} bytes at {base:#x}")
            addresses.append(int(base) + start)
    return addresses


class ScatterTransferCompletionStatus(enum.IntEnum):
    """Until the status is one of the first two, the transfer may use its local memory."""

    COMPLETED = 0
    FAILED_DRAINED = -1
    COMPLETION_UNKNOWN = -2


class ScatterTransferTicket:
    """A running scatter transfer. Dropping the last reference waits for its end."""

    def __init__(self, check: Callable[[bool], int]) -> None:
        """check is transfer_check_status for the batch, and waits if its argument is true."""
        self._check, self._lock = check, threading.Lock()
        self._status = ScatterTransferCompletionStatus.COMPLETION_UNKNOWN

    def _poll(self, wait: bool) -> ScatterTransferCompletionStatus:
        with self._lock:  # a batch reports its end only once
            if self._status == ScatterTransferCompletionStatus.COMPLETION_UNKNOWN and (code := self._check(wait)):
                self._status = ScatterTransferCompletionStatus(0 if code == 1 else -1)
            return self._status

    @property
    def status(self) -> ScatterTransferCompletionStatus:
        return self._poll(False)

    @property
    def drained(self) -> bool:
        return self.status != ScatterTransferCompletionStatus.COMPLETION_UNKNOWN

    def drain(self, timeout_ms: int, /) -> ScatterTransferCompletionStatus:
        """Waits up to timeout_ms for the end of the transfer."""
        end, pause = time.monotonic() + timeout_ms / 1000, 20e-6
        while not self.drained and (left := end - time.monotonic()) > 0:
            time.sleep(min(pause := min(2 * pause, 1e-3), left))
        return self._status

    def __del__(self) -> None:
        self._poll(True)
