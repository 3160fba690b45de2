"""Dicts of lists, arrays and tensors in the store: the part of Mooncake's module with which Miles passes rollout data."""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ._store import codes, structured
from .store import MooncakeDistributedStore, ReplicateConfig

__all__ = ["FieldSchema", "MooncakeBundleTransfer", "export_ref", "import_ref"]

_HANDLE_TYPE = "serry_structured_ref"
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
class _Ref:
    key: str


def export_ref(ref: _Ref) -> dict[str, Any]:
    """Returns a reference as plain JSON data, for another process."""
    return {"type": _HANDLE_TYPE, "version": 1, "key": ref.key}


def import_ref(handle: Mapping[str, Any] | _Ref) -> _Ref:
    """Is the inverse of export_ref."""
    if isinstance(handle, _Ref):
        return handle
    if not isinstance(handle, Mapping) or (handle.get("type"), handle.get("version")) != (_HANDLE_TYPE, 1) or "key" not in handle:
        raise ValueError("the handle is not a result of serry's export_ref; all processes must use serry-mooncake")
    return _Ref(handle["key"])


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


def _unpack(value: Any, lists: list[bool] | None) -> Any:
    return value if lists is None else [row.tolist() if is_list else row for row, is_list in zip(value, lists, strict=True)]


def _check_type(kind: str) -> None:
    if kind != "dict":
        raise NotImplementedError(f'serry stores structured objects only with type="dict", not {kind!r}')


class MooncakeBundleTransfer:
    """Stores each dict as one object. The store stripes large objects itself, so chunk sizes and buffer_pool have no effect."""

    def __init__(
        self, store: MooncakeDistributedStore, key_prefix: str = "bundle", default_chunk_bytes: int = 64 << 20, buffer_pool: object = None
    ) -> None:
        self.store, self.key_prefix = store, key_prefix

    def put(
        self,
        data: Mapping[str, Any],
        *,
        type: str = "dataproto",
        namespace: str = "default",
        partition: str = "default",
        stage: str = "default",
        chunk_bytes: int | None = None,
        config: ReplicateConfig | None = None,
        field_schemas: Mapping[str, FieldSchema] | None = None,
    ) -> _Ref:
        """Stores a dict under a new key. Raises RuntimeError with the store's code if that fails."""
        _check_type(type)
        if not isinstance(data, Mapping):
            raise TypeError(f"expected a dict, got {data.__class__.__name__}")
        parts = structured.encode({name: _pack(name, value, (field_schemas or {}).get(name)) for name, value in data.items()})
        key = f"{self.key_prefix}/{namespace}/{partition}/{stage}/{uuid.uuid4().hex}"
        if code := self.store.put_parts(key, *parts, config=config):
            raise RuntimeError(f"cannot store {key!r}: error {code}; the log has the reason")
        return _Ref(key)

    def get(self, ref: Mapping[str, Any] | _Ref, *, type: str = "dataproto") -> dict[str, Any]:
        """Returns a stored dict. Raises RuntimeError if it has been removed or evicted, or cannot be read."""
        _check_type(type)
        key = import_ref(ref).key
        if (stored := self.store.get_buffer(key)) is None:
            missing = self.store.get_size(key) == codes.OBJECT_NOT_FOUND
            raise RuntimeError(f"cannot read {key!r}: " + ("it has been removed or evicted" if missing else "the log says why"))
        return {name: _unpack(*packed) for name, packed in structured.decode(stored).items()}

    def cleanup_dataproto(self, ref: Mapping[str, Any] | _Ref) -> None:
        """Removes a stored dict, if it is still there."""
        key = import_ref(ref).key
        if (code := self.store.remove(key, force=True)) not in (0, codes.OBJECT_NOT_FOUND):
            raise RuntimeError(f"cannot remove {key!r}: error {code}; the log has the reason")

    @staticmethod
    def release_result(result: object) -> None:
        """Does nothing: a result's memory is freed with its last reference."""
