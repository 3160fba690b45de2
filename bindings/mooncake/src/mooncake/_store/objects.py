"""The methods of MooncakeDistributedStore that put, get and remove bytes."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from ctypes import byref, c_uint64
from dataclasses import dataclass
from typing import Any, TypeVar

from . import codes
from .client import (
    ABORT,
    BEGIN,
    COMMIT,
    EXISTS,
    GET,
    LEASE,
    NAME_PROMPT,
    PREFETCH,
    PROBE,
    PUT,
    RELEASE,
    REMOVE,
    WRITE,
    Client,
    Key,
    address_of_bytes,
    encode,
    flatten,
    word,
    words,
)
from .codes import INVALID_PARAMS
from .memory import BufferHandle, locate, new_bytes, new_handle
from .replicate import KEEP_LEASED, ReplicateConfig

Config = ReplicateConfig | None
Keys = Sequence[Key]
Row = Sequence[int]
Rows = Sequence[Sequence[int]]
_Value = TypeVar("_Value")


@dataclass(slots=True)
class ExistOptions:
    """With prefetch_to_memory, a lookup starts to copy the objects that are only on an SSD into memory. It does not wait for that."""

    prefetch_to_memory: bool = False


class RangedReadSnapshot:
    """The result of prepare_get_into_ranges_snapshot. It holds nothing, so each read gets the values that its keys have then."""


def _columns(addresses: Rows, **others: Rows) -> dict[str, Any] | None:
    """Returns the arguments of Client.batch for keys with several buffers each, or None if the rows do not match."""
    flat, counts = flatten(addresses)
    columns = {"addresses": flat, "counts": counts}
    for name, rows in others.items():
        columns[name], lengths = flatten(rows)
        if lengths != counts:
            codes.failed(f"each key of a batch needs as many {name} as buffers")
            return None
    return columns


class ObjectCalls:
    """Buffers need not be registered, and are never touched after their call has returned."""

    def __init__(self) -> None:
        self._attach(Client())

    def _attach(self, client: Client) -> None:
        self._client = client
        self._may_prefetch = True
        self._registered: dict[int, int] = {}  # sizes by address
        self._leases: dict[bytes, int] = {}  # the handles of get sessions, by key
        self._uploads: dict[bytes, int] = {}  # and of put sessions

    # ---- puts. One of a key that has a value returns 0 and changes nothing; an upsert replaces the value. ----

    def _put(self, key: Key, data: bytes | int, size: int, config: Config, replace: bool) -> int:
        client = self._client
        options = client.options(config, replace)
        if isinstance(options, int):
            return options
        if config is not None and config.group_ids is not None:
            address = address_of_bytes(data) if isinstance(data, bytes) else data
            return client.put(PUT, [key], config, replace, addresses=words([address]), sizes=words([size]))[0]
        key = key.encode() if type(key) is str else encode(key)
        return client.one(client.handle, PUT, key, len(key), data, size, options, None)

    def _put_values(self, keys: Keys, values: Sequence[Sequence[Any]], config: Config, replace: bool) -> int:
        """Stores each key's parts as one value, and returns the first error."""
        located = [[locate(part) for part in parts] for parts in values]
        addresses, sizes = ([[part[field] for part in parts] for parts in located] for field in (0, 1))
        results = self._put_buffers(keys, addresses, sizes, config, replace)  # type: ignore[arg-type]
        return next((code for code in results if code), 0)

    def _put_buffers(self, keys: Keys, addresses: Rows, sizes: Rows, config: Config, replace: bool) -> list[int]:
        columns = _columns(addresses, sizes=sizes)
        return self._client.put(PUT, keys, config, replace, **columns) if columns else [INVALID_PARAMS] * len(keys)

    def _put_parts(self, key: Key, parts: Sequence[Any], config: Config, replace: bool) -> int:
        return self._put_values([key], [parts], config, replace) if any(memoryview(part).nbytes for part in parts) else 0

    def _put_batch(self, keys: Keys, values: Sequence[Any], config: Config, replace: bool) -> int:
        if not codes.same_lengths(keys=keys, values=values):
            return INVALID_PARAMS
        if not all(memoryview(value).nbytes for value in values):
            return codes.failed("a value of the batch is empty")
        return self._put_values(keys, [(value,) for value in values], config, replace)

    def put(self, key: Key, value: Any, config: Config = None) -> int:
        """Stores a bytes-like value. Returns 0, or -200 if the pool has had no room for a few seconds."""
        if type(value) is bytes:
            return self._put(key, value, len(value), config, False)
        address, size, _owner = locate(value)
        return self._put(key, address, size, config, False)

    def upsert(self, key: Key, value: Any, config: Config = None) -> int:
        address, size, _owner = locate(value)
        return self._put(key, address, size, config, True)

    def put_parts(self, key: Key, *parts: Any, config: Config = None) -> int:
        """Stores the concatenation of the parts. As in Mooncake, it does nothing if they are all empty."""
        return self._put_parts(key, parts, config, False)

    def upsert_parts(self, key: Key, *parts: Any, config: Config = None) -> int:
        return self._put_parts(key, parts, config, True)

    def put_batch(self, keys: Keys, values: Sequence[Any], config: Config = None) -> int:
        """Returns 0 or the first error."""
        return self._put_batch(keys, values, config, False)

    def upsert_batch(self, keys: Keys, values: Sequence[Any], config: Config = None) -> int:
        return self._put_batch(keys, values, config, True)

    def put_from(self, key: Key, buffer_ptr: int, size: int, config: Config = None) -> int:
        """Stores the bytes at an address. As in Mooncake, it does nothing if size is 0."""
        return word(size) and self._put(key, word(buffer_ptr), word(size), config, False)

    def upsert_from(self, key: Key, buffer_ptr: int, size: int, config: Config = None) -> int:
        return word(size) and self._put(key, word(buffer_ptr), word(size), config, True)

    def put_from_with_metadata(
        self, key: Key, buffer_ptr: int, metadata_buffer_ptr: int, size: int, metadata_size: int, config: Config = None
    ) -> int:
        """Stores the metadata followed by the data."""
        return word(size) and self._put_buffers([key], [[metadata_buffer_ptr, buffer_ptr]], [[metadata_size, size]], config, False)[0]

    def batch_put_from(self, keys: Keys, buffer_ptrs: Row, sizes: Row, config: Config = None) -> list[int]:
        return self._client.put(PUT, keys, config, False, addresses=words(buffer_ptrs), sizes=words(sizes))

    def batch_upsert_from(self, keys: Keys, buffer_ptrs: Row, sizes: Row, config: Config = None) -> list[int]:
        return self._client.put(PUT, keys, config, True, addresses=words(buffer_ptrs), sizes=words(sizes))

    def batch_put_from_multi_buffers(self, keys: Keys, all_buffer_ptrs: Rows, all_sizes: Rows, config: Config = None) -> list[int]:
        """Stores the concatenation of each key's buffers."""
        return self._put_buffers(keys, all_buffer_ptrs, all_sizes, config, False)

    # ---- gets ----

    def get(self, key: Key) -> bytes:
        """Returns the value, or b"" if there is none or it cannot be read. A failure is logged."""
        client, lease = self._client, c_uint64()
        key, pointer = key.encode() if type(key) is str else encode(key), byref(lease)
        try:
            while (size := client.one(client.handle, LEASE, key, len(key), None, 0, None, pointer)) > 0:
                value: bytes = new_bytes(None, size)
                code = client.one(client.handle, GET, key, len(key), value, size, None, pointer)
                if code != codes.LEASE_EXPIRED:  # which takes a restart of the master and an upsert
                    return value if code == size else b""
            return b""
        finally:
            if lease.value:
                client.one(client.handle, RELEASE, key, len(key), None, 0, None, pointer)

    def _get_new(self, keys: Keys, allocate: Callable[[int], _Value], address_of: Callable[[_Value], int]) -> list[_Value | None]:
        """Reads each value into a new object of its size."""
        client, leases = self._client, array("L", bytes(8 * len(keys)))
        values: list[_Value | None] = [None] * len(keys)
        try:
            sizes = client.batch(LEASE, keys, handles=leases)
            found = [i for i, size in enumerate(sizes) if size > 0]
            made = [allocate(sizes[i]) for i in found]
            results = client.batch(
                GET,
                [keys[i] for i in found],
                addresses=words(list(map(address_of, made))),
                sizes=words([sizes[i] for i in found]),
                handles=words([leases[i] for i in found]),
            )
        finally:
            if any(leases):
                client.batch(RELEASE, keys, handles=leases)
        for i, value, result in zip(found, made, results, strict=True):
            values[i] = value if result > 0 else None
        return values

    def get_batch(self, keys: Keys) -> list[bytes]:
        return [value or b"" for value in self._get_new(keys, lambda size: new_bytes(None, size), address_of_bytes)]

    def get_buffer(self, key: Key) -> BufferHandle | None:
        return self.batch_get_buffer([key])[0]

    def batch_get_buffer(self, keys: Keys) -> list[BufferHandle | None]:
        return self._get_new(keys, new_handle, BufferHandle.ptr)

    def get_into(self, key: Key, buffer_ptr: int, size: int) -> int:
        """Returns the size of the value, -704 if there is none, or -600 if the buffer is too short or is not memory."""
        client, key = self._client, key.encode() if type(key) is str else encode(key)
        return client.one(client.handle, GET, key, len(key), word(buffer_ptr), word(size), None, None)

    def batch_get_into(self, keys: Keys, buffer_ptrs: Row, sizes: Row) -> list[int]:
        return self._client.batch(GET, keys, addresses=words(buffer_ptrs), sizes=words(sizes))

    def batch_get_into_multi_buffers(
        self, keys: Keys, all_buffer_ptrs: Rows, all_sizes: Rows, prefer_alloc_in_same_node: bool = False
    ) -> list[int]:
        """Spreads each value over its key's buffers, which may be cut differently than in the put."""
        columns = _columns(all_buffer_ptrs, sizes=all_sizes)
        return self._client.batch(GET, keys, **columns) if columns else [INVALID_PARAMS] * len(keys)

    def get_into_ranges(
        self,
        buffer_ptrs: Row,
        all_keys: Sequence[Keys],
        all_dst_offsets: Sequence[Rows],
        all_src_offsets: Sequence[Rows],
        all_sizes: Sequence[Rows],
    ) -> list[list[list[int]]]:
        """Reads ranges, by buffer, key and fragment; all ranges of a key are of one version. The buffers must be registered, because
        nothing else says where they end."""
        results = [[[INVALID_PARAMS] * _length(_at(all_dst_offsets, b), k) for k in range(_length(all_keys, b))]
                   for b in range(len(buffer_ptrs))]  # fmt: skip
        if not codes.same_lengths(buffers=buffer_ptrs, keys=all_keys, dst=all_dst_offsets, src=all_src_offsets, sizes=all_sizes):
            return results
        ranges: list[tuple[list[int], int, Key, int, int, int]] = []
        for b, start in enumerate(buffer_ptrs):
            room = max((at + size - start for at, size in list(self._registered.items()) if at <= start), default=0)
            if not codes.same_lengths(keys=all_keys[b], dst=all_dst_offsets[b], src=all_src_offsets[b], sizes=all_sizes[b]):
                continue
            for k, key in enumerate(all_keys[b]):
                targets, sources, sizes = all_dst_offsets[b][k], all_src_offsets[b][k], all_sizes[b][k]
                if not codes.same_lengths(dst=targets, src=sources, sizes=sizes):
                    continue
                for f, (target, source, size) in enumerate(zip(words(targets), words(sources), words(sizes), strict=True)):
                    if target + size <= room:
                        ranges.append((results[b][k], f, key, start + target, source, size))
                    else:
                        codes.failed(f"{size} bytes at {start:#x} + {target} are not inside a registered buffer")
        if ranges:
            rows, fragments, keys, addresses, offsets, lengths = zip(*ranges, strict=True)
            for row, f, result in zip(rows, fragments, self._get_ranges(keys, addresses, offsets, lengths), strict=True):
                row[f] = result
        return results

    def prepare_get_into_ranges_snapshot(self, keys: Keys) -> RangedReadSnapshot:
        """Looks the keys up, which spares them from eviction for the master's lease time."""
        self.batch_is_exist(keys)
        return RangedReadSnapshot()

    def get_into_ranges_from_snapshot(
        self,
        snapshot: RangedReadSnapshot,
        buffer_ptrs: Row,
        all_keys: Sequence[Keys],
        all_dst_offsets: Sequence[Rows],
        all_src_offsets: Sequence[Rows],
        all_sizes: Sequence[Rows],
    ) -> list[list[list[int]]]:
        """Is get_into_ranges."""
        if not isinstance(snapshot, RangedReadSnapshot):
            raise TypeError(f"snapshot must be a result of prepare_get_into_ranges_snapshot, not a {type(snapshot).__name__}")
        return self.get_into_ranges(buffer_ptrs, all_keys, all_dst_offsets, all_src_offsets, all_sizes)

    def _get_ranges(self, keys: Keys, addresses: Row, offsets: Row, sizes: Row) -> list[int]:
        """Reads one range for each entry of keys, under one lease for each distinct key."""
        client, distinct = self._client, list(dict.fromkeys(keys))
        leases = array("L", bytes(8 * len(distinct)))
        try:
            client.batch(LEASE, distinct, handles=leases)
            lease_of = dict(zip(distinct, leases, strict=True))
            handles = words([lease_of[key] for key in keys])
            return client.batch(GET, keys, addresses=words(addresses), sizes=words(sizes), offsets=words(offsets), handles=handles)
        finally:
            client.batch(RELEASE, distinct, handles=leases)

    def register_buffer(self, buffer_ptr: int, size: int) -> int:
        code, _ = self._client.control("register", address=word(buffer_ptr), size=word(size))
        if code == 0:
            self._registered[word(buffer_ptr)] = word(size)
        return code

    def unregister_buffer(self, buffer_ptr: int) -> int:
        self._registered.pop(word(buffer_ptr), None)
        return self._client.control("unregister", address=word(buffer_ptr))[0]

    # ---- sessions: an object is read or written in several calls ----

    def _in_session(self, op: int, sessions: dict[bytes, int], keys: Keys, addresses: Rows, sizes: Rows, offsets: Rows) -> list[int]:
        if not codes.same_lengths(keys=keys, buffers=addresses, sizes=sizes, offsets=offsets):
            return [INVALID_PARAMS] * len(keys)
        if (columns := _columns(addresses, sizes=sizes, offsets=offsets)) is None:  # as in Mooncake, only the malformed keys fail
            good = [i for i in range(len(keys)) if len(addresses[i]) == len(sizes[i]) == len(offsets[i])]
            rows = ([column[i] for i in good] for column in (addresses, sizes, offsets))
            outcomes = dict(zip(good, self._in_session(op, sessions, [keys[i] for i in good], *rows), strict=True))
            return [outcomes.get(i, INVALID_PARAMS) for i in range(len(keys))]
        handles = [sessions.get(encode(key), 0) for key in keys]
        # An empty key fails its item before any byte moves.
        results = self._client.batch(op, [k if h else "" for k, h in zip(keys, handles, strict=True)], handles=words(handles), **columns)
        return [r if h else codes.failed(f"{k!r} has no session") for k, h, r in zip(keys, handles, results, strict=True)]

    def _end_sessions(self, op: int, sessions: dict[bytes, int], keys: Keys) -> list[int]:
        handles = [sessions.pop(encode(key), 0) for key in keys]
        started = [key for key, handle in zip(keys, handles, strict=True) if handle]
        results = iter(self._client.batch(op, started, handles=words([handle for handle in handles if handle])))
        return [next(results) if handle else INVALID_PARAMS for handle in handles]

    def batch_get_session_start(self, keys: Keys) -> list[int]:
        """Keeps the present version of each key readable until batch_get_session_end, however long that takes."""
        leases = array("L", bytes(8 * len(keys)))
        sizes = self._client.batch(LEASE, keys, handles=leases)
        replaced = []
        for key, lease in zip(map(encode, keys), leases, strict=True):
            replaced.append(self._leases.pop(key, 0))
            if lease and self._leases.setdefault(key, lease) != lease:  # another thread was faster
                self._client.batch(RELEASE, [key], handles=words([lease]))
        if any(replaced):
            self._client.batch(RELEASE, keys, handles=words(replaced))
        return [min(size, 0) for size in sizes]

    def batch_get_into_multi_buffer_ranges(self, keys: Keys, all_buffer_ptrs: Rows, all_sizes: Rows, all_src_offsets: Rows) -> list[int]:
        """Returns the bytes that were read for each key."""
        return self._in_session(GET, self._leases, keys, all_buffer_ptrs, all_sizes, all_src_offsets)

    def batch_get_session_end(self, keys: Keys) -> int:
        self._end_sessions(RELEASE, self._leases, keys)
        return 0

    def batch_put_session_start(self, keys: Keys, sizes: Row, config: Config = None) -> list[int]:
        """Reserves the space of each key. One that has a value gets -705."""
        uploads = array("L", bytes(8 * len(keys)))
        results = self._client.put(BEGIN, keys, config, False, sizes=words(sizes), handles=uploads)
        for i, (key, upload) in enumerate(zip(keys, uploads, strict=True)):
            if upload and self._uploads.setdefault(encode(key), upload) != upload:
                self._client.batch(ABORT, [key], handles=words([upload]))
                results[i] = codes.failed(f"{key!r} has a put session already")
        return results

    def batch_put_from_multi_buffer_ranges(self, keys: Keys, all_buffer_ptrs: Rows, all_sizes: Rows, all_dst_offsets: Rows) -> list[int]:
        """Returns the bytes that were written for each key. Every byte of an object must be written exactly once."""
        return self._in_session(WRITE, self._uploads, keys, all_buffer_ptrs, all_sizes, all_dst_offsets)

    def batch_put_session_end(self, keys: Keys) -> list[int]:
        return self._end_sessions(COMMIT, self._uploads, keys)

    def batch_put_session_revoke(self, keys: Keys) -> list[int]:
        return self._end_sessions(ABORT, self._uploads, keys)

    # ---- queries and removal ----

    def _lookup(self, options: ExistOptions) -> int:
        return PREFETCH if options.prefetch_to_memory and self._may_prefetch else EXISTS

    def is_exist(self, key: Key, options: ExistOptions | None = None) -> int:
        """Returns 1 or 0. A failure is logged and gives 0, because callers use the result as a truth value."""
        client, key = self._client, key.encode() if type(key) is str else encode(key)
        op = EXISTS if options is None else self._lookup(options)
        return 1 if client.one(client.handle, op, key, len(key), None, 0, None, None) > 0 else 0

    def batch_is_exist(self, keys: Keys, options: ExistOptions | None = None) -> list[int]:
        """Returns 1, 0 or a negative code for each key."""
        return self._client.look_up(EXISTS if options is None else self._lookup(options), keys)

    def _serry_name_prompt(self, keys: Keys) -> None:
        """Is store.Client.NamePrompt. The engines' plugins call it, also those of other releases."""
        self._client.keys(NAME_PROMPT, keys)

    def probe_key(self, key: Key) -> int:
        return self.batch_probe_key([key])[0]

    def batch_probe_key(self, keys: Keys, policy: str = "none", candidate_size: int = 1) -> list[int]:
        """Is batch_is_exist without leases. "LastHitOnly" leases only the last run of candidate_size keys that all exist."""
        if policy not in ("none", "LastHitOnly"):
            raise ValueError(f"unknown policy {policy!r}: want none or LastHitOnly")
        if policy != "none" and (candidate_size < 1 or len(keys) % candidate_size):
            return [codes.failed(f"{len(keys)} keys are not candidates of {candidate_size} keys each")] * len(keys)
        results = self._client.look_up(PROBE, keys)
        for start in range(len(keys) - candidate_size, -1, -candidate_size) if policy != "none" else ():
            candidate = slice(start, start + candidate_size)
            if set(results[candidate]) == {1}:
                results[candidate] = self.batch_is_exist(keys[candidate])
                if set(results[candidate]) == {1}:
                    break
        return results

    def get_size(self, key: Key) -> int:
        client, key = self._client, encode(key)
        return client.one(client.handle, EXISTS, key, len(key), None, 0, None, None)

    def remove(self, key: Key, force: bool = False) -> int:
        """Without force, a key that was looked up within the master's lease time is kept, with -706."""
        client, key = self._client, encode(key)
        return client.one(client.handle, REMOVE, key, len(key), None, 0, None if force else KEEP_LEASED, None)

    def batch_remove(self, keys: Keys, force: bool = False) -> list[int]:
        return self._client.keys(REMOVE, keys, None if force else KEEP_LEASED)

    def remove_by_regex(self, regex_pattern: str, force: bool = False) -> int:
        """Removes the keys that contain a match of an RE2 pattern, and returns their number."""
        code, count = self._client.control("remove_matching", regex_pattern, keepLeased=not force)
        return code or int(count)

    def remove_all(self, force: bool = False) -> int:
        return self.remove_by_regex("", force)


def _at(rows: Sequence[Any], index: int) -> Sequence[Any]:
    return rows[index] if index < len(rows) else ()


def _length(rows: Sequence[Any], index: int) -> int:
    """Returns how many results a list of a request gets. One that is missing gets one, for its error."""
    return len(rows[index]) if index < len(rows) else 1
