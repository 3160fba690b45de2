"""The library's store client: packs keys, addresses and sizes into the few calls of mooncake.h."""

from __future__ import annotations

import base64
import contextlib
import ctypes
import json
import random
import struct
import threading
import weakref
from array import array
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError, wait
from typing import Any

from .. import _library
from . import codes, replicate
from .replicate import ReplicateConfig

PUT, GET, EXISTS, REMOVE, LEASE, RELEASE, BEGIN, WRITE, COMMIT, ABORT, PROBE, PREFETCH = range(1, 13)  # serry_kv_op
NAME_PROMPT = 100  # SERRY_MOONCAKE_NAME_PROMPT

Key = str | bytes

_COLUMNS = struct.Struct("11L")  # serry_mooncake_columns
_ZERO = array("l", [0])
_BYTES_HEADER = bytes.__basicsize__ - 1
_ASCII_HEADER = "".__sizeof__() - 1
_ONE_REQUEST = 1024  # keys that the library sends to the master at once
_SAMPLE = list(enumerate(random.Random(0).sample(range(1 << 20), 128)))  # a place in each of so many equal parts of a batch
_NOT_A_WORD = "addresses, sizes and offsets must be integers from 0 to 2**64 - 1"


def encode(key: Key) -> bytes:
    if isinstance(key, str):
        return key.encode()
    if isinstance(key, bytes | bytearray):
        return bytes(key)
    raise TypeError(f"a key must be a str, not {type(key).__name__}")


def word(number: int) -> int:
    """Checks an address or a size, which ctypes would silently truncate."""
    return number if type(number) is int and 0 <= number < 1 << 64 else words([number])[0]


def words(numbers: Sequence[int]) -> array[int]:
    column = array("L")  # 64 bits on Linux, and converts several times faster than "Q"
    try:
        column.fromlist(numbers if type(numbers) is list else list(numbers))
    except OverflowError:
        raise TypeError(_NOT_A_WORD) from None
    return column


def flatten(rows: Sequence[Sequence[int]]) -> tuple[array[int], array[int]]:
    """Returns the numbers of all rows, and the length of each row."""
    flat: list[int] = []
    counts = []
    for row in rows:
        before = len(flat)
        flat.extend(row)
        counts.append(len(flat) - before)
    return words(flat), words(counts)


def address_of_bytes(value: bytes) -> int:
    return id(value) + _BYTES_HEADER


def _texts(texts: Sequence[Key]) -> tuple[bytes, array[int]]:
    """Returns the texts one after the other, and the length of each in bytes."""
    if isinstance(texts, str | bytes):
        raise TypeError("expected a list of keys, got one key")
    texts = list(texts)  # the library trusts the lengths, and another thread may change the caller's list
    try:
        joined = "".join(texts)  # type: ignore[arg-type]
    except TypeError:
        joined = None
    if joined is not None and joined.isascii():
        return joined.encode(), words(list(map(len, texts)))
    encoded = list(map(encode, texts))
    return b"".join(encoded), words(list(map(len, encoded)))


def _has_repeats(keys: Sequence[Key]) -> bool:
    """Estimates from a sample whether many keys recur. Hashing all of them would slow down the batches in which none does."""
    step = len(keys) // len(_SAMPLE)
    try:
        return len({keys[part * step + place % step] for part, place in _SAMPLE}) < len(_SAMPLE)
    except TypeError:  # a bytearray
        return False


def _not_set_up(*_: object) -> int:
    return codes.failed("the store is not set up: call setup first, and check that it returns 0")


def _master_away(*_: object) -> int:
    return codes.RPC_FAIL


def open_native(settings: dict[str, Any], engine: int, abandoned: threading.Event) -> int:
    """Returns the handle of a new client, or a negative code. It waits on another thread, so that this one can handle Ctrl-C."""
    library, opened = _library.load(), Future[int]()

    def run() -> None:
        handle = library.serry_mooncake_store_open(json.dumps(settings).encode(), engine)
        try:
            opened.set_result(handle)
        except InvalidStateError:  # the caller has left
            library.serry_mooncake_store_close(max(handle, 0))

    threading.Thread(target=run, name="mooncake.store setup", daemon=True).start()
    try:
        while not wait([opened], 0.1).done:  # a signal that another thread receives does not end a wait
            if abandoned.is_set() and opened.cancel():
                return codes.RPC_FAIL
    except BaseException:
        if not opened.cancel():
            library.serry_mooncake_store_close(max(opened.result(), 0))
        raise
    return opened.result()


