"""Mooncake's transfer engine: one-sided reads and writes of another process's registered memory, by address.

::

    engine = TransferEngine()
    engine.initialize("10.0.0.1", "P2PHANDSHAKE", "tcp", "")
    engine.register_memory(address, size)
    engine.transfer_sync_write(f"10.0.0.2:{peer_port}", address, peer_address, size)

Methods return Mooncake's codes, and the reason of a failure is logged on stderr. Calls release the GIL, and any thread may make
them. The peer may be serry or Mooncake itself. See docs/reference/mooncake-api.md of serry for the differences.
"""

from __future__ import annotations

import ctypes
import enum
import json
import logging
import struct
import sys
import threading
import weakref
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from . import _library, _variables
from ._scatter import Row, Rows, ScatterTransferCompletionStatus, ScatterTransferTicket, expand_offsets, expand_pages
from ._topology import local_topology

__all__ = [
    "SUPPORT_CUDA",
    "SUPPORT_EFA",
    "SUPPORT_HIP",
    "SUPPORT_INTRA_NVLINK",
    "SUPPORT_MNNVL",
    "SUPPORT_MULTI_PROTOCOL",
    "SUPPORT_MUSA",
    "InnerTransferEngine",
    "Read",
    "ScatterTransferCompletionStatus",
    "ScatterTransferTicket",
    "TransferEngine",
    "TransferNotify",
    "TransferOpcode",
    "Write",
]

_library.serry_file("libserry.so.0")  # programs test for Mooncake by importing this module

SUPPORT_CUDA = True
SUPPORT_EFA = SUPPORT_HIP = SUPPORT_INTRA_NVLINK = SUPPORT_MNNVL = SUPPORT_MULTI_PROTOCOL = SUPPORT_MUSA = False

_log = logging.getLogger(__name__)


class TransferOpcode(enum.IntEnum):
    """The direction of a transfer, as the initiator sees it."""

    Read = 0
    Write = 1


Read, Write = TransferOpcode.Read, TransferOpcode.Write


@dataclass
class TransferNotify:
    """A message that reaches the peer's get_notifies after the data of its transfer."""

    name: str = ""
    msg: str = ""


_ENTRY = struct.Struct("3L")
_FOREIGN = "hip", "musa", "npu"  # locations of memory
_MAX_BATCH = 1 << 20  # entries
_NOT_A_WORD = "addresses and lengths must be integers from 0 to 2**64 - 1"


def _words(*columns: Sequence[int]) -> array[int]:
    """Returns the numbers of all columns, one column after another, as uint64."""
    words = array("L")  # 64 bits on Linux, and converts several times faster than "Q"
    try:
        for column in columns:
            words.fromlist(column if type(column) is list else list(column))
    except OverflowError:
        raise TypeError(_NOT_A_WORD) from None
    return words


def _array_words(*columns: Any) -> bytes:
    """Is _words for objects with the buffer protocol, such as NumPy arrays. It converts no element to a Python integer."""
    wanted = "addresses and lengths must be contiguous one-dimensional arrays of 64-bit integers"
    try:
        views = [memoryview(column) for column in columns]
    except TypeError:
        raise TypeError(wanted) from None
    for view in views:
        if view.ndim != 1 or view.itemsize != 8 or view.format.lstrip("@=<") not in ("q", "Q", "l", "L") or not view.c_contiguous:
            raise TypeError(wanted)
    return b"".join(views)


def _entry(local: int, remote: int, length: int) -> bytes:
    """Returns a batch of one entry, faster than _words."""
    try:
        return _ENTRY.pack(local, remote, length)
    except struct.error:
        raise TypeError(_NOT_A_WORD) from None


def _text(value: str | bytes) -> bytes:
    if isinstance(value, str):
        value = value.encode()
    elif not isinstance(value, bytes):
        raise TypeError(f"expected a str, got {type(value).__name__}")
    if 0 in value:
        raise TypeError(f"{value!r} contains a null character")
    return value


def _stream(handle: int) -> int:
    """Returns a CUDA stream as the library takes it: 0 means none there, and 1 is CUDA's other name for the default stream."""
    return _words([handle])[0] or 1


def _json(notify: TransferNotify) -> bytes:
    name, msg = (text.decode(errors="replace") if isinstance(text, bytes) else text for text in (notify.name, notify.msg))
    return json.dumps({"name": name, "notify_msg": msg}).encode()


