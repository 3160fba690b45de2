"""BufferPool: registered scratch buffers for the zero-copy calls of a store."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import threading
import weakref
from typing import Any, NamedTuple

from ._store.client import word
from ._store.memory import address_of_map

__all__ = ["BufferPool", "RegisteredBufferPool"]


class _Region(NamedTuple):
    memory: mmap.mmap
    address: int  # aligned
    size: int


class BufferLeaseView:
    """Stands for the memory of a lease in a memoryview, and keeps the lease alive."""

    lease: BufferLease

    @property
    def buffer(self) -> memoryview:
        return self.lease.buffer


class BufferLease:
    """A buffer of the pool, until release or until the last reference to it goes."""

    size: int

    def __init__(self, pool: BufferPool, region: _Region, size: int) -> None:
        self.size, self._region = size, region
        self._views: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._give_back = weakref.finalize(self, pool._give_back, region)
        self._give_back.atexit = False

    @property
    def ptr(self) -> int:
        if not self._give_back.alive:
            raise RuntimeError("the buffer has been released")
        return self._region.address

    @property
    def buffer(self) -> memoryview:
        if not self._give_back.alive:
            raise BufferError("the buffer has been released")
        exporter: Any = (ctypes.c_ubyte * self.size).from_address(self._region.address)
        exporter.view = BufferLeaseView()
        exporter.view.lease, self._views[id(exporter)] = self, exporter
        return memoryview(exporter).cast("B") if self.size else memoryview(bytearray())

    def release(self) -> None:
        if self._views:
            raise RuntimeError("cannot release buffer while exported views exist")
        self._give_back()

    def __enter__(self) -> BufferLease:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class BufferPool:
    """Leases out at most max_bytes and max_regions at a time, and keeps released buffers for reuse.

    As in Mooncake, max_bytes is at least the store's local_buffer_size, and by default twice that. Sizes up to max_size_class are
    rounded up to a power of two. Without a default_timeout, a blocking acquire waits for 10 minutes.
    """

    def __init__(
        self,
        store: Any,
        max_bytes: int = 0,
        min_size_class: int = 65536,
        max_size_class: int | None = None,
        alignment: int = 8 << 20,
        block_on_exhaustion: bool = True,
        default_timeout: float | None = None,
        max_regions: int | None = None,
        prewarm_size: int | None = None,
        prewarm_count: int = 0,
    ) -> None:
        if not hasattr(store, "_get_pyclient_capsule") or store._get_pyclient_capsule() is None:
            raise RuntimeError("a BufferPool needs a MooncakeDistributedStore that has been set up")
        if word(min_size_class) == 0 or word(alignment) < 8 or alignment & (alignment - 1):
            raise RuntimeError("min_size_class must be positive, and alignment a power of two of at least 8")
        self._store, self._alignment = store, alignment
        self._capacity = max(word(max_bytes), store._local_buffer_size) if max_bytes else 2 * store._local_buffer_size
        self._min_class, self._max_class = min_size_class, self._capacity if max_size_class is None else max_size_class
        self._max_regions = float("inf") if max_regions is None else max_regions
        self._block, self._timeout = block_on_exhaustion, 600.0 if default_timeout is None else default_timeout
        self._changed = threading.Condition()  # reentrant, because the garbage collector may end a lease at any point
        self._idle: list[_Region] = []
        self._leased: set[_Region] = set()
        self._closed = False
        weakref.finalize(self, _free_all, store, self._idle).atexit = False
        if prewarm_size is not None:
            self.prewarm(prewarm_size, prewarm_count)

    def _fits(self, regions: list[_Region], size: int) -> bool:
        return len(regions) < self._max_regions and sum(region.size for region in regions) + size <= self._capacity

    def _take(self, size: int) -> _Region | None:
        if self._closed:
            raise RuntimeError("buffer pool is closed")
        rounded = max(self._min_class, 1 << (size - 1).bit_length()) if size <= self._max_class else size
        if (region := next((r for r in self._idle if size <= r.size <= rounded), None)) is not None:
            self._idle.remove(region)
            return region
        if (length := next((n for n in (rounded, size) if self._fits(list(self._leased), n)), None)) is None:
            return None
        while not self._fits([*self._leased, *self._idle], length):
            _free_all(self._store, [self._idle.pop(0)])
        memory = mmap.mmap(-1, length + self._alignment, flags=mmap.MAP_PRIVATE)
        address = -(-address_of_map(memory) // self._alignment) * self._alignment
        if code := self._store.register_buffer(address, length):
            raise RuntimeError(f"cannot register a buffer of {length} bytes: error {code}")
        return _Region(memory, address, length)

    def _give_back(self, region: _Region) -> None:
        with self._changed:
            self._leased.remove(region)
            self._idle.append(region)
            self._changed.notify_all()

    def acquire(self, size: int, block: bool | None = None, timeout: float | None = None) -> BufferLease:
        """Raises RuntimeError if the pool stays exhausted."""
        if max(word(size), 1) > self._capacity:
            raise RuntimeError(f"requested buffer size exceeds pool capacity: {size} > {self._capacity}; raise max_bytes")
        seconds = (self._timeout if timeout is None else timeout) if (self._block if block is None else block) else 0
        with self._changed:
            if (region := self._changed.wait_for(lambda: self._take(max(word(size), 1)), seconds)) is None:
                raise RuntimeError("timed out waiting for a buffer" if seconds else "buffer pool is exhausted")
            self._leased.add(region)
            return BufferLease(self, region, size)

    buffer = acquire

    def prewarm(self, size: int, count: int) -> None:
        """Registers count buffers for later leases."""
        with contextlib.ExitStack() as leases:
            for _ in range(count):
                leases.enter_context(self.acquire(size, block=False))

    def close(self) -> None:
        with self._changed:
            if self._leased:
                raise RuntimeError("cannot close buffer pool with active leases")
            self._closed = True
            _free_all(self._store, self._idle)
            self._changed.notify_all()


def _free_all(store: Any, regions: list[_Region]) -> None:
    while regions:
        region = regions.pop()
        if region.address in store._registered:  # unless the store has been closed
            store.unregister_buffer(region.address)
        region.memory.close()


RegisteredBufferPool = BufferPool
