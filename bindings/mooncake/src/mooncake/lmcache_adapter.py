"""The store as an L2 tier of LMCache's multiprocess server, loaded through its adapter type "plugin":

    lmcache server ... --l2-adapter '{"type": "plugin", "module_path": "mooncake.lmcache_adapter", "class_name": "StoreAdapter",
                                      "shared": true, "adapter_params": {"master_server_address": "HOST:50051"}}'

This module is serry's own. Mooncake has none of this name.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import time
from array import array
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from _serry_plugin import variables
from lmcache.lmcache_native import Bitmap
from lmcache.v1.distributed.api import MemoryResidency, MemorySegment, MemoryTags, ObjectKey
from lmcache.v1.distributed.internal_api import L1MemoryDesc, L2StoreResult
from lmcache.v1.distributed.key_codec import encode_storage_key
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
from lmcache.v1.memory_management import MemoryObj

from ._store import codes
from ._store.client import EXISTS, GET, LEASE, PROBE, RELEASE, Client, words
from .mooncake_config import MooncakeConfig
from .store import MooncakeDistributedStore, ReplicateConfig

__all__ = ["StoreAdapter"]

_WORKERS = 2  # for each kind of task, so that a put that waits for space holds up no lookup
_MAX_REPLICAS = 8
_MAX_REQUESTS = 1024  # that _Touches keeps track of; it forgets the oldest
_PREFIX_SECONDS = 1  # the longest time from the touch of a prefix to the lookup of the rest


def _settings(params: Mapping[str, Any]) -> tuple[MooncakeConfig, ReplicateConfig]:
    """Raises ValueError for a key or a value that the adapter would not obey."""
    params, options = dict(params), ReplicateConfig()
    replicas = params.pop("replica_num", options.replica_num)
    if type(replicas) is not int or not 1 <= replicas <= _MAX_REPLICAS:
        raise ValueError(f"adapter_params: replica_num is {replicas!r}; want a number from 1 to {_MAX_REPLICAS}")
    options.replica_num = replicas
    if variables.text("MOONCAKE_CONFIG_PATH", "MOONCAKE_MASTER"):
        defaults = MooncakeConfig.load_from_env()
    else:
        defaults = MooncakeConfig("localhost", "P2PHANDSHAKE", 0, 0, "tcp", "", "")
    return defaults.updated(params, "adapter_params"), options


class _Tasks:
    """Runs the tasks of one kind in the background. Each gets exactly one result, which its own descriptor announces."""

    def __init__(self, kind: str) -> None:
        self.descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._kind, self._threads = kind, ThreadPoolExecutor(_WORKERS, f"serry {kind}")
        self._lock, self._ids = threading.Lock(), itertools.count()
        self._results: dict[int, Any] = {}

    def submit(self, work: Callable[[], Any], failure: Any) -> int:
        with self._lock:
            task = next(self._ids)
        self._threads.submit(self._run, task, work, failure)
        return task

    def _run(self, task: int, work: Callable[[], Any], failure: Any) -> None:
        try:
            result = work()
        except Exception:  # LMCache would wait for the task for ever
            codes.log.exception("mooncake.store: a %s of LMCache has failed", self._kind)
            result = failure
        with self._lock:
            self._results[task] = result
        os.eventfd_write(self.descriptor, 1)

    def pop(self, task: int) -> Any:
        with self._lock:
            return self._results.pop(task, None)

    def pop_all(self) -> dict[int, Any]:
        with self._lock:
            results, self._results = self._results, {}
        return results

    def close(self) -> None:
        """Waits for the running tasks, which use LMCache's memory. Each ends at the store's timeout."""
        self._threads.shutdown(cancel_futures=True)
        os.close(self.descriptor)


class _Leases:
    """LMCache's locks. A key has one lease, which keeps it from eviction, until it was unlocked as often as it was locked."""

    def __init__(self, client: Client) -> None:
        self._client, self._lock = client, threading.Lock()
        self._held: dict[str, tuple[int, int]] = {}  # the handle and the count
        self._borrowed: Counter[int] = Counter()  # how many loads use each handle
        self._ended: dict[int, str] = {}  # handles to release after those loads

    def lock(self, names: list[str]) -> list[bool]:
        """Reports which keys exist."""
        handles, spare = array("L", bytes(8 * len(names))), {}
        self._client.batch(LEASE, names, handles=handles)
        with self._lock:
            for name, handle in zip(names, handles, strict=True):
                if handle:
                    former, count = self._held.get(name, (0, 0))
                    self._held[name] = handle, count + 1  # the new one, because the former may be of an earlier master
                    spare[former] = name
        self._release(spare)
        return list(map(bool, handles))

    def unlock(self, names: list[str]) -> None:
        ended = {}
        with self._lock:
            for name in names:
                handle, count = self._held.pop(name, (0, 0))
                if count > 1:
                    self._held[name] = handle, count - 1
                else:
                    ended[handle] = name
        self._release(ended)

    @contextlib.contextmanager
    def borrow(self, names: list[str]) -> Iterator[array[int]]:
        """Yields the handles for a load, which then needs no second lookup. A key without a lease has 0."""
        with self._lock:
            handles = [self._held.get(name, (0, 0))[0] for name in names]
            self._borrowed.update(handles)
        try:
            yield words(handles)
        finally:
            with self._lock:
                self._borrowed -= Counter(handles)
            self._release({})

    def _release(self, names_by_handle: dict[int, str]) -> None:
        names_by_handle.pop(0, None)
        with self._lock:
            self._ended |= names_by_handle
            handles = [handle for handle in self._ended if handle not in self._borrowed]
            names = [self._ended.pop(handle) for handle in handles]
        self._client.batch(RELEASE, names, handles=words(handles))

    def __len__(self) -> int:
        return len(self._held)