def _failed(reason: str) -> int:
    _log.error("mooncake.engine: %s", reason)
    return -1


def _ignore(transport_hint: str, nic_hint: str) -> None:
    if transport_hint or nic_hint:
        _variables.warn_once("transport_hint and nic_hint", "each slice takes the path that would finish it first")


class InnerTransferEngine:
    """The native engine. It is closed when the last reference to it goes, or when the interpreter exits."""

    def __init__(self, library: ctypes.CDLL, handle: int, port: int) -> None:
        self.library, self.handle, self.port = library, handle, port
        weakref.finalize(self, library.serry_mooncake_close, handle)


_NOT_INITIALIZED = "the engine is not initialized: call initialize first, and check that it returns 0"


class TransferEngine:
    """One engine. Local memory need not be registered, and a transfer with a length of 0 does nothing."""

    TransferOpcode = TransferOpcode

    def __init__(self) -> None:
        self._inner: InnerTransferEngine | None = None
        self._initializing = threading.Lock()

    def initialize(self, local_hostname: str, metadata_server: str, protocol: str, device_name: str) -> int:
        """Starts the engine, and returns 0 or -1.

        Args:
            local_hostname: with P2PHANDSHAKE, the host at which peers reach this process; a port in it is ignored. Otherwise the
                name to publish.
            metadata_server: "P2PHANDSHAKE", "http://host:8080/metadata", or the addresses of an etcd.
            protocol: "rdma", "efa" or "tcp". Without a usable device the first two fall back to TCP, with one warning. Peers on
                this host use memory either way. RDMA has been tested on Soft-RoCE only.
            device_name: comma-separated RDMA devices, such as "mlx5_0,mlx5_1"; empty for all.
        """
        arguments = _text(local_hostname), _text(metadata_server), _text(protocol), _text(device_name)
        _variables.warn_of_ignored()
        with self._initializing:
            if self._inner is not None:
                return _failed("initialize was called twice; create another TransferEngine instead")
            library, handle, port = _library.load(), ctypes.c_uint64(), ctypes.c_int()
            code: int = library.serry_mooncake_open(*arguments, ctypes.byref(handle), ctypes.byref(port))
            if code == 0:
                self._inner = InnerTransferEngine(library, handle.value, port.value)
                if "sglang" in sys.modules:  # it shuns a decoder after one failed write
                    library.serry_mooncake_bear_pauses(handle.value)
            return code

    def initialize_ext(self, local_hostname: str, metadata_server: str, protocol: str, device_name: str, metadata_type: str) -> int:
        """Like initialize. metadata_type is the scheme of a metadata_server that has none."""
        if metadata_type and "://" not in metadata_server and metadata_server.upper() != "P2PHANDSHAKE":
            metadata_server = f"{metadata_type}://{metadata_server}"
        return self.initialize(local_hostname, metadata_server, protocol, device_name)

    def get_rpc_port(self) -> int:
        """Returns the port in this engine's name for P2PHANDSHAKE peers."""
        return self._inner.port if self._inner else _failed(_NOT_INITIALIZED)

    def get_engine(self) -> InnerTransferEngine | None:
        """Returns the native engine, for mooncake.pg.set_transfer_engine."""
        return self._inner

    def get_engine_ptr(self) -> int:
        """Returns the native engine's handle, which is not a pointer."""
        return self._inner.handle if self._inner else 0

    def get_local_topology(self, device_name: str | None = None) -> str:
        """Returns the topology matrix, as JSON: for each memory location, the preferred RDMA devices and the others."""
        return local_topology(device_name)

    def warmup_efa_segment(self, segment_name: str) -> int:
        """Does nothing."""
        return 0

    # ---- memory ----

    def register_memory(self, buffer_addr: int, capacity: int, location: str = "*", remote_accessible: bool = True) -> int:
        """Lets all peers read and write host or CUDA memory, or none without remote_accessible. Returns 0, -7 if it overlaps a
        registered buffer, or -1."""
        if not remote_accessible and (inner := self._inner) and not location.startswith(_FOREIGN):
            return int(inner.library.serry_mooncake_register_private(inner.handle, *_words([buffer_addr, capacity])))
        return self.batch_register_memory([buffer_addr], [capacity], location)

    def batch_register_memory(self, buffer_addresses: Sequence[int], capacities: Sequence[int], location: str = "*") -> int:
        """Registers all of the buffers, or none."""
        addresses, sizes = _words(buffer_addresses), _words(capacities)
        if (inner := self._inner) is None:
            return _failed(_NOT_INITIALIZED)
        if len(addresses) != len(sizes):
            return _failed(f"batch_register_memory got {len(addresses)} addresses and {len(sizes)} capacities")
        if location.startswith(_FOREIGN):
            return _failed(f"cannot register memory of {location}: only host and CUDA memory are supported")
        return int(inner.library.serry_mooncake_register(inner.handle, addresses.buffer_info()[0], sizes.buffer_info()[0], len(sizes)))

    def unregister_memory(self, buffer_addr: int) -> int:
        """Returns 0, after which no peer touches the buffer, or -3 if no buffer begins at the address."""
        return self.batch_unregister_memory([buffer_addr])

    def batch_unregister_memory(self, buffer_addresses: Sequence[int]) -> int:
        """Unregisters the buffers, even if it returns -3 because one of them is unknown."""
        addresses = _words(buffer_addresses)
        if (inner := self._inner) is None:
            return _failed(_NOT_INITIALIZED)
        return int(inner.library.serry_mooncake_unregister(inner.handle, addresses.buffer_info()[0], len(addresses)))

    def allocate_managed_buffer(self, length: int) -> int:
        """Returns the address of new, registered memory, or 0. Peers on this host copy faster from it than from other memory."""
        (length,) = _words([length])
        if (inner := self._inner) is None:
            _failed(_NOT_INITIALIZED)
            return 0
        return int(inner.library.serry_mooncake_alloc(inner.handle, length))

    def free_managed_buffer(self, buffer_addr: int, length: int) -> int:
        """Unregisters and frees the memory of allocate_managed_buffer."""
        if (inner := self._inner) is None:
            return _failed(_NOT_INITIALIZED)
        return int(inner.library.serry_mooncake_free(inner.handle, buffer_addr))

    def write_bytes_to_buffer(self, dest_address: int, data: bytes | str, length: int) -> int:
        """Copies into local host or GPU memory."""
        data = data.encode() if isinstance(data, str) else bytes(data)
        if not dest_address or not 0 <= length <= len(data):
            return _failed(f"cannot write {length} of {len(data)} bytes to {dest_address:#x}")
        return self._copy(dest_address, ctypes.cast(ctypes.c_char_p(data), ctypes.c_void_p).value or 0, length)

    def read_bytes_from_buffer(self, source_address: int, length: int) -> bytes:
        """Copies out of local host or GPU memory. Raises ValueError if there is none at that address."""
        data = ctypes.create_string_buffer(length)
        if self._copy(ctypes.addressof(data), source_address, length) != 0:
            raise ValueError(f"cannot read {length} bytes at {source_address:#x}; the log has the reason")
        return data.raw

    def _copy(self, to: int, source: int, length: int) -> int:
        if (inner := self._inner) is None:  # the library is not loaded yet, so only host memory works
            ctypes.memmove(to, source, length)
            return 0
        return int(inner.library.serry_mooncake_copy(inner.handle, to, source, length))

    # ---- peers ----

    def get_first_buffer_address(self, segment_name: str) -> int:
        """Returns the address of the buffer that a peer has registered first, or 0."""
        if (inner := self._inner) is None:
            _failed(_NOT_INITIALIZED)
            return 0
        return int(inner.library.serry_mooncake_first_buffer(inner.handle, _text(segment_name)))

    def send_probe(self, peer_server_name: str) -> int:
        """Returns 0 if the peer answers within 5 seconds."""
        if (inner := self._inner) is None:
            return _failed(_NOT_INITIALIZED)
        return int(inner.library.serry_mooncake_probe(inner.handle, _text(peer_server_name)))

    def get_notifies(self) -> list[TransferNotify]:
        """Returns the notifications that have arrived since the last call."""
        inner = self._inner
        if inner is None or not (text := inner.library.serry_mooncake_notifications(inner.handle)):
            return []
        try:
            return [TransferNotify(n["name"], n["notify_msg"]) for n in json.loads(ctypes.string_at(text))]
        finally:
            inner.library.serry_free(text)

    # ---- transfers that return 0 once all bytes have arrived, or -1 ----

    def _run(
        self,
        peer: str,
        opcode: int,
        entries: bytes | int,
        count: int,
        notify: TransferNotify | None = None,
        batch: Any = None,
        stream: int = 0,
    ) -> int:
        if (inner := self._inner) is None:
            return _failed(_NOT_INITIALIZED)
        if opcode not in (0, 1):
            raise TypeError(f"opcode must be TransferOpcode.Read or TransferOpcode.Write, not {opcode!r}")
        message = None if notify is None else _json(notify)
        code: int = inner.library.serry_mooncake_transfer(inner.handle, _text(peer), opcode, entries, count, message, batch, stream)
        return code

    def _run_batch(
        self,
        peer: str,
        opcode: int,
        columns: tuple[Sequence[int], ...],
        notify: TransferNotify | None = None,
        batch: Any = None,
        stream: int = 0,
        arrays: bool = False,
    ) -> int:
        words = _array_words(*columns) if arrays else None
        local, remote, lengths = map(len, columns)
        if not local == remote == lengths:
            return _failed(f"a batch for {peer} has {local} buffers, {remote} peer_buffer_addresses and {lengths} lengths")
        if words is not None:
            return self._run(peer, opcode, words, lengths, notify, batch, stream)
        entries = _words(*columns)
        if len(entries) != 3 * lengths:
            return _failed(f"the lists of a batch for {peer} changed during the call")
        return self._run(peer, opcode, entries.buffer_info()[0], lengths, notify, batch, stream)

    def transfer_sync(
        self, target_hostname: str, buffer: int, peer_buffer_address: int, length: int, opcode: int,
        notify: TransferNotify | None = None, transport_hint: str = "", nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self._run(target_hostname, opcode, _entry(buffer, peer_buffer_address, length), 1, notify)

    def transfer_sync_write(
        self, target_hostname: str, buffer: int, peer_buffer_address: int, length: int, transport_hint: str = "", nic_hint: str = "",
    ) -> int:
        _ignore(transport_hint, nic_hint)
        return self._run(target_hostname, 1, _entry(buffer, peer_buffer_address, length), 1)

    def transfer_sync_read(
        self, target_hostname: str, buffer: int, peer_buffer_address: int, length: int, transport_hint: str = "", nic_hint: str = "",
    ) -> int:
        _ignore(transport_hint, nic_hint)
        return self._run(target_hostname, 0, _entry(buffer, peer_buffer_address, length), 1)

    def batch_transfer_sync(
        self, target_hostname: str, buffers: Sequence[int], peer_buffer_addresses: Sequence[int], lengths: Sequence[int], opcode: int,
        notify: TransferNotify | None = None, transport_hint: str = "", nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self._run_batch(target_hostname, opcode, (buffers, peer_buffer_addresses, lengths), notify)

    def batch_transfer_sync_write(
        self, target_hostname: str, buffers: Sequence[int], peer_buffer_addresses: Sequence[int], lengths: Sequence[int],
        transport_hint: str = "", nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self._run_batch(target_hostname, 1, (buffers, peer_buffer_addresses, lengths))

    def batch_transfer_sync_read(
        self, target_hostname: str, buffers: Sequence[int], peer_buffer_addresses: Sequence[int], lengths: Sequence[int],
        transport_hint: str = "", nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self._run_batch(target_hostname, 0, (buffers, peer_buffer_addresses, lengths))

    def batch_transfer_sync_write_arrays(
        self, target_hostname: str, buffers: Any, peer_buffer_addresses: Any, lengths: Any, transport_hint: str = "", nic_hint: str = "",
    ) -> int:
        """Is batch_transfer_sync_write for contiguous arrays of 64-bit integers, such as NumPy's."""
        _ignore(transport_hint, nic_hint)
        return self._run_batch(target_hostname, 1, (buffers, peer_buffer_addresses, lengths), arrays=True)

    def batch_transfer_sync_read_arrays(
        self, target_hostname: str, buffers: Any, peer_buffer_addresses: Any, lengths: Any, transport_hint: str = "", nic_hint: str = "",
    ) -> int:
        """Is batch_transfer_sync_read for such arrays."""
        _ignore(transport_hint, nic_hint)
        return self._run_batch(target_hostname, 0, (buffers, peer_buffer_addresses, lengths), arrays=True)

    def _run_pages(self, peer: str, opcode: int, columns: tuple[Any, ...], limit: int) -> int:
        step = min(limit, _MAX_BATCH) if limit > 0 else _MAX_BATCH
        for at in range(0, len(columns[0]), step):
            if code := self._run_batch(peer, opcode, tuple(column[at : at + step] for column in columns), arrays=True):
                return code
        return 0

    def batch_transfer_sync_write_pages(
        self, target_hostname: str, src_pages: Any, dst_pages: Any, fields: Any, max_batch_size: int = 0, transport_hint: str = "",
        nic_hint: str = "",
    ) -> int:  # fmt: skip
        """Copies each field of each page: length bytes from src_base + src_pages[i] * src_stride to the peer's dst_base + dst_pages[i] *
        dst_stride. fields has a row of src_base, src_stride, dst_base, dst_stride and length for each field. It needs NumPy."""
        _ignore(transport_hint, nic_hint)
        return self._run_pages(target_hostname, Write, expand_pages(src_pages, dst_pages, fields), max_batch_size)

    def batch_transfer_sync_read_pages(
        self, target_hostname: str, src_pages: Any, dst_pages: Any, fields: Any, max_batch_size: int = 0, transport_hint: str = "",
        nic_hint: str = "",
    ) -> int:  # fmt: skip
        """Copies in the other direction: src still names the local memory, and dst that of the peer."""
        _ignore(transport_hint, nic_hint)
        return self._run_pages(target_hostname, Read, expand_pages(src_pages, dst_pages, fields), max_batch_size)

    # ---- transfers of GPU memory that wait for the work in a CUDA stream, and return as the ones above ----

    def transfer_write_on_cuda(
        self, target_hostname: str, buffer: int, peer_buffer_address: int, length: int, stream_ptr: int = 0, transport_hint: str = "",
        nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self.batch_transfer_write_on_cuda(target_hostname, [buffer], [peer_buffer_address], [length], stream_ptr)

    def batch_transfer_write_on_cuda(
        self, target_hostname: str, buffers: Sequence[int], peer_buffer_addresses: Sequence[int], lengths: Sequence[int],
        stream_ptr: int = 0, transport_hint: str = "", nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self._run_batch(target_hostname, 1, (buffers, peer_buffer_addresses, lengths), stream=_stream(stream_ptr))

    def transfer_read_on_cuda(
        self, target_hostname: str, buffer: int, peer_buffer_address: int, length: int, stream_ptr: int = 0, transport_hint: str = "",
        nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self.batch_transfer_read_on_cuda(target_hostname, [buffer], [peer_buffer_address], [length], stream_ptr)

    def batch_transfer_read_on_cuda(
        self, target_hostname: str, buffers: Sequence[int], peer_buffer_addresses: Sequence[int], lengths: Sequence[int],
        stream_ptr: int = 0, transport_hint: str = "", nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self._run_batch(target_hostname, 0, (buffers, peer_buffer_addresses, lengths), stream=_stream(stream_ptr))

    # ---- transfers that return a batch id at once, or 0 ----

    def _submit(self, peer: str, opcode: int, columns: tuple[Sequence[int], ...], arrays: bool = False) -> int:
        batch = ctypes.c_uint64()
        self._run_batch(peer, opcode, columns, None, ctypes.byref(batch), arrays=arrays)
        return batch.value

    def batch_transfer_async(
        self, target_hostname: str, buffers: Sequence[int], peer_buffer_addresses: Sequence[int], lengths: Sequence[int], opcode: int,
        transport_hint: str = "", nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self._submit(target_hostname, opcode, (buffers, peer_buffer_addresses, lengths))

    def batch_transfer_async_write(
        self, target_hostname: str, buffers: Sequence[int], peer_buffer_addresses: Sequence[int], lengths: Sequence[int],
        transport_hint: str = "", nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self.batch_transfer_async(target_hostname, buffers, peer_buffer_addresses, lengths, Write)

    def batch_transfer_async_read(
        self, target_hostname: str, buffers: Sequence[int], peer_buffer_addresses: Sequence[int], lengths: Sequence[int],
        transport_hint: str = "", nic_hint: str = "",
    ) -> int:  # fmt: skip
        _ignore(transport_hint, nic_hint)
        return self.batch_transfer_async(target_hostname, buffers, peer_buffer_addresses, lengths, Read)

    def batch_transfer_async_write_arrays(
        self, target_hostname: str, buffers: Any, peer_buffer_addresses: Any, lengths: Any, transport_hint: str = "", nic_hint: str = "",
    ) -> int:
        _ignore(transport_hint, nic_hint)
        return self._submit(target_hostname, Write, (buffers, peer_buffer_addresses, lengths), arrays=True)

    def batch_transfer_async_read_arrays(
        self, target_hostname: str, buffers: Any, peer_buffer_addresses: Any, lengths: Any, transport_hint: str = "", nic_hint: str = "",
    ) -> int:
        _ignore(transport_hint, nic_hint)
        return self._submit(target_hostname, Read, (buffers, peer_buffer_addresses, lengths), arrays=True)

    def transfer_submit_write(
        self, target_hostname: str, buffer: int, peer_buffer_address: int, length: int, transport_hint: str = "", nic_hint: str = "",
    ) -> int:
        _ignore(transport_hint, nic_hint)
        return self.batch_transfer_async(target_hostname, [buffer], [peer_buffer_address], [length], Write)

    def _status(self, batch_id: int, wait: bool) -> int:
        if (inner := self._inner) is None:
            return _failed(_NOT_INITIALIZED)
        return int(inner.library.serry_mooncake_status(inner.handle, _words([batch_id])[0], wait))

    def transfer_check_status(self, batch_id: int) -> int:
        """Returns 0 while the batch runs. 1 (done), -1 (failed) and -2 (timed out) free the id."""
        return self._status(batch_id, wait=False)

    def get_batch_transfer_status(self, batch_ids: Sequence[int]) -> int:
        """Waits for all of the batches and frees their ids. Returns 0 if all have succeeded, otherwise -1."""
        statuses = [self._status(batch_id, wait=True) for batch_id in batch_ids]
        return 0 if all(status == 1 for status in statuses) else -1

    # ---- transfers of fragments of buffers, which return a ticket ----

    def _scatter(self, peer: str, opcode: int, local: tuple[Any, ...], remote: tuple[Any, ...], lengths: Rows) -> ScatterTransferTicket:
        """local and remote are the base addresses, the capacities and the offsets."""
        try:
            sides = [expand_offsets(bases, capacities, offsets, lengths) for bases, capacities, offsets in (local, remote)]
        except ValueError as err:
            code = _failed(f"a scatter transfer for {peer}: {err}")
            return ScatterTransferTicket(lambda _: code)
        batch = self._submit(peer, opcode, (*sides, [length for row in lengths for length in row]))
        return ScatterTransferTicket(lambda wait: self._status(batch, wait) if batch else -1)

    def submit_scatter_write(
        self, endpoint: str, local_base_addresses: Row, local_capacities: Row, remote_base_addresses: Row, remote_capacities: Row,
        local_offsets: Rows, remote_offsets: Rows, lengths: Rows,
    ) -> ScatterTransferTicket:  # fmt: skip
        local = local_base_addresses, local_capacities, local_offsets
        return self._scatter(endpoint, Write, local, (remote_base_addresses, remote_capacities, remote_offsets), lengths)

    def submit_scatter_read(
        self, endpoint: str, local_base_addresses: Row, local_capacities: Row, remote_base_addresses: Row, remote_capacities: Row,
        local_offsets: Rows, remote_offsets: Rows, lengths: Rows,
    ) -> ScatterTransferTicket:  # fmt: skip
        local = local_base_addresses, local_capacities, local_offsets
        return self._scatter(endpoint, Read, local, (remote_base_addresses, remote_capacities, remote_offsets), lengths)

    def scatter_transfer_sync_write_with_ticket(
        self, endpoint: str, local_base_addresses: Row, local_capacities: Row, remote_base_addresses: Row, remote_capacities: Row,
        local_offsets: Rows, remote_offsets: Rows, lengths: Rows,
    ) -> ScatterTransferTicket:  # fmt: skip
        local = local_base_addresses, local_capacities, local_offsets
        ticket = self._scatter(endpoint, Write, local, (remote_base_addresses, remote_capacities, remote_offsets), lengths)
        ticket._poll(True)
        return ticket

    def scatter_transfer_sync_read_with_ticket(
        self, endpoint: str, local_base_addresses: Row, local_capacities: Row, remote_base_addresses: Row, remote_capacities: Row,
        local_offsets: Rows, remote_offsets: Rows, lengths: Rows,
    ) -> ScatterTransferTicket:  # fmt: skip
        local = local_base_addresses, local_capacities, local_offsets
        ticket = self._scatter(endpoint, Read, local, (remote_base_addresses, remote_capacities, remote_offsets), lengths)
        ticket._poll(True)
        return ticket
