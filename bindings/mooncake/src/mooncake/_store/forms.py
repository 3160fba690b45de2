"""Finds the objects that an upsert of a tensor supersedes without overwriting them.

A tensor is stored whole, as tp shards, as a writer's shards, or along other axes, and each form has keys of its own (see layout.py).
Several ranks upsert their shards at once. So a rank never removes a key that another rank of its own split may write.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from . import layout
from .layout import HEADER_SIZE, Axis, Header, Manifest
from .shards import MAX_SHARDS, Piece

# Some calls store tp shards without a manifest. Those are looked up this many at a time, until a whole run is missing.
_RUN = 8


class Superseded(NamedTuple):
    """What an upsert must remove: some keys, and those that match a pattern unless it is empty."""

    keys: list[str]
    pattern: str


class Form:
    """The form in which the pieces of one upsert store a key."""

    def __init__(self, key: str, pieces: Sequence[Piece]) -> None:
        first = pieces[0]
        self._key, self._pieces = key, {p.key: p.head for p in pieces}
        self._header = Header.decode(first.head, HEADER_SIZE + first.tensor.nbytes)
        self._by_writer = layout.manifest_key(key, True) in self._pieces
        self._tp = layout.tp_of(self._header.axes)
        # The keys of tp shards do not have the split's size, so the new shards overwrite the first ones.
        self._first_stale = self._tp.size if self._tp and len(self._header.axes) == 1 and not self._by_writer else 0
        self.records = [layout.manifest_key(key, True), layout.manifest_key(key, False), layout.axes_key(key)]

    def signs(self) -> list[str]:
        """Returns the keys of which at least one exists if another form does."""
        whole = [self._key] if self._header.axes else []
        return [*whole, *self.records, *self._tp_keys(self._first_stale, self._first_stale + _RUN)]

    def superseded(self, found: set[str], records: Mapping[str, bytes], any_exists: Callable[[list[str]], bool]) -> Superseded:
        """found has the signs that exist, and records the values of those that are among self.records."""
        writers_key, ranks_key, axes_key = self.records
        writers, ranks = _manifest(records.get(writers_key)), _manifest(records.get(ranks_key))
        keys = [key for key in (self._key, *self.records) if key in found and key not in self._pieces]
        if ranks_key in keys and not self._by_writer and self._has_split(ranks):
            keys.remove(ranks_key)  # another rank may have written it, with a call that writes manifests
        if writers and not (self._by_writer and self._tp and (self._tp.dim, self._tp.size) == (writers.dim, writers.shards)):
            keys += [layout.writer_key(self._key, Axis("tp", rank, writers.shards, writers.dim)) for rank in range(writers.shards)]
        end = self._first_stale
        if found.intersection(self._tp_keys(end, end + _RUN)):
            end += _RUN
            while any_exists(self._tp_keys(end, end + _RUN)):
                end += _RUN
        if ranks and axes_key not in found:
            end = max(end, ranks.shards)
        keys += self._tp_keys(self._first_stale, end)
        axes = records.get(axes_key)
        return Superseded(keys, _pattern(self._key, axes) if axes and axes != self._pieces.get(axes_key) else "")

    def _has_split(self, manifest: Manifest | None) -> bool:
        return self._tp is not None and manifest == (self._header.dtype, self._header.full_shape, self._tp.dim, self._tp.size)

    def _tp_keys(self, start: int, end: int) -> list[str]:
        return [layout.tp_key(self._key, rank) for rank in range(start, end)]


def _manifest(value: bytes | None) -> Manifest | None:
    """Returns None unless value is a manifest that a reader would accept."""
    with contextlib.suppress(ValueError):
        if value and (manifest := Manifest.decode(value)).shards <= MAX_SHARDS:
            return manifest
    return None


def _pattern(key: str, axes: bytes) -> str:
    """Returns the pattern of all keys of the shards that a result of layout.axes_record describes."""
    return "^" + re.escape(key) + "-?[0-9]+".join(map(re.escape, axes.decode(errors="replace").split("*"))) + "$"
