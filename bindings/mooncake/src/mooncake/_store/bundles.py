"""Bundles: named arrays, tensors and bytes with metadata, stored as one object and read in parts."""

from __future__ import annotations

import ctypes
import dataclasses
import json
import uuid
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from .._variables import warn_once
from . import codes, shards, structured
from .members import Members, Range, RawBuffer
from .objects import ObjectCalls
from .replicate import ReplicateConfig

DEFAULT_BUNDLE_CHUNK_BYTES = 64 << 20
STRUCTURED_FIELD_SPECS_KEY = "__mooncake_structured_fields__"

_METADATA: Any = None  # the name of that member, which no buffer can have
_WRAPPED = "__mooncake_wrapped_object__"


@dataclass(frozen=True)
class BundleTransferPolicy:
    """It has no effect: the store moves a bundle straight from its buffers, in parallel."""

    max_inflight_put: int = 1
    put_mode: Literal["auto", "batch", "parallel"] = "auto"
    copy_mode: Literal["auto", "zero_copy", "copy"] = "auto"


@dataclass(frozen=True)
class RemoteBundleRef:
    """A stored bundle. Its key is all that a reader needs."""

    manifest_key: str
    manifest: dict[str, Any]


Ref = RemoteBundleRef | Mapping[str, Any]


@dataclass
class StructuredObjectPayload:
    """What put_structured_object stores."""

    metadata: Mapping[str, Any] | None = None
    buffers: Mapping[str, Any] | None = None


@dataclass
class StructuredObjectResult:
    """What materialize returns."""

    metadata: dict[str, Any]
    objects: dict[str, Any]


@dataclass(frozen=True)
class StructuredMemberSlice:
    """Rows of a member. The axis must be 0."""

    axis: int
    start: int
    end: int
    step: int = 1

    def _rows(self) -> slice:
        if self.axis != 0 or self.step < 1:
            raise ValueError(f"{self}: a slice needs the axis 0 and a positive step")
        return slice(self.start, self.end, self.step)


@dataclass(frozen=True)
class StructuredObjectReadSpec:
    """The part of a bundle to read."""

    ref: Ref
    member_names: tuple[str, ...] | None = None
    member_slices: tuple[tuple[str, StructuredMemberSlice], ...] = ()

    def select_members(self, names: Sequence[str] | None) -> StructuredObjectReadSpec:
        return dataclasses.replace(self, member_names=None if names is None else tuple(names))

    def slice_member(self, name: str, axis: int, start: int, end: int, step: int = 1) -> StructuredObjectReadSpec:
        slices = dict(self.member_slices) | {name: StructuredMemberSlice(axis, start, end, step)}
        return dataclasses.replace(self, member_slices=tuple(slices.items()))

    def member_slice(self, name: str) -> StructuredMemberSlice | None:
        return dict(self.member_slices).get(name)


@dataclass(frozen=True)
class StructuredMemberRange:
    """Bytes of a member and their place in a destination. The offsets and the length are multiples of alignment."""

    member_name: str
    source_byte_offset: int
    byte_length: int
    destination_byte_offset: int
    alignment: int = 1


@dataclass(frozen=True)
class PreparedStructuredMemberRanges:
    """Checked ranges of one member, for every bundle in which it has the same type and size."""

    member_name: str
    field_signature: str
    destination_bytes: int
    _ranges: tuple[Range, ...]


class PreparedRangeLayoutChanged(ValueError):
    """The member has another type or size than when its ranges were prepared."""


class _TensorBuffer(RawBuffer):
    """Host memory with a tensor's header and elements."""


def raw_destination(ptr: int, size: int, owner: Any = None, *, pre_registered: bool = False) -> RawBuffer:
    """Returns a destination for an array, for bytes or for ranges. It need not be registered."""
    return RawBuffer(ptr, size, owner)


def tensor_object_buffer(ptr: int, size: int, owner: Any = None, batch_size: int | None = None) -> RawBuffer:
    """Returns a member that stands for the tensor whose header and elements are in host memory at ptr, as for put_tensor_from."""
    return _TensorBuffer(ptr, size, owner)


def storable(value: Any) -> Any:
    """Returns the tensor of a tensor_object_buffer, and any other value as it is."""
    return shards.parse(bytearray(ctypes.string_at(value.ptr, value.size))).tensor if isinstance(value, _TensorBuffer) else value


def keys_of(ref: Ref) -> list[str]:
    """Returns the keys of a bundle's objects, the newest first. Only a stage that was appended to has several."""
    key, manifest = (ref.manifest_key, ref.manifest) if isinstance(ref, RemoteBundleRef) else (ref["manifest_key"], ref)
    return [key, *manifest.get("earlier_keys", ())]


