"""Structured objects in the store: bundles of named arrays, and the batches (DataProto) and dicts in which RL trainers pass rollouts."""

from __future__ import annotations

import collections
import dataclasses
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np

from ._store import codes, structured
from ._store.bundles import (
    DEFAULT_BUNDLE_CHUNK_BYTES,
    STRUCTURED_FIELD_SPECS_KEY,
    BundleCalls,
    BundleTransferPolicy,
    PreparedRangeLayoutChanged,
    PreparedStructuredMemberRanges,
    RemoteBundleRef,
    StructuredMemberRange,
    StructuredMemberSlice,
    StructuredObjectPayload,
    StructuredObjectReadSpec,
    StructuredObjectResult,
    keys_of,
    raw_destination,
    storable,
    tensor_object_buffer,
)
from ._store.columns import MISSING, infer_structure
from ._store.members import MatrixReadPlan, plan_matrix_read
from .store import MooncakeDistributedStore, ReplicateConfig

__all__ = [
    "AUTO_PARALLEL_MIN_BYTES", "AUTO_PARALLEL_MIN_CHUNKS", "DATAPROTO_REF_HANDLE_TYPE", "DATAPROTO_REF_HANDLE_VERSION",
    "DEFAULT_BUNDLE_CHUNK_BYTES", "MAX_MATRIX_RANGES", "MISSING", "MISSING_OBJECT_ERROR", "STORAGE_GROUP_ID", "STRUCTURED_FIELD_SPECS_KEY",
    "BundleStore", "BundleTransferPolicy", "FieldSchema", "MatrixReadPlan", "MooncakeBundleTransfer", "MooncakeDataProtoRef",
    "PreparedRangeLayoutChanged", "PreparedStructuredMemberRanges", "RemoteBundleRef", "StructuredFieldLocation", "StructuredMemberRange",
    "StructuredMemberSlice", "StructuredObjectPayload", "StructuredObjectReadSpec", "StructuredObjectResult", "export_dataproto_ref",
    "export_ref", "import_dataproto_ref", "import_ref", "infer_structure", "is_dataproto_ref_handle", "plan_matrix_read",
    "raw_destination", "tensor_object_buffer",
]  # fmt: skip

BundleStore = MooncakeDistributedStore
DATAPROTO_REF_HANDLE_TYPE, DATAPROTO_REF_HANDLE_VERSION = "serry_structured_ref", 1
MISSING_OBJECT_ERROR = codes.OBJECT_NOT_FOUND
# Mooncake's values, for programs that import them. Nothing here depends on them.
AUTO_PARALLEL_MIN_BYTES, AUTO_PARALLEL_MIN_CHUNKS, MAX_MATRIX_RANGES, STORAGE_GROUP_ID = 64 << 20, 8, 4096, "storage_group_id"

_SECTIONS = "batch", "non_tensor_batch", "meta_info"
_CODECS = (
    "auto", "bytes_ragged", "json_ragged", "media_bytes", "media_list_ragged", "msgpack_ragged", "ndarray", "ragged_tensor",
    "ragged_tensor_dict", "typed_ragged",
)  # fmt: skip


@dataclass(frozen=True)
class FieldSchema:
    """How a field is stored. The codecs ndarray and typed_ragged convert it to metadata["dtype"]; the others keep it as it is."""

    codec: str
    nullable: bool = True
    metadata: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class StructuredFieldLocation:
    """The stage whose bundle has a field with a row for each sample."""

    stage: str
    member: str
    section: Literal["batch", "non_tensor_batch"]


@dataclass
class MooncakeDataProtoRef:
    """A stored batch or dict. The entries of a dict that have no rows are in its bundle, but not in field_index."""

    batch_size: int
    stage_refs: dict[str, RemoteBundleRef]
    field_index: dict[str, StructuredFieldLocation]
    meta_info: dict[str, Any]
    namespace: str = "default"
    partition: str = "default"
    global_indexes: list[int] | None = None
    encoded_non_tensor: dict[str, Any] = field(default_factory=dict)
    _dict_key: str | None = None  # of the object that holds a dict