class _Touches:
    """Passes LMCache's touches to the pool in the background, and finds the chunk that a lookup continues.

    LMCache touches the prefix that the engine has cached, and at once looks up the rest. At the end of the
    request it touches both. A wrong match only sends new chunks to another owner than their prefix."""

    def __init__(self, client: Client) -> None:
        self._client, self._changed, self._closed = client, threading.Condition(), False
        self._waiting: deque[list[ObjectKey]] = deque(maxlen=_MAX_REQUESTS)
        self._running: deque[bytes] = deque(maxlen=_MAX_REQUESTS)  # the last chunk of each request's lookup
        self._prefix: list[ObjectKey] = []
        self._prefix_expires = 0.0
        self._thread = threading.Thread(target=self._send, name="serry touch", daemon=True)
        self._thread.start()

    def submit(self, keys: list[ObjectKey]) -> None:
        chunks = {key.chunk_hash for key in keys}
        with self._changed:
            if ended := chunks.intersection(self._running):
                self._running.remove(ended.pop())
            else:
                self._prefix, self._prefix_expires = keys[-1:], time.monotonic() + _PREFIX_SECONDS
            self._waiting.append(list(keys))
            self._changed.notify()

    def begin_lookup(self, keys: list[ObjectKey]) -> list[ObjectKey]:
        """Returns the key that comes before those of a lookup, or none."""
        with self._changed:
            self._running.extend(key.chunk_hash for key in keys[-1:])
            prefix, self._prefix = self._prefix, []
            return prefix if time.monotonic() < self._prefix_expires else []

    def _send(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting or self._closed)
                if self._closed:
                    return
                keys = self._waiting.popleft()
            self._client.keys(EXISTS, _names(_by_chunk(keys)))

    def close(self) -> None:
        """Waits for the running touch, which ends at the store's timeout."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join()


def _by_chunk(keys: Sequence[ObjectKey]) -> list[ObjectKey]:
    """Returns keys in the order of their prompt. LMCache lists all chunks of one rank before the next rank's."""
    chunks: dict[bytes, list[ObjectKey]] = {}
    for key in keys:
        chunks.setdefault(key.chunk_hash, []).append(key)
    return list(itertools.chain.from_iterable(chunks.values()))


def _bitmap(flags: Sequence[bool]) -> Bitmap:
    bitmap = Bitmap(len(flags))
    for index in itertools.compress(range(len(flags)), flags):
        bitmap.set(index)
    return bitmap


def _names(keys: Sequence[ObjectKey]) -> list[str]:
    return [encode_storage_key(key) for key in keys]