class BundleCalls:
    """Stores each bundle as one object. The store stripes large objects itself, so chunk sizes and buffer_pool have no effect."""

    def __init__(
        self, store: ObjectCalls, key_prefix: str = "bundle", default_chunk_bytes: int = DEFAULT_BUNDLE_CHUNK_BYTES, buffer_pool: Any = None
    ) -> None:
        self.store, self.key_prefix, self.default_chunk_bytes = store, key_prefix, default_chunk_bytes

    def _put(self, path: str, pairs: dict[Any, Any], config: ReplicateConfig | None, *tuning: object) -> RemoteBundleRef:
        """Stores a dict of pairs under a new key. Raises RuntimeError with the store's code if that fails."""
        if any(value not in (None, BundleTransferPolicy()) for value in tuning):
            warn_once("chunk_bytes, policy and max_inflight_put", "the store cuts large objects up itself, and moves the parts in parallel")
        key = f"{self.key_prefix}/{path}/{uuid.uuid4().hex}"
        if code := self.store.put_parts(key, *structured.encode(pairs), config=config):
            raise RuntimeError(f"cannot store {key!r}: error {code}; the log has the reason")
        return RemoteBundleRef(key, {})

    def _remove(self, keys: Iterable[str]) -> None:
        for key in keys:
            if (code := self.store.remove(key, force=True)) not in (0, codes.OBJECT_NOT_FOUND):
                raise RuntimeError(f"cannot remove {key!r}: error {code}; the log has the reason")

    def _open(self, ref: Ref) -> dict[Any, Members]:
        """Returns the object that has each member."""
        objects = [Members(self.store, key) for key in reversed(keys_of(ref))]
        return {name: members for members in objects for name in members.pairs}

    def put_bundle(
        self, meta: bytes | bytearray | memoryview, buffers: Mapping[str, Any], partition: str = "default", chunk_bytes: int | None = None,
        policy: BundleTransferPolicy | None = None, max_inflight_put: int | None = None, config: ReplicateConfig | None = None,
    ) -> RemoteBundleRef:  # fmt: skip
        """Stores bytes-like buffers, which come back as bytes. materialize needs meta to be JSON."""
        pairs = {name: (memoryview(value), None) for name, value in {**buffers, _METADATA: meta}.items()}
        return self._put(partition, pairs, config, chunk_bytes, policy, max_inflight_put)

    def put_structured_object(
        self, payload: StructuredObjectPayload, partition: str = "default", chunk_bytes: int | None = None,
        policy: BundleTransferPolicy | None = None, max_inflight_put: int | None = None, config: ReplicateConfig | None = None,
    ) -> RemoteBundleRef:  # fmt: skip
        values = {**(payload.buffers or {}), _METADATA: dict(payload.metadata or {})}
        pairs = {name: (storable(value), None) for name, value in values.items()}
        return self._put(partition, pairs, config, chunk_bytes, policy, max_inflight_put)

    def put_object(
        self, obj: Any, partition: str = "default", chunk_bytes: int | None = None, policy: BundleTransferPolicy | None = None,
        max_inflight_put: int | None = None, config: ReplicateConfig | None = None,
    ) -> RemoteBundleRef:  # fmt: skip
        """Stores a dict of members, or one value."""
        metadata, buffers = ({}, obj) if isinstance(obj, Mapping) else ({_WRAPPED: True}, {"value": obj})
        payload = StructuredObjectPayload(metadata, buffers)
        return self.put_structured_object(payload, partition, chunk_bytes, policy, max_inflight_put, config)

    def get_object(self, ref: Ref) -> Any:
        result = self.materialize(self.read_spec(ref))
        return result.objects["value"] if _WRAPPED in result.metadata else result.objects

    def remove_bundle(self, ref: Ref) -> None:
        """Removes a bundle, if it is still there."""
        self._remove(keys_of(ref))

    def read_spec(self, ref: Ref) -> StructuredObjectReadSpec:
        return StructuredObjectReadSpec(ref)

    def _select(self, spec: StructuredObjectReadSpec, named: Iterable[str]) -> tuple[dict[str, Any], dict[str, Members]]:
        """Returns the metadata, and the object of each selected member. Raises KeyError unless named and the sliced ones are selected."""
        found = self._open(spec.ref)
        metadata = found.pop(_METADATA).read(_METADATA) if _METADATA in found else {}
        if isinstance(metadata, bytes):
            metadata = json.loads(metadata or "{}")
        else:
            metadata = {"layout": "structured", **metadata, STRUCTURED_FIELD_SPECS_KEY: {n: m.describe(n) for n, m in found.items()}}
        selected = {name: found[name] for name in (found if spec.member_names is None else spec.member_names) if name in found}
        if missing := [name for name in (*(spec.member_names or ()), *named) if name not in selected]:
            raise KeyError(f"the bundle has no member {missing[0]!r}, or it is not selected")
        return metadata, selected

    def materialize(self, spec: StructuredObjectReadSpec) -> StructuredObjectResult:
        """Reads the selected members and rows. Raises RuntimeError if the bundle has been removed or evicted, or cannot be read."""
        return self.materialize_into(spec, None)

    def materialize_into(self, spec: StructuredObjectReadSpec, destinations: Mapping[str, Any] | None) -> StructuredObjectResult:
        """Is materialize with arrays, tensors or results of raw_destination into which some members are read."""
        metadata, selected = self._select(spec, ())
        rows, to = {name: part._rows() for name, part in spec.member_slices}, destinations or {}
        return StructuredObjectResult(metadata, {name: m.read(name, rows.get(name), None, to.get(name)) for name, m in selected.items()})

    def materialize_ranges_into(
        self, spec: StructuredObjectReadSpec, ranges: Sequence[StructuredMemberRange], destinations: Mapping[str, RawBuffer]
    ) -> StructuredObjectResult:
        """Copies ranges of members into results of raw_destination. All are checked before any is read."""
        metadata, selected = self._select(spec, [*destinations, *(r.member_name for r in ranges)])
        if lacking := {r.member_name for r in ranges} - destinations.keys():
            raise ValueError(f"the member {min(lacking)!r} has ranges and no destination")
        plans = [_prepare(spec, selected[n], n, [r for r in ranges if r.member_name == n], to) for n, to in destinations.items()]
        for plan in plans:
            _copy(selected[plan.member_name], plan, destinations[plan.member_name])
        return StructuredObjectResult(metadata, dict(destinations))

    def prepare_member_ranges(
        self, spec: StructuredObjectReadSpec, ranges: Sequence[StructuredMemberRange], destination: RawBuffer
    ) -> PreparedStructuredMemberRanges:
        """Checks ranges of one member, for materialize_prepared_ranges_into."""
        if len(names := {r.member_name for r in ranges} or set(spec.member_names or ())) != 1:
            raise ValueError(f"prepared ranges are of one member, not of {len(names)}")
        (name,) = names
        return _prepare(spec, self._select(spec, names)[1][name], name, ranges, destination)

    def materialize_prepared_ranges_into(
        self, spec: StructuredObjectReadSpec, prepared: PreparedStructuredMemberRanges, destination: RawBuffer
    ) -> StructuredObjectResult:
        metadata, selected = self._select(spec, [name := prepared.member_name])
        if (now := _prepare(spec, selected[name], name, (), destination).field_signature) != prepared.field_signature:
            raise PreparedRangeLayoutChanged(f"{name!r} was {prepared.field_signature} and is {now}; prepare its ranges again")
        _copy(selected[name], prepared, destination)
        return StructuredObjectResult(metadata, {name: destination})

    @staticmethod
    def release_result(result: object) -> None:
        """Does nothing: a result's memory is freed with its last reference."""