Handle = MooncakeDataProtoRef | Mapping[str, Any]


def is_dataproto_ref_handle(value: Any) -> bool:
    return isinstance(value, Mapping) and value.get("type") == DATAPROTO_REF_HANDLE_TYPE


def _plain(value: Any) -> Any:
    if not hasattr(value, "tolist"):
        raise TypeError(f"a reference holds its meta_info as JSON, which cannot hold a {type(value).__name__}")
    return value.tolist()


def export_dataproto_ref(ref: MooncakeDataProtoRef) -> dict[str, Any]:
    """Returns a reference as plain JSON data, for another process."""
    handle = {
        "type": DATAPROTO_REF_HANDLE_TYPE, "version": DATAPROTO_REF_HANDLE_VERSION, "batch_size": ref.batch_size,
        "namespace": ref.namespace, "partition": ref.partition, "global_indexes": ref.global_indexes, "meta_info": ref.meta_info,
        "stage_refs": {stage: {"manifest_key": bundle.manifest_key, **bundle.manifest} for stage, bundle in ref.stage_refs.items()},
        "field_index": {name: dataclasses.asdict(location) for name, location in ref.field_index.items()},
    }  # fmt: skip
    if ref._dict_key:  # earlier releases read only "key", and must not miss appended fields
        handle["key" if _all_keys(ref) == [ref._dict_key] else "dict_key"] = ref._dict_key
    return dict(json.loads(json.dumps(handle, default=_plain)))


def import_dataproto_ref(handle: Handle) -> MooncakeDataProtoRef:
    """Is the inverse of export_dataproto_ref."""
    if isinstance(handle, MooncakeDataProtoRef):
        return handle
    try:
        if not is_dataproto_ref_handle(handle) or handle["version"] != DATAPROTO_REF_HANDLE_VERSION:
            raise TypeError
        key = handle.get("key") or handle.get("dict_key")
        if "stage_refs" not in handle:  # of an earlier release
            return MooncakeDataProtoRef(0, {"default": RemoteBundleRef(handle["key"], {})}, {}, {}, _dict_key=key)
        stages = {stage: _bundle(keys_of(bundle)) for stage, bundle in handle["stage_refs"].items()}
        fields = {name: StructuredFieldLocation(**location) for name, location in handle["field_index"].items()}
        rest = handle["namespace"], handle["partition"], handle["global_indexes"]
        return MooncakeDataProtoRef(handle["batch_size"], stages, fields, dict(handle["meta_info"]), *rest, _dict_key=key)
    except (TypeError, KeyError, AttributeError):
        raise ValueError("the handle is not a result of serry's export_ref; all processes must use serry-mooncake") from None


export_ref, import_ref = export_dataproto_ref, import_dataproto_ref


def _bundle(keys: list[str]) -> RemoteBundleRef:
    return RemoteBundleRef(keys[0], {"earlier_keys": keys[1:]} if keys[1:] else {})


def _all_keys(ref: Handle) -> list[str]:
    return [key for bundle in import_ref(ref).stage_refs.values() for key in keys_of(bundle)]


def _typed(value: Any, dtype: str | None) -> Any:
    if structured.is_tensor(value):
        value = value.detach().cpu()
        value = value.float() if value.is_floating_point() and value.element_size() < 4 else value  # NumPy has no bf16 or FP8
        value = value.numpy()
    return None if value is None else np.asarray(value, dtype)


def _pack(name: str, value: Any, schema: FieldSchema | None) -> tuple[Any, list[bool] | None]:
    """Returns what is stored of a field. If it is stored as rows of arrays, it also returns which of them come back as lists."""
    if schema is None or schema.codec == "auto":
        return value, None
    try:
        if schema.codec not in _CODECS:
            raise ValueError(f"the codecs are {', '.join(_CODECS)}")
        if not schema.nullable and any(row is None for row in value):
            raise ValueError("it has a row that is None, and is not nullable")
        if schema.codec not in ("ndarray", "typed_ragged"):
            return value, None
        rows = [_typed(row, schema.metadata.get("dtype")) for row in value]
        return rows, [row is not None and (schema.codec == "ndarray" or not isinstance(row, np.ndarray)) for row in value]
    except (TypeError, ValueError, OverflowError) as err:
        raise ValueError(f"cannot store the field {name!r} with the codec {schema.codec!r}: {err}") from None