class StoreAdapter(L2AdapterInterface):  # type: ignore[misc]
    """One client of the pool. Its parameters are the keys of MooncakeConfig, and replica_num. Bytes move straight between LMCache's
    memory and the pool. The pool evicts by itself, so the adapter declares no capacity."""

    def __init__(self, params: Mapping[str, Any], l1_memory_desc: L1MemoryDesc | None = None) -> None:
        super().__init__()
        config, self._options = _settings(params)
        self._store = MooncakeDistributedStore()
        if code := self._store._setup(config, None, False):
            raise ConnectionError(f"cannot join the pool of the master {config.master_server_address} (error {code}); the reason is above")
        if l1_memory_desc is not None and l1_memory_desc.stable_registration_size:  # other memory works too, with more system calls
            self._store.register_buffer(l1_memory_desc.ptr, l1_memory_desc.stable_registration_size)
        self._leases = _Leases(self._store._client)
        self._touches = _Touches(self._store._client)
        self._puts, self._lookups, self._loads = _Tasks("store"), _Tasks("lookup"), _Tasks("load")
        self._closed = False

    def get_store_event_fd(self) -> int:
        return self._puts.descriptor

    def get_lookup_and_lock_event_fd(self) -> int:
        return self._lookups.descriptor

    def get_load_event_fd(self) -> int:
        return self._loads.descriptor

    def get_memory_tags(self) -> MemoryTags:
        return MemoryTags(MemorySegment.DRAM, MemoryResidency.REMOTE)

    def submit_store_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        return self._puts.submit(lambda: self._put(keys, objects), L2StoreResult(False, 0))

    def _put(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> L2StoreResult:
        sizes = [item.get_size() for item in objects]
        results = self._store.batch_put_from(_names(keys), [item.data_ptr for item in objects], sizes, self._options)
        stored = [code == 0 for code in results]
        if any(stored):
            self._notify_keys_stored(list(itertools.compress(keys, stored)), list(itertools.compress(sizes, stored)))
        return L2StoreResult(all(stored), sum(sizes))

    def pop_completed_store_tasks(self) -> dict[int, L2StoreResult]:
        return self._puts.pop_all()

    def submit_lookup_and_lock_task(self, keys: list[ObjectKey], group_layout_descs: object) -> int:
        prefix = self._touches.begin_lookup(keys)
        return self._lookups.submit(lambda: self._look_up(prefix, keys), Bitmap(len(keys)))

    def _look_up(self, prefix: list[ObjectKey], keys: list[ObjectKey]) -> Bitmap:
        """The probe shows the prompt to the master, which counts its usable hits and keeps it together."""
        found = self._store._client.keys(PROBE, _names(prefix + _by_chunk(keys)))
        if 1 not in found[len(prefix) :]:
            return Bitmap(len(keys))
        return _bitmap(self._leases.lock(_names(keys)))

    def submit_touch(self, keys: list[ObjectKey]) -> None:
        self._touches.submit(keys)
        self._notify_keys_accessed(keys)

    def query_lookup_and_lock_result(self, task_id: int) -> Bitmap | None:
        return self._lookups.pop(task_id)

    def submit_unlock(self, keys: list[ObjectKey]) -> None:
        self._leases.unlock(_names(keys))  # it does not wait for the master

    def submit_load_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        return self._loads.submit(lambda: self._load(keys, objects), Bitmap(len(keys)))

    def _load(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> Bitmap:
        """A value that does not fill its buffer has another layout, and counts as a miss."""
        names, sizes = _names(keys), [item.get_size() for item in objects]
        addresses = words([item.data_ptr for item in objects])
        with self._leases.borrow(names) as handles:
            results = self._store._client.batch(GET, names, addresses=addresses, sizes=words(sizes), handles=handles)
        if short := [name for name, got, size in zip(names, results, sizes, strict=True) if 0 < got < size]:
            codes.log.warning("mooncake.store: ignoring %d values, such as %s, that are smaller than LMCache expects", len(short), short[0])
        loaded = [got == size for got, size in zip(results, sizes, strict=True)]
        if any(loaded):
            self._notify_keys_accessed(list(itertools.compress(keys, loaded)))
        return _bitmap(loaded)

    def query_load_result(self, task_id: int) -> Bitmap | None:
        return self._loads.pop(task_id)

    def delete(self, keys: list[ObjectKey]) -> None:
        names = _names(keys)
        sizes = [self._store.get_size(name) for name in names]
        removed = [code == 0 and size > 0 for code, size in zip(self._store.batch_remove(names, force=True), sizes, strict=True)]
        if any(removed):
            self._notify_keys_deleted(list(itertools.compress(keys, removed)), list(itertools.compress(sizes, removed)))

    def report_status(self) -> dict[str, Any]:
        return {"is_healthy": self._store.health_check() == 0, "type": "serry", "locked_key_count": len(self._leases)}

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            for tasks in self._puts, self._lookups, self._loads:
                tasks.close()
            self._touches.close()
            self._store.close()
