"""Mooncake's store: a pool of memory and disks that its clients contribute, for KV blocks and tensors.

::

    store = MooncakeDistributedStore()
    store.setup("10.0.0.1", "P2PHANDSHAKE", 4 << 30, 0, "tcp", "", "10.0.0.9:50051")
    store.put("key", b"value")
    store.get("key")

Methods return Mooncake's codes, and the reason of a failure is logged on stderr. Calls release the GIL, and any thread may make
them. The master and all clients must be serry's. See docs/reference/mooncake-api.md of serry for the differences.
"""

from __future__ import annotations

import contextlib
import functools
import mmap
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from _serry_plugin import variables

from . import _variables
from ._store import codes, disks, late, layout, mounts, replicas, shards, web
from ._store.client import Client, Key, open_native, word
from ._store.layout import ParallelAxis, ReadTarget, TensorParallelism
from ._store.memory import (
    BufferHandle,
    MooncakeHostMemAllocator,
    address_of_map,
    bind_to_numa_node,
    get_alloc_func_addr,
    get_free_func_addr,
)
from ._store.objects import ExistOptions, RangedReadSnapshot
from ._store.replicas import (
    Descriptor,
    DiskDescriptor,
    MemoryDescriptor,
    QueryTaskResponse,
    ReplicaDescriptor,
    ReplicaStatus,
    TaskStatus,
    TaskType,
)
from ._store.replicate import ObjectDataType, ReplicateConfig, SoftPinAction
from ._store.tensors import TensorCalls
from .buffer_pool import BufferLease, BufferLeaseView, BufferPool
from .engine import InnerTransferEngine
from .mooncake_config import MooncakeConfig, parse_bool

__all__ = [
    "BufferHandle",
    "BufferLease",
    "BufferLeaseView",
    "BufferPool",
    "Descriptor",
    "DiskDescriptor",
    "EngramStore",
    "EngramStoreConfig",
    "ExistOptions",
    "MemoryDescriptor",
    "MooncakeDistributedNoFRegister",
    "MooncakeDistributedStore",
    "MooncakeHostMemAllocator",
    "ObjectDataType",
    "ParallelAxis",
    "QueryTaskResponse",
    "RangedReadSnapshot",
    "ReadTarget",
    "RegisteredBufferLease",
    "RegisteredBufferLeaseView",
    "RegisteredBufferPool",
    "ReplicaDescriptor",
    "ReplicaStatus",
    "ReplicateConfig",
    "SoftPinAction",
    "TaskStatus",
    "TaskType",
    "TensorParallelism",
    "bind_to_numa_node",
    "get_alloc_func_addr",
    "get_free_func_addr",
]

RegisteredBufferPool, RegisteredBufferLease, RegisteredBufferLeaseView = BufferPool, BufferLease, BufferLeaseView

# Mooncake also exports the members of these enums. Of two with one name, the later wins there too.
_MEMBERS = {**ObjectDataType.__members__, **ReplicaStatus.__members__, **TaskType.__members__, **TaskStatus.__members__}
globals().update(_MEMBERS)
__all__ += list(_MEMBERS)

_serry_joining_late = late.allowed  # the engines' plugins use it, also those of other releases

_DICT_SIZE = 16 << 20  # the default of both sizes in setup(dict)
_DEFAULT_MASTER = "127.0.0.1:50051"
_SET_UP_TWICE = "setup was called twice; call close first, or create another store"
# The keys of setup(dict) that are ignored with a warning, and why.
_IGNORED_KEYS = {
    "ipc_socket_path": "dummy clients find the pool through the --port of a mooncake_client",
    **dict.fromkeys(["enable_egm_store_pool", "egm_numa_nodes"], "segments are host memory"),
    **dict.fromkeys(["ssd_prefetch_cooldown_sec", "ssd_prefetch_dedup_ttl_sec"], "a prefetch displaces only what has another copy"),
}


def _from_arguments(
    local_hostname: str,
    metadata_server: str,
    global_segment_size: int,
    local_buffer_size: int,
    protocol: str,
    rdma_devices: str,
    master_server_addr: str,
    engine: InnerTransferEngine | None = None,
    enable_ssd_offload: bool = False,
    ssd_offload_path: str = "",
    tenant_id: str = "default",
    enable_client_http_server: bool = False,
    client_http_port: int = 9300,
    enable_embedded_master: bool = False,
) -> tuple[MooncakeConfig, InnerTransferEngine | None, bool]:
    for text in local_hostname, metadata_server, protocol, rdma_devices, master_server_addr, ssd_offload_path, tenant_id:
        if not isinstance(text, str):
            raise TypeError(f"setup() got {text!r} where it needs a str")
    if not isinstance(engine, InnerTransferEngine | None):
        raise TypeError(f"setup() needs the result of TransferEngine.get_engine(), not a {type(engine).__name__}")
    config = MooncakeConfig(
        local_hostname, metadata_server, word(global_segment_size), word(local_buffer_size), protocol, rdma_devices, master_server_addr,
        bool(enable_ssd_offload), ssd_offload_path, tenant_id, bool(enable_client_http_server), word(client_http_port),
    )  # fmt: skip
    return config, engine, bool(enable_embedded_master)