def _check_type(kind: str) -> None:
    if kind not in ("dataproto", "dict"):
        raise ValueError(f'the type is {kind!r}; want "dataproto" or "dict"')


def _is_dense(value: Any) -> bool:
    return structured.is_tensor(value) or isinstance(value, np.ndarray) and value.dtype != object


def _row_count(value: Any) -> int | None:
    return len(value) if isinstance(value, list | tuple) or getattr(value, "ndim", 0) > 0 else None


def _sections(data: Any) -> list[dict[str, Any]]:
    """Returns batch, non_tensor_batch and meta_info of an object or a dict that has them. Any other dict is a batch."""
    if not isinstance(data, Mapping):
        if not any(hasattr(data, section) for section in _SECTIONS):
            raise TypeError(f"expected a dict, or an object with batch, non_tensor_batch and meta_info; got {type(data).__name__}")
        parts: list[Any] = [getattr(data, section, None) for section in _SECTIONS]
    elif all(name in _SECTIONS and (part is None or hasattr(part, "items")) for name, part in data.items()):
        parts = [data.get(section) for section in _SECTIONS]
    else:
        parts = [data, None, None]
    return [{} if part is None else {name: storable(value) for name, value in part.items()} for part in parts]


def _dict_sections(data: Mapping[str, Any], schemas: Mapping[str, FieldSchema]) -> tuple[int, dict[str, Any]]:
    """Returns the number of samples in a flat dict, and the section of each entry that has a row for each. That number is the length
    of the entries whose schema names such a section, or else of the arrays and tensors, or else of the lists."""
    named = {name: schema.metadata["section"] for name, schema in schemas.items() if name in data and schema.metadata.get("section")}
    counts = {n: count for n, value in data.items() if (count := _row_count(value)) is not None and named.get(n) != "meta_info"}
    deciding = [n for n in counts if n in named] or [n for n in counts if _is_dense(data[n])] or list(counts)
    size = collections.Counter(counts[n] for n in deciding).most_common(1)[0][0] if deciding else 0
    fields = [n for n in counts if counts[n] == size and isinstance(n, str) and (n in named or not named or _is_dense(data[n]))]
    return size, {n: named.get(n) or ("batch" if _is_dense(data[n]) else "non_tensor_batch") for n in fields}


def _chosen(ref: MooncakeDataProtoRef, fields: Sequence[str] | None, *by_section: Sequence[str] | None) -> list[str]:
    given = [names for names in by_section if names is not None]
    if fields is not None and given:
        raise ValueError("give fields, or batch_fields and non_tensor_fields, but not both")
    names = [name for names in given for name in names] if given else list(ref.field_index if fields is None else fields)
    if missing := [name for name in names if name not in ref.field_index]:
        raise KeyError(f"there is no field {missing[0]!r} with a row for each sample; there are {list(ref.field_index)}")
    return names