class Client:
    """One connection to the pool. Without a handle it stands for a store that is not set up, and every call fails."""

    def __init__(self, handle: int = 0, keep: object = None) -> None:
        """keep is what must outlive the native client: a shared engine, and mounted memory."""
        self.handle = handle
        self.one: Callable[..., int] = _not_set_up
        self._batch: Callable[..., int] = _not_set_up
        self._keys: Callable[..., int] = _not_set_up
        self.close: Callable[[], int | None] = lambda: None  # only the first call returns a code
        self.close_code = 0
        self._default = ReplicateConfig()
        if handle:
            library = _library.load()
            self.one, self._batch = library.serry_mooncake_store_one, library.serry_mooncake_store_batch
            self._keys = library.serry_mooncake_store_keys
            self.close = weakref.finalize(self, _close, library, handle, keep)

    def await_master(self) -> None:
        """Makes a client without a handle fail as one whose master is away, without a line in the log for each call."""
        self.one = self._batch = self._keys = _master_away

    def close_and_note(self) -> None:
        """Closes the client, and keeps the result in close_code."""
        self.close_code = self.close() or 0

    def options(self, config: ReplicateConfig | None, replace: bool = False) -> bytes | int:
        return replicate.pack(self._default if config is None else config, replace)

    def batch(
        self,
        op: int,
        keys: Sequence[Key],
        *,
        addresses: array[int] | None = None,
        sizes: array[int] | None = None,
        counts: array[int] | None = None,
        offsets: array[int] | None = None,
        handles: array[int] | None = None,
        options: bytes | None = None,
        groups: Sequence[str] | None = None,
    ) -> list[int]:
        """Returns a result for each key. addresses, sizes and offsets are by buffer, and counts says how many buffers each key has."""
        text, lengths = _texts(keys)
        group_text, group_lengths = (b"", None) if groups is None else _texts(groups)
        n = len(lengths)
        buffers = n if counts is None else sum(counts)
        if any(c is not None and len(c) != n for c in (counts, handles, group_lengths)) or any(
            c is not None and len(c) != buffers for c in (addresses, sizes, offsets)
        ):
            return [codes.failed(f"a batch has {n} keys, but another number of buffers, sizes, offsets or group_ids")] * n
        results = array("l", bytes(8 * n))
        columns = _COLUMNS.pack(
            n,
            address_of_bytes(text),
            address_of_bytes(group_text) if group_text else 0,
            *[c.buffer_info()[0] if c else 0 for c in (lengths, group_lengths, counts, addresses, sizes, offsets, handles, results)],
        )
        code = self._batch(self.handle, op, columns, options) if n else 0
        return [code] * n if code else results.tolist()

    def look_up(self, op: int, keys: Sequence[Key]) -> list[int]:
        """Is keys for a lookup. Requests that share a prefix repeat its keys, which a large batch asks for only once."""
        if type(keys) is list and len(keys) > _ONE_REQUEST and _has_repeats(keys):
            with contextlib.suppress(TypeError):  # a key cannot be hashed
                distinct = list(dict.fromkeys(keys))
                return list(map(dict(zip(distinct, self.keys(op, distinct), strict=True)).__getitem__, keys))
        return self.keys(op, keys)

    def keys(self, op: int, keys: Sequence[Key], options: bytes | None = None) -> list[int]:
        """Is batch for EXISTS, PROBE and PREFETCH, which give 1 or 0, and for REMOVE and NAME_PROMPT.

        A scheduler looks keys up between other work, so this code runs with cold caches. A list of ASCII strings takes a short path.
        """
        if type(keys) is list:
            try:
                text, results = "\0".join(keys), _ZERO * len(keys)
            except TypeError:
                text = ""
            if text and text.isascii():  # so its characters are its bytes
                code = self._keys(self.handle, op, id(text) + _ASCII_HEADER, len(text), len(results), options, results.buffer_info()[0])
                if code != 1:
                    return [code] * len(results) if code else results.tolist()
        found = self.batch(op, keys, options=options)
        return found if op == REMOVE else [0 if r == codes.OBJECT_NOT_FOUND else min(r, 1) for r in found]

    def put(self, op: int, keys: Sequence[Key], config: ReplicateConfig | None, replace: bool, **columns: Any) -> list[int]:
        """Is batch for PUT and BEGIN."""
        options = self.options(config, replace)
        if isinstance(options, int):
            return [options] * len(keys)
        return self.batch(op, keys, options=options, groups=None if config is None else config.group_ids, **columns)

    def control(self, call: str, key: Key = b"", **arguments: object) -> tuple[int, Any]:
        """Runs a rare call, and returns its code with its value or the text of its error."""
        if not self.handle:
            return self.one(), "the store is not set up"
        library = _library.load()
        request = json.dumps({"call": call, "key": base64.b64encode(encode(key)).decode(), **arguments})
        if not (answer := library.serry_mooncake_store_control(self.handle, request.encode())):
            return codes.INTERNAL_ERROR, "the process was forked"
        try:
            code, value = json.loads(ctypes.string_at(answer))
        finally:
            library.serry_free(answer)
        return code, value


def _close(library: ctypes.CDLL, handle: int, _keep: object) -> int:
    return int(library.serry_mooncake_store_close(handle))