_from_arguments.__qualname__ = "setup"  # as a TypeError names it


class MooncakeDistributedStore(TensorCalls):
    """One client of the pool. A process may have several."""

    def __init__(self) -> None:
        self._lifecycle = threading.Lock()
        self._cleanup = contextlib.ExitStack()
        self._late, self._serry_started_late = late.LateJoin(), False  # the plugins read the latter
        self._start(Client(), {})

    def _start(self, client: Client, mapped: dict[str, mmap.mmap | None]) -> None:
        self._attach(client)
        self._mounts, self._tasks = mounts.Mounts(client, mapped), replicas.Tasks(client)
        self._hostname, self._local_buffer_size = "", 0
        self._mem_pool: list[mmap.mmap] | None = None  # of a dummy client

    # ---- lifecycle ----

    def setup(self, *args: Any, **kwargs: Any) -> int:
        """Joins the pool, and returns 0 or a negative code. It waits up to MC_RPC_TIMEOUT_MS for the master. The forms are::

            setup(local_hostname, metadata_server, global_segment_size, local_buffer_size, protocol, rdma_devices, master_server_addr,
                  engine=None, enable_ssd_offload=False, ssd_offload_path="", tenant_id="default",
                  enable_client_http_server=False, client_http_port=9300, enable_embedded_master=False)
            setup(config)    # a dict with those keys; sizes may be texts such as "4GB"

        ssd_offload_path may name several SSDs, separated by commas. metadata_server is not contacted, and
        local_buffer_size limits no value, because nothing is staged.
        """
        values = [*args, *kwargs.values()]
        if len(values) != 1 or not isinstance(values[0], Mapping) or kwargs.keys() - {"config"}:
            return self._setup(*_from_arguments(*args, **kwargs))
        sizes = {"global_segment_size": _DICT_SIZE, "local_buffer_size": _DICT_SIZE}
        try:
            config = MooncakeConfig.from_dict(values[0], "setup", master_server_address=_DEFAULT_MASTER, **sizes)
            embedded = parse_bool(values[0].get("enable_embedded_master", False))
            may_prefetch = parse_bool(values[0].get("enable_ssd_prefetch", True))
        except ValueError as err:
            return codes.failed(err)
        for key, why in _IGNORED_KEYS.items():
            if str(values[0].get(key) or "").strip().lower() not in ("", "false", "auto"):
                _variables.warn_once(f"the setting {key}", why)
        return self._setup(config, None, embedded, may_prefetch=may_prefetch)

    def _setup(self, *settings: Any, **extra: Any) -> int:
        """Is _join, which an engine's plugin may allow to go on in the background."""
        if self._late.joining:
            return codes.failed(_SET_UP_TWICE)
        attempt, began = functools.partial(self._join, self._late.abandoned, *settings, **extra), time.monotonic()
        code = attempt()
        self._serry_started_late = late.applies(code, time.monotonic() - began)
        if not self._serry_started_late:
            return code
        self._client.await_master()
        self._late.start(attempt, super().register_buffer)
        return 0

    def _join(
        self,
        abandoned: threading.Event,
        config: MooncakeConfig,
        engine: InnerTransferEngine | None,
        embedded: bool,
        may_prefetch: bool = True,
        **extra: Any,
    ) -> int:
        if not config.local_hostname.strip() or not (embedded or config.master_server_address.strip()):
            return codes.failed("setup needs a local_hostname and a master_server_addr")
        _variables.warn_of_ignored()
        devices = config.device_name or variables.text("MC_MS_FILTERS")
        huge = mounts.reserved_huge_pages(config.global_segment_size) if config.protocol.strip().lower() != "cxl" else None
        native = {
            "hostname": config.local_hostname, "protocol": config.protocol, "devices": devices,
            "master": "" if embedded else config.master_server_address.strip().replace(";", ","), "tenant": config.tenant_id,
            "memory": 0 if huge else config.global_segment_size, **extra,
        }  # fmt: skip
        with self._lifecycle, contextlib.ExitStack() as cleanup:
            if abandoned.is_set():
                return codes.RPC_FAIL
            if self._client.handle:
                return codes.failed(_SET_UP_TWICE)
            try:
                claims = disks.claim_disks(config.ssd_offload_path, cleanup) if config.enable_ssd_offload else []
            except (OSError, ValueError) as err:
                return codes.failed(f"cannot offload to an SSD: {err}; check ssd_offload_path and the MOONCAKE_OFFLOAD_ variables")
            native["disks"] = [{"path": str(claim.directory), "bytes": claim.limit, "bad": not claim.lock} for claim in claims]
            handle = open_native(native, engine.handle if engine else 0, abandoned)
            if handle < 0:
                return handle
            mapped: dict[str, mmap.mmap | None] = {}
            client = Client(handle, (engine, mapped, claims))
            cleanup.callback(client.close_and_note)
            self._start(client, mapped)
            cleanup.callback(self._tasks.close)
            if huge and (code := self._mounts.mount_first(huge, config.global_segment_size)):
                self._start(Client(), {})
                return code
            state, self._may_prefetch = client.control("describe")[1], may_prefetch
            self._hostname, self._local_buffer_size = state["name"], config.local_buffer_size
            if config.enable_client_http_server:
                try:
                    host = state["address"].rpartition(":")[0].strip("[]")
                    cleanup.callback(web.serve_metrics(client, host, config.client_http_port).close)
                except (OSError, OverflowError) as err:  # the ranks of one host are often given one port
                    codes.log.warning("mooncake.store: no HTTP server on port %d: %s", config.client_http_port, err)
            self._cleanup = cleanup.pop_all()
            return 0

    def setup_dummy(self, mem_pool_size: int, local_buffer_size: int, server_address: str) -> int:
        """Joins the pool of the mooncake_client at server_address, on this host, without contributing memory. Puts prefer that
        process's memory, so their values outlive this one."""
        try:
            pool = web.ask_for_pool(server_address)
        except (OSError, ValueError) as err:
            return codes.failed(f"cannot reach mooncake_client at {server_address!r}: {err}", codes.INTERNAL_ERROR)
        if not (master := pool["master"] or variables.text("MOONCAKE_MASTER")):
            return codes.failed("mooncake_client does not pass on a master address that has a password; set MOONCAKE_MASTER")
        config = MooncakeConfig(pool["hostname"], "", 0, word(local_buffer_size), pool["protocol"], pool["devices"], master)
        config.tenant_id = pool["tenant"]
        # It never joins late, because that would drop the memory that alloc_from_mem_pool has given out.
        code = self._join(threading.Event(), config, None, False, preferred=[pool["segment"]], cluster=pool["cluster"])
        if code == 0:
            self._hostname, self._mem_pool = pool["segment"], []
        return code

    def init_all(self, protocol: str, device_name: str, mount_segment_size: int = 16 << 20) -> int:
        """Is setup on localhost, with the master at MOONCAKE_MASTER or 127.0.0.1:50051."""
        master = variables.text("MOONCAKE_MASTER") or _DEFAULT_MASTER
        return self.setup("localhost", "P2PHANDSHAKE", mount_segment_size, 1 << 30, protocol, device_name, master)

    def close(self) -> int:
        """Leaves the pool, with the replicas in this client's memory. It is idempotent, and setup may follow.

        It returns 0, as in Mooncake. If hard pins in that memory could be neither moved nor saved, it logs an error.
        """
        self._close()
        return 0

    def _close(self) -> int:
        """Closes the store, and returns a negative code if hard pins were lost."""
        if self._late.joining:
            self._late.abandoned.set()
        with self._lifecycle:
            self._late = late.LateJoin()
            self._cleanup.close()
            code = self._client.close_code
            self._start(Client(), {})
        return code

    def health_check(self) -> int:
        """Returns 0, 1 if the store is not set up, or 2 if the master does not answer."""
        return 2 if self._late.joining else web.health(self._client)

    def get_hostname(self) -> str:
        """Returns the name of this client's memory, for preferred_segment and for tasks."""
        return self._hostname

    def alloc_from_mem_pool(self, size: int) -> int:
        """Returns the address of registered memory that lasts until close. As in Mooncake, only a dummy client has any; others get 0."""
        if (pool := self._mem_pool) is None:
            return codes.failed("alloc_from_mem_pool needs setup_dummy; other clients pass their own memory to register_buffer", 0)
        try:
            memory = mmap.mmap(-1, word(size), flags=mmap.MAP_PRIVATE)
        except (OSError, OverflowError) as err:
            return codes.failed(f"cannot allocate {size} bytes: {err}", 0)
        if self.register_buffer(address := address_of_map(memory), size):
            return 0
        pool.append(memory)
        return address

    def _in_mem_pool(self, address: int, size: int) -> bool:
        return any(0 <= word(address) - address_of_map(memory) <= len(memory) - size for memory in self._mem_pool or ())

    def register_buffer(self, buffer_ptr: int, size: int) -> int:
        """Saves system calls, and a copy over RDMA. Returns 0, or -600 if the range is not memory or overlaps a registered one.
        Memory of alloc_from_mem_pool is registered until close, so for it this call and unregister_buffer do nothing."""
        if word(size) and (self._in_mem_pool(buffer_ptr, size) or self._late.defer(word(buffer_ptr), size)):
            return 0
        return super().register_buffer(buffer_ptr, size)

    def unregister_buffer(self, buffer_ptr: int) -> int:
        if self._in_mem_pool(buffer_ptr, 1) or self._late.defer(word(buffer_ptr), 0):
            return 0
        return super().unregister_buffer(buffer_ptr)

    # ---- segments. During a grace period the objects of a segment are moved to others, and the call waits for that. ----

    def mount_segment(self, path: str | int, size: int, offset: int = 0, protocol: str = "tcp", location: str = "") -> dict[str, Any]:
        """Contributes a part of a file, or the host memory at an address. Its contents are overwritten."""
        return self._mounts.mount(path, size, offset, location)

    def unmount_segment(self, segment_ids: Sequence[str], grace_period_seconds: int = 0) -> int:
        return self._mounts.unmount(segment_ids, grace_period_seconds, allocated=False)

    def allocate_and_mount_segment(self, size: int, protocol: str = "tcp", location: str = "") -> dict[str, Any]:
        return self._mounts.allocate(size)

    def unmount_and_free_segment(self, segment_ids: Sequence[str], grace_period_seconds: int = 0) -> int:
        return self._mounts.unmount(segment_ids, grace_period_seconds, allocated=True)

    def unmount_local_disk_segment(self, grace_period_seconds: int = 0) -> int:
        return self._mounts.unmount_disk(grace_period_seconds)

    def get_offload_rpc_read_count(self) -> int:
        """Returns how many stripes this client has read from SSDs."""
        code, state = self._client.control("describe")
        return 0 if code else int(state["stats"]["DiskReads"])

    # ---- replicas ----

    def get_replica_desc(self, key: Key) -> list[ReplicaDescriptor]:
        return replicas.describe(self._client, key)

    def batch_get_replica_desc(self, keys: Sequence[Key]) -> dict[Key, list[ReplicaDescriptor]]:
        return {key: found for key in keys if (found := replicas.describe(self._client, key))}

    def batch_replica_clear(self, keys: Sequence[Key], segment_name: str = "") -> list[Key]:
        """Drops the replicas in a segment, or without one removes the keys that are not leased. Returns the keys that it has cleared."""
        if segment_name:
            return [key for key in keys if self._client.control("replicate", key, drop=[segment_name])[0] == 0]
        return [key for key, code in zip(keys, self.batch_remove(keys), strict=True) if code == 0]

    def create_copy_task(self, key: Key, targets: Sequence[str]) -> tuple[replicas.UUID, int]:
        """Starts to copy an object into the memory of the clients named in targets."""
        return self._tasks.create(key, list(targets), [])

    def create_move_task(self, key: Key, source: str, target: str) -> tuple[replicas.UUID, int]:
        return self._tasks.create(key, [target], [source])

    def query_task(self, task_id: replicas.UUID) -> tuple[QueryTaskResponse | None, int]:
        """Only the store that has created a task knows it."""
        return self._tasks.query(task_id)

    def _get_pyclient_capsule(self) -> Client | None:
        return self._client if self._client.handle else None


def _get_pyclient_from_wrapper(wrapper: MooncakeDistributedStore) -> Client | None:
    """Returns an opaque object, which C++ extensions built against Mooncake cannot use."""
    return wrapper._get_pyclient_capsule()


def _tensor_metadata_size() -> int:
    return layout.HEADER_SIZE


def _serialize_tensor(tensor: Any) -> tuple[bytes, int, int, Any]:
    """Returns the header, the address and size of the elements, and the tensor that owns them."""
    _, header, owner = shards.piece("", tensor)
    return header, owner.data_ptr(), owner.nbytes, owner


def _deserialize_tensor(payload: bytes) -> Any:
    return shards.parse(bytearray(payload)).tensor


class MooncakeDistributedNoFRegister:
    """Not supported."""

    def __new__(cls, *args: object, **kwargs: object) -> NoReturn:
        raise NotImplementedError("serry does not use SPDK; run nvme connect, and then serry store serve --disk /dev/nvme1n1 --format")


class EngramStore:
    """Not supported."""

    def __new__(cls, *args: object, **kwargs: object) -> NoReturn:
        raise NotImplementedError("serry's mooncake.store has no EngramStore; get_into_ranges reads rows of a stored table")


class EngramStoreConfig(EngramStore):
    """Not supported."""