class MooncakeBundleTransfer(BundleCalls):
    """Also stores batches and dicts. Each put or append is one object, of which a get fetches only the fields and rows that it needs."""

    def put(
        self, data: Any, *, type: str = "dataproto", namespace: str = "default", partition: str = "default", stage: str = "default",
        chunk_bytes: int | None = None, policy: BundleTransferPolicy | None = None, config: ReplicateConfig | None = None,
        field_schemas: Mapping[str, FieldSchema] | None = None,
    ) -> MooncakeDataProtoRef:  # fmt: skip
        """Stores a batch, or with type="dict" any dict, under a new key. Raises RuntimeError with the store's code if that fails."""
        _check_type(type)
        schemas = field_schemas or {}
        if type == "dataproto":
            empty = MooncakeDataProtoRef(0, {}, {}, {}, namespace, partition)
            return self._append(empty, data, stage, False, schemas, config, chunk_bytes, policy)
        if not isinstance(data, Mapping):
            raise TypeError(f"expected a dict, got {data.__class__.__name__}")
        data = {name: storable(value) for name, value in data.items()}
        pairs = {name: _pack(name, value, schemas.get(name)) for name, value in data.items()}
        bundle = self._put(f"{namespace}/{partition}/{stage}", pairs, config, chunk_bytes, policy)
        size, sections = _dict_sections(data, schemas)
        fields = {name: StructuredFieldLocation(stage, name, section) for name, section in sections.items()}
        return MooncakeDataProtoRef(size, {stage: bundle}, fields, {}, namespace, partition, _dict_key=bundle.manifest_key)

    def put_dataproto(
        self, data: Any, *, namespace: str = "default", partition: str = "default", stage: str = "default", chunk_bytes: int | None = None,
        policy: BundleTransferPolicy | None = None, field_schemas: Mapping[str, FieldSchema] | None = None,
        config: ReplicateConfig | None = None,
    ) -> MooncakeDataProtoRef:  # fmt: skip
        empty = MooncakeDataProtoRef(0, {}, {}, {}, namespace, partition)
        return self._append(empty, data, stage, False, field_schemas or {}, config, chunk_bytes, policy)

    def append_dataproto_fields(
        self, ref: Handle, data: Any, *, stage: str, overwrite: bool = False, chunk_bytes: int | None = None,
        policy: BundleTransferPolicy | None = None, field_schemas: Mapping[str, FieldSchema] | None = None,
        config: ReplicateConfig | None = None,
    ) -> MooncakeDataProtoRef:  # fmt: skip
        """Returns a reference that also has the fields of data. ref stays readable until either is cleaned up."""
        return self._append(import_ref(ref), data, stage, overwrite, field_schemas or {}, config, chunk_bytes, policy)

    def _append(
        self, ref: MooncakeDataProtoRef, data: Any, stage: str, overwrite: bool, schemas: Mapping[str, FieldSchema],
        config: ReplicateConfig | None, *tuning: object,
    ) -> MooncakeDataProtoRef:  # fmt: skip
        batch, others, meta_info = _sections(data)
        ref = dataclasses.replace(ref, meta_info=ref.meta_info | meta_info)
        if not (values := batch | others):
            return ref
        counts = {name: _row_count(value) for name, value in values.items()}
        size = ref.batch_size if ref.field_index else next(iter(counts.values()))
        if size is None or set(counts.values()) != {size}:
            raise ValueError(f"each field needs a row for each of {size} samples, but their lengths are {counts}")
        if twice := batch.keys() & others.keys() or (not overwrite and values.keys() & ref.field_index.keys()):
            raise ValueError(f"the fields {sorted(twice)} exist already, or are in two sections")
        pairs = {name: _pack(name, value, schemas.get(name)) for name, value in values.items()}
        keys = keys_of(self._put(f"{ref.namespace}/{ref.partition}/{stage}", pairs, config, *tuning))
        stages = ref.stage_refs | {stage: _bundle(keys + (keys_of(ref.stage_refs[stage]) if stage in ref.stage_refs else []))}
        fields = {name: StructuredFieldLocation(stage, name, "batch" if name in batch else "non_tensor_batch") for name in values}
        return dataclasses.replace(ref, batch_size=size, stage_refs=stages, field_index=ref.field_index | fields)

    def get(
        self, ref: Handle, *, type: str = "dataproto", fields: Sequence[str] | None = None, batch_fields: Sequence[str] | None = None,
        non_tensor_fields: Sequence[str] | None = None, meta_info_keys: Sequence[str] | None = None, data_cls: Any = None,
        destinations: Mapping[str, Any] | None = None, rows: slice | StructuredMemberSlice | Sequence[int] | None = None,
        batch_slices: Mapping[str, slice] | None = None,
    ) -> Any:  # fmt: skip
        """Returns the chosen fields and rows, and with batch_slices only some columns of matrices. The result is a flat dict, a dict of
        the three sections, or a data_cls. Raises RuntimeError if an object has been removed or evicted, or cannot be read."""
        _check_type(type)
        ref, columns, to = import_ref(ref), batch_slices or {}, destinations or {}
        names = _chosen(ref, fields, batch_fields, non_tensor_fields)
        rows = rows._rows() if isinstance(rows, StructuredMemberSlice) else rows
        if unread := columns.keys() - names:
            raise KeyError(f"batch_slices has {sorted(unread)}, which are not among the chosen fields")
        if rows is not None and not ref.field_index:
            raise ValueError("the reference has no field with rows")
        wanted = {ref.field_index[name].stage for name in names}
        stages = {s: self._open(bundle) for s, bundle in ref.stage_refs.items() if s in wanted or ref._dict_key in keys_of(bundle)}
        values = {name: stages[ref.field_index[name].stage][name].read(name, rows, columns.get(name), to.get(name)) for name in names}
        stored = {name: members for stage in stages.values() for name, members in stage.items()}
        meta_names = [name for name in stored if name not in ref.field_index] + list(ref.meta_info)
        meta_names = [name for name in meta_names if meta_info_keys is None or name in meta_info_keys]
        meta_info = {name: ref.meta_info[name] if name in ref.meta_info else stored[name].read(name) for name in meta_names}
        if type == "dict":
            if twice := values.keys() & meta_info.keys():
                raise ValueError(f'{sorted(twice)} are both fields and meta_info, so they need type="dataproto"')
            flat = values | meta_info
            return {name: flat[name] for name in stored if name in flat} | flat
        batch = {name: value for name, value in values.items() if ref.field_index[name].section == "batch"}
        others = {n: v if hasattr(v, "ndim") else np.fromiter(v, object, len(v)) for n, v in values.items() if n not in batch}
        if hasattr(data_cls, "from_dict"):
            return data_cls.from_dict(batch, others, meta_info=meta_info)
        return (data_cls or dict)(batch=batch, non_tensor_batch=others, meta_info=meta_info)

    def get_dataproto(
        self, ref: Handle, *, fields: Sequence[str] | None = None, batch_fields: Sequence[str] | None = None,
        non_tensor_fields: Sequence[str] | None = None, meta_info_keys: Sequence[str] | None = None, data_cls: Any = None,
        destinations: Mapping[str, Any] | None = None, rows: slice | StructuredMemberSlice | Sequence[int] | None = None,
        batch_slices: Mapping[str, slice] | None = None,
    ) -> Any:  # fmt: skip
        return self.get(
            ref, fields=fields, batch_fields=batch_fields, non_tensor_fields=non_tensor_fields, meta_info_keys=meta_info_keys,
            data_cls=data_cls, destinations=destinations, rows=rows, batch_slices=batch_slices,
        )  # fmt: skip

    def dataproto_manifest_view(self, ref: Handle) -> dict[str, Any]:
        """Describes the fields and stages without reading their values."""
        ref = import_ref(ref)
        stages = {stage: self._open(bundle) for stage, bundle in ref.stage_refs.items()}
        fields: dict[str, dict[str, Any]] = {"batch": {}, "non_tensor_batch": {}}
        for name, location in ref.field_index.items():
            fields[location.section][name] = dataclasses.asdict(location) | {"spec": stages[location.stage][name].describe(name)}
        return {
            "namespace": ref.namespace, "partition": ref.partition, "batch_size": ref.batch_size, "batch_fields": fields["batch"],
            "non_tensor_fields": fields["non_tensor_batch"], "meta_info_keys": list(ref.meta_info),
            "stages": {stage: {"manifest_key": bundle.manifest_key} for stage, bundle in ref.stage_refs.items()},
        }  # fmt: skip

    def cleanup_dataproto(self, ref: Handle) -> None:
        """Removes all stages, if they are still there."""
        self._remove(_all_keys(ref))

    def cleanup_dataproto_append(self, previous: Handle, appended: Handle) -> None:
        """Removes what was appended to previous, which stays readable."""
        self._remove(set(_all_keys(appended)) - set(_all_keys(previous)))