def _prepare(
    spec: StructuredObjectReadSpec, members: Members, name: str, ranges: Sequence[StructuredMemberRange], to: RawBuffer
) -> PreparedStructuredMemberRanges:
    if spec.member_slices:
        raise ValueError("ranges count from the start of a member, so the spec must have no slices")
    size, end = members.extent(name)[1], 0
    for r in sorted(ranges, key=lambda r: r.destination_byte_offset):
        numbers = r.source_byte_offset, r.destination_byte_offset, r.byte_length
        if r.alignment < 1 or any(number < 0 or number % r.alignment for number in numbers):
            raise ValueError(f"{r} is negative or not aligned")
        if r.source_byte_offset + r.byte_length > size or not end <= r.destination_byte_offset <= to.size - r.byte_length:
            raise ValueError(f"{r} overlaps another range, or exceeds the member's {size} or the destination's {to.size} bytes")
        end = r.destination_byte_offset + r.byte_length
    checked = tuple((r.source_byte_offset, r.destination_byte_offset, r.byte_length) for r in ranges)
    return PreparedStructuredMemberRanges(name, json.dumps(members.describe(name) | {"bytes": size}), end, checked)


def _copy(members: Members, plan: PreparedStructuredMemberRanges, to: RawBuffer) -> None:
    if to.size < plan.destination_bytes:
        raise ValueError(f"the destination of {plan.member_name!r} has {to.size} bytes, and its ranges need {plan.destination_bytes}")
    start = members.extent(plan.member_name)[0]
    members.copy(to.ptr, [(start + source, target, size) for source, target, size in plan._ranges])
