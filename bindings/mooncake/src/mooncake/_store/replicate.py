"""ReplicateConfig: the options of a put."""

from __future__ import annotations

import enum
import operator
import struct
from collections.abc import Sequence
from typing import Any

from _serry_plugin import variables

from .._variables import warn_once
from . import codes

MAX_SOFT_PIN_MS = 604_800_000

_REPLACE, _KEEP_LEASED = 1, 2
_KEEP_PIN, _NO_PIN, _SOFT_PIN, _HARD_PIN = range(4)
_WORDS = struct.Struct("6Q")  # see mooncake.h

KEEP_LEASED = _WORDS.pack(_KEEP_LEASED, 0, 0, 0, 0, 0)


class SoftPinAction(enum.IntEnum):
    """What a put does to the soft pin of its key."""

    PRESERVE = 0
    ENABLE = 1
    DISABLE = 2


class ObjectDataType(enum.IntEnum):
    """A hint at what a value holds. It has no effect."""

    UNKNOWN = 0
    KVCACHE = 1
    TENSOR = 2
    WEIGHT = 3
    SAMPLE = 4
    ACTIVATION = 5
    GRADIENT = 6
    OPTIMIZER_STATE = 7
    METADATA = 8
    GENERAL = 9


def _count(value: Any) -> int:
    if not 0 <= (number := operator.index(value)) < 2**64:
        raise TypeError(f"{number} is not an integer from 0 to 2**64 - 1")
    return number


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError(f"expected a str, got {type(value).__name__}")
    return value


def _texts(values: Any) -> list[str]:
    if isinstance(values, str | bytes):
        raise TypeError("expected a list of str")
    return [_text(value) for value in values]


def _optional_list(values: Any) -> list[Any] | None:
    if isinstance(values, str | bytes):
        raise TypeError("expected a list or None")
    return None if values is None else list(values)


def _default_replicas() -> int:
    text = variables.text("SERRY_STORE_REPLICAS").removeprefix("+")
    return int(text) if text.isdecimal() else 1  # setup refuses any other value


_CONVERTERS: dict[str, Any] = {
    "replica_num": _count,
    "nof_replica_num": _count,
    "dfs_replica_num": _count,
    "soft_pin_action": SoftPinAction,
    "soft_pin_ttl_ms": lambda value: None if value is None else _count(value),
    "with_hard_pin": bool,
    "preferred_segments": _texts,
    "preferred_nof_segments": _texts,
    "preferred_segment": _text,
    "prefer_alloc_in_same_node": bool,
    "data_type": ObjectDataType,
    "group_ids": lambda values: None if values is None else _texts(values),
    "session_ids": _optional_list,
    "residency_affinity_ids": _optional_list,
    "preferred_hca_names": _optional_list,
    "per_key_preferred_hca_names": _optional_list,
}
# The fields that are ignored with a warning, and why.
_IGNORED = {
    "preferred_nof_segments": "the master chooses the block devices",
    "prefer_alloc_in_same_node": "the master chooses the segments; see preferred_segment, and its allocation_strategy local_first",
    "session_ids": "objects belong to no session; group_ids makes them count as used, and be evicted, together",
    "residency_affinity_ids": "objects are placed one by one; see preferred_segment and group_ids",
    **dict.fromkeys(["preferred_hca_names", "per_key_preferred_hca_names"], "each slice takes the path that would finish it first"),
}


class ReplicateConfig:
    """Replicas, pins, preferred segments and groups. The default of replica_num is SERRY_STORE_REPLICAS, or 1."""

    __slots__ = (*_CONVERTERS, "_packed")
    _packed: tuple[list[str], bytes, bytes] | None

    def __init__(self) -> None:
        self.replica_num = _default_replicas()
        self.nof_replica_num = self.dfs_replica_num = 0
        self.soft_pin_action = SoftPinAction.PRESERVE
        self.soft_pin_ttl_ms: int | None = None
        self.with_hard_pin = self.prefer_alloc_in_same_node = False
        self.preferred_segments: list[str] = []
        self.preferred_nof_segments: list[str] = []
        self.preferred_segment = ""
        self.data_type = ObjectDataType.UNKNOWN
        self.group_ids: list[str] | None = None
        self.session_ids = self.residency_affinity_ids = self.preferred_hca_names = self.per_key_preferred_hca_names = None

    def __setattr__(self, name: str, value: Any) -> None:
        convert = _CONVERTERS.get(name)
        object.__setattr__(self, name, convert(value) if convert else value)
        if name in _IGNORED and getattr(self, name):
            warn_once(f"ReplicateConfig.{name}", _IGNORED[name])
        if name != "group_ids":
            object.__setattr__(self, "_packed", None)

    @property
    def with_soft_pin(self) -> bool:
        """The form of soft_pin_action in earlier releases of Mooncake. False is PRESERVE."""
        return self.soft_pin_action == SoftPinAction.ENABLE

    @with_soft_pin.setter
    def with_soft_pin(self, value: bool) -> None:
        self.soft_pin_action = SoftPinAction.ENABLE if value else SoftPinAction.PRESERVE

    def __str__(self) -> str:
        return "ReplicateConfig: { " + ", ".join(f"{name}: {getattr(self, name)!r}" for name in _CONVERTERS) + " }"


def _refusal(config: ReplicateConfig) -> int:
    if config.dfs_replica_num:
        return codes.failed("dfs_replica_num must be 0: serry has no DFS tier; use enable_ssd_offload", codes.DFS_UNAVAILABLE)
    if config.replica_num == config.nof_replica_num == 0:
        return codes.failed("replica_num or nof_replica_num must be at least 1")
    ttl = config.soft_pin_ttl_ms
    if ttl is not None and (config.soft_pin_action != SoftPinAction.ENABLE or ttl > MAX_SOFT_PIN_MS):
        return codes.failed(f"soft_pin_ttl_ms needs soft_pin_action ENABLE, and is at most {MAX_SOFT_PIN_MS}")
    return 0


def pack(config: ReplicateConfig, replace: bool) -> bytes | int:
    """Returns the options for the library, or the code that refuses them."""
    if not isinstance(config, ReplicateConfig):
        raise TypeError(f"config must be a ReplicateConfig, not {type(config).__name__}")
    packed = config._packed
    if packed is None or packed[0] != config.preferred_segments:  # that list may have been changed in place
        if code := _refusal(config):
            return code
        pin = {SoftPinAction.PRESERVE: _KEEP_PIN, SoftPinAction.ENABLE: _SOFT_PIN, SoftPinAction.DISABLE: _NO_PIN}[config.soft_pin_action]
        pin = _HARD_PIN if config.with_hard_pin else _NO_PIN if config.soft_pin_ttl_ms == 0 else pin
        names = "".join(f"{name}\0" for name in (config.preferred_segment, *config.preferred_segments) if name).encode()
        words = config.replica_num, config.nof_replica_num, pin, config.soft_pin_ttl_ms or 0, len(names)
        put, upsert = (_WORDS.pack(flags, *words) for flags in (0, _REPLACE))
        packed = list(config.preferred_segments), put + names, upsert + names
        object.__setattr__(config, "_packed", packed)
    return packed[2] if replace else packed[1]


def for_keys(config: ReplicateConfig | None, indices: Sequence[int]) -> ReplicateConfig | None:
    """Returns the config for a batch whose n-th key belongs to the group of key indices[n] of the original batch."""
    if config is None or config.group_ids is None:
        return config
    other = ReplicateConfig()
    for name in _CONVERTERS:
        setattr(other, name, getattr(config, name))
    other.group_ids = [config.group_ids[i] for i in indices]
    return other
