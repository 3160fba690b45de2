"""Where the replicas of an object are, and the tasks that copy or move them."""

from __future__ import annotations

import dataclasses
import enum
import secrets
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from . import codes
from .client import Client, Key

UUID = tuple[int, int]
NO_TASK: UUID = (0, 0)
MAX_TASKS = 10_000  # unfinished ones, and also finished ones that are remembered


class ReplicaStatus(enum.IntEnum):
    UNDEFINED = 0
    INITIALIZED = 1
    PROCESSING = 2
    COMPLETE = 3
    REMOVED = 4
    FAILED = 5


class TaskType(enum.IntEnum):
    REPLICA_COPY = 0
    REPLICA_MOVE = 1


class TaskStatus(enum.IntEnum):
    PENDING = 0
    PROCESSING = 1
    FAILED = 2
    SUCCESS = 3


@dataclass
class Descriptor:
    """buffer_address is an offset in the segment, and for a striped object that of its first stripe."""

    size: int = 0
    buffer_address: int = 0
    transport_endpoint: str = ""


@dataclass
class MemoryDescriptor:
    buffer_descriptor: Descriptor


@dataclass
class DiskDescriptor:
    """Describes a replica in a shared file system, which serry never makes."""

    file_path: str
    object_size: int


class ReplicaDescriptor:
    """One replica, in memory or on the SSD of a client."""

    status: ReplicaStatus

    def __init__(self, size: int, copy: dict[str, Any]) -> None:
        self.status = ReplicaStatus.COMPLETE
        self._memory = None if copy["disk"] else MemoryDescriptor(Descriptor(size, copy["offset"], copy["address"]))

    def is_memory_replica(self) -> bool:
        return self._memory is not None

    def is_disk_replica(self) -> bool:
        return False

    def is_local_disk_replica(self) -> bool:
        return self._memory is None

    def get_memory_descriptor(self) -> MemoryDescriptor:
        if self._memory is None:
            raise RuntimeError("the replica is not in memory")
        return self._memory

    def get_disk_descriptor(self) -> DiskDescriptor:
        raise RuntimeError("the replica is not in a shared file system")


def describe(client: Client, key: Key) -> list[ReplicaDescriptor]:
    code, found = client.control("stat", key)
    return [] if code else [ReplicaDescriptor(found["size"], copy) for copy in found.get("copies", []) if copy["start"] == 0]


@dataclass
class QueryTaskResponse:
    id: UUID = NO_TASK
    type: TaskType = TaskType.REPLICA_COPY
    status: TaskStatus = TaskStatus.PENDING
    created_at_ms_epoch: int = 0
    last_updated_at_ms_epoch: int = 0
    assigned_client: UUID = NO_TASK
    message: str = ""


def _uuid() -> UUID:
    return secrets.randbits(64), secrets.randbits(64)


def _now() -> int:
    return time.time_ns() // 1_000_000


class Tasks:
    """The copy and move tasks of one store. The master moves the data; a thread here waits for each outcome."""

    def __init__(self, client: Client) -> None:
        self._client, self._id, self._lock = client, _uuid(), threading.Lock()
        self._all: dict[UUID, QueryTaskResponse] = {}
        self._finished: deque[UUID] = deque()
        self._threads = ThreadPoolExecutor(4, "mooncake-task")

    def _refusal(self, key: Key, add: list[str], drop: list[str]) -> int:
        code, found = self._client.control("stat", key)
        if code:
            return code
        if not add or add == drop:
            return codes.failed("a task needs a target other than its source")
        if not {copy["segment"] for copy in found.get("copies", []) if not copy["disk"]}.issuperset(drop):
            return codes.failed(f"{key!r} has no replica in the memory of {drop[0]!r}")
        code, pool = self._client.control("status")
        if not code and (unknown := set(add) - {segment["name"] for segment in pool["segments"] if not segment["disk"]}):
            return codes.failed(f"no client contributes memory as {sorted(unknown)}; get_hostname() gives a client's name")
        return code

    def create(self, key: Key, add: list[str], drop: list[str]) -> tuple[UUID, int]:
        if code := self._refusal(key, add, drop):
            return NO_TASK, code
        kind = TaskType.REPLICA_MOVE if drop else TaskType.REPLICA_COPY
        task = QueryTaskResponse(_uuid(), kind, TaskStatus.PENDING, _now(), _now(), self._id)
        with self._lock:
            if len(self._all) - len(self._finished) >= MAX_TASKS:
                return NO_TASK, codes.failed(f"{MAX_TASKS} tasks are unfinished", codes.TASK_PENDING_LIMIT_EXCEEDED)
            self._all[task.id] = task
        self._threads.submit(self._run, task, key, add, drop)
        return task.id, 0

    def _run(self, task: QueryTaskResponse, key: Key, add: list[str], drop: list[str]) -> None:
        with self._lock:
            task.status, task.last_updated_at_ms_epoch = TaskStatus.PROCESSING, _now()
        code, reason = self._client.control("replicate", key, add=add, drop=drop)
        with self._lock:
            task.status, task.message = (TaskStatus.FAILED, str(reason)) if code else (TaskStatus.SUCCESS, "done")
            task.last_updated_at_ms_epoch = _now()
            self._finished.append(task.id)
            if len(self._finished) > MAX_TASKS:
                del self._all[self._finished.popleft()]

    def query(self, task_id: UUID) -> tuple[QueryTaskResponse | None, int]:
        with self._lock:
            task = self._all.get((task_id[0], task_id[1]))
            return (dataclasses.replace(task), 0) if task else (None, codes.TASK_NOT_FOUND)

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)
