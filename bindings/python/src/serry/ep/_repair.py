"""Repair and rebalancing of a buffer's experts, in the program's own weight tensors. The decisions are made in Go (ep/elastic)."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import itertools
import os
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from ctypes import POINTER, c_char_p, c_int, c_int32, c_int64, c_uint32, c_uint64, c_void_p
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch.distributed import DistBackendError

from .._tracing import Group, public, span
from . import _abi, _checks, _loader, _streams
from ._base import BufferBase
from ._channel import Layers
from ._errors import Deadlock, reason

_MAX_LAYERS, _MAX_TENSORS = 1 << 12, 64
_Write = ctypes.CFUNCTYPE(None, c_void_p)


class _Array(ctypes.Structure):
    _fields_ = [("data", c_void_p), ("slot_bytes", c_uint64)]


class _Config(_abi._Sized):
    _fields_ = [
        *_abi._fields(c_uint32, "layers experts slots arrays replicas loaded_count"),
        ("rebalance_every", c_int32),
        ("weights", POINTER(_Array)),
        ("loaded", POINTER(c_int32)),
        ("format", c_char_p),
        ("bytes_per_second", c_int64),
        *_abi._fields(c_uint64, "primary_only weights_version avoid_slow_ranks"),
        ("load", _loader.Function),
        ("load_arg", c_void_p),
    ]


class _Status(_abi._Sized):
    _fields_ = [
        *_abi._fields(c_uint32, "changed missing survives_rank survives_host busy"),
        *_abi._fields(c_uint64, "version fetched_bytes planned_bytes no_room"),
    ]


@functools.cache
def _library() -> ctypes.CDLL:
    library = _abi.load()
    functions: dict[str, list[Any]] = {
        "new": [POINTER(_Config), POINTER(c_uint64)],
        "sync": [POINTER(_Status)],
        "derive": [c_uint32, POINTER(_abi.Config), POINTER(c_uint64)],
        "slots": [c_uint32, POINTER(c_int32)],
        "planned": [c_uint32, POINTER(c_int32)],
        "rewrite": [c_uint64, _Write, c_void_p],
        "speeds": [POINTER(c_uint32), c_uint32],
        "drain": [POINTER(c_uint32)],
        "close": [],
    }
    for name, arguments in functions.items():
        function = getattr(library, f"serry_elastic_{name}")
        function.restype, function.argtypes = c_int, [c_uint64, *arguments, POINTER(_abi.Error)]
    return library


class NoRoom(RuntimeError):
    """The other ranks cannot take over the experts of a rank that has called :meth:`Repair.drain`."""


class RepairStatus(NamedTuple):
    """The outcome of :meth:`Repair.sync`. It is equal on all ranks, except for changed on a rank that has just joined.

    Its attribute no_room says that the active ranks have too few slots for the missing experts. That is not a part of the tuple.
    """

    version: int
    """Counts the placements."""
    changed: bool
    """This call has changed the placement."""
    missing: int
    """The experts of all layers that no active rank holds."""
    survives_rank: bool
    """No expert would be missing after the loss of any one more rank."""
    survives_host: bool
    """The same for any one host."""
    busy: bool
    """Plans, loads or copies are under way. They take effect in a later sync, so go on calling it, also without steps."""
    fetched_bytes: int
    planned_bytes: int

    @property
    def no_room(self) -> bool:
        return isinstance(self, _StatusWithoutRoom)


class _StatusWithoutRoom(RepairStatus):
    """Programs unpack a RepairStatus, so it cannot get another field."""

    def __repr__(self) -> str:
        return repr(RepairStatus(*self)).removesuffix(")") + ", no_room=True)"


@dataclass
class _Layer:
    """What is cached of one layer's placement."""

    slots: list[int] | None = None
    derived: Layers = field(default_factory=dict)
    local: dict[int, list[int]] = field(default_factory=dict)


@public("serry.ep.Repair")
class Repair:
    """Keeps every expert on several live ranks, and the loads balanced, by copying weights between the ranks in the background.

    All ranks make it together, after the buffer, and a replacement makes the same call. From then on the program must not write to the
    weights, except in :meth:`rewrite`: other ranks read them, and spare slots are filled at any time. Nor may it move their memory.

    Args:
        buffer: one that knows its number of experts.
        weights: for each layer, a tensor or a sequence of tensors, each contiguous and [slots, ...]. They may be on one GPU.
            An expert has the same slot in all tensors of its layer. The number of slots may differ between ranks.
            With 0, the rank only sends tokens.
        loaded: the experts that the first slots of every layer hold already. By default these are buffer.local_experts() at the start,
            and none on a rank without slots, or on a replacement, which fetches its experts from the other ranks.
            With load, pass an empty list: the ranks then load in the background, so that a slow one is not late.
        replicas: how many replicas of each expert to keep, as far as the slots allow.
        bytes_per_second: the most that this rank fetches.
        rebalance_every: after how many calls of :meth:`sync` the loads are examined. None: only when the ranks change.
        primary_only: one replica of each expert gets all its rows, so that only one rank reads its weights. That is faster with few rows
            for each expert, but replicas then share no load. It must be equal on all ranks.
        weights_version: identifies the contents of the weights, for :meth:`rewrite`. It must be equal on all ranks.
        avoid_slow_ranks: most rows of a slow rank go to other replicas. It must be equal on all ranks.
        load: load(layer, expert, slot) reads an expert from storage into that slot of the layer's tensors. It is called for experts
            that no live rank holds, on another thread and while steps run, and must not use serry. With it, the ranks need only
            enough slots to hold each expert once. Weights that differ from those that the ranks have served are not used.
            All ranks give one, or none.
    """

    _handle, _synced = 0, False
    _loading: _loader.Loader | None = None

    def __init__(
        self,
        buffer: BufferBase,
        weights: Sequence[torch.Tensor | Sequence[torch.Tensor]],
        *,
        loaded: Sequence[int] | None = None,
        replicas: int = 2,
        bytes_per_second: int = 128 << 20,
        rebalance_every: int | None = 1000,
        primary_only: bool = False,
        weights_version: int = 0,
        avoid_slow_ranks: bool = False,
        load: Callable[[int, int, int], object] | None = None,
    ) -> None:
        self._buffer, self._channel, self._pid = buffer, buffer._channel, os.getpid()
        self._status, self._layers = _Status(), list[_Layer]()
        joining, buffer._inherits_repair = buffer._inherits_repair, False
        self._joining = joining
        try:
            try:
                if self._channel.derive is not None:
                    raise ValueError("buffer has a Repair already")
                if buffer.num_experts is None:
                    raise ValueError("buffer must be made with num_experts or placement")
                buffer._refuse_if_captured("a Repair")
                tensors = _checked(weights)
                starts_empty = joining or not len(tensors[0][0])
                self._streams = _streams.Streams(self._channel, itertools.chain(*tensors))
                held = ([] if starts_empty else buffer.local_experts()) if loaded is None else loaded
                config = _configure(tensors, buffer.num_experts, held)
                config.replicas = _checks.number("replicas", replicas, 2, 1024)
                config.bytes_per_second = _checks.number("bytes_per_second", bytes_per_second, 1, 1 << 62)
                if load is not None:
                    self._loading = _loader.Loader(self._streams.for_loads(load), weakref.WeakMethod(self._drop))
                    config.load = self._loading.function
                config.primary_only = bool(primary_only)
                config.avoid_slow_ranks = bool(avoid_slow_ranks)
                config.weights_version = _checks.number("weights_version", weights_version, 0, (1 << 64) - 1)
                config.rebalance_every = -1 if rebalance_every is None else _checks.number("rebalance_every", rebalance_every, 1)
            except ValueError as error:
                if joining:
                    raise ValueError(f"serry.ep: rank {buffer.rank} cannot take over its experts: {reason(error)}") from None
                buffer._refuse(error)
            if not joining:
                buffer._agree()
            # It also keeps the memory after a change of a parameter's data.
            self._memory = _checks.Addresses((f"weights[{i}][{j}]", t) for i, layer in enumerate(tensors) for j, t in enumerate(layer))
            self._experts, self._layers = config.experts, [_Layer() for _ in tensors]
            self._streams.publish()
            self._handle = self._channel.make(_library().serry_elastic_new, self._channel.handle, config)
            buffer._repair = weakref.ref(self)
            self._channel.forget(self._channel.layers)
            self._channel.derive = _unselected
            buffer._bequeath()
            if not joining:
                self.sync()  # so that bad weights fail here
            self._synced = False
        except BaseException:
            self._drop()
            if joining:
                buffer._give_up()
            else:
                with contextlib.suppress(DistBackendError):
                    buffer._bequeath()
            raise

    def _place(self) -> tuple[Group, int]:
        return self._channel._place()

    @span("repair")
    def sync(self) -> RepairStatus:
        """Puts finished copies into service, on all ranks at once. It is collective and small, and never waits for a copy.

        Call it between steps: after each :func:`serry.boundary`, before the next step. Then call :meth:`select` again.
        """
        s = self._status
        self._channel.steps.drain()
        if self._handle and (name := self._memory.moved()):
            self._drop()  # so that no copy uses the freed memory
            raise ValueError(f"serry.ep: the memory of {name} has moved, as after share_memory() or resize_(), so the Repair is closed")
        self._streams.publish()
        try:
            self._channel.call(_library().serry_elastic_sync, self._open(), s)
        except ValueError as error:
            if self._joining and not s.version:  # the others go on without this replacement
                self._drop()
                self._buffer._give_up()
            raise ValueError(f"serry.ep: {reason(error).removeprefix('elastic: ')}") from None
        except Deadlock as error:
            raise DistBackendError(f"serry.ep: all ranks must call Repair.sync between the same two steps ({reason(error)})") from None
        self._synced = True
        if s.changed:
            self._unselect()
            self._buffer.group_size = self._channel.backend.ranks
        flags = bool(s.survives_rank), bool(s.survives_host), bool(s.busy)
        kind = _StatusWithoutRoom if s.no_room else RepairStatus
        return kind(s.version, bool(s.changed), s.missing, *flags, s.fetched_bytes, s.planned_bytes)

    def select(self, layer: int = 0) -> list[int]:
        """Makes the buffer's next dispatches those of a layer, and returns the slot of each of buffer.local_experts(). It is local.

        If there are several layers, those dispatches carry its number, unless they are given another.
        """
        layer = _checks.number("serry.ep: layer", layer, 0, len(self._layers) - 1)
        if not self._synced:
            raise ValueError("serry.ep: call Repair.sync before Repair.select, and again after each serry.boundary")
        channel, cached, handle = self._channel, self._layers[layer], self._open()
        self._streams.note()
        if cached.slots is None:
            slots = (c_int32 * self._experts)()
            channel.call(_library().serry_elastic_slots, handle, layer, slots)
            cached.slots = [slot for slot in slots if slot >= 0]
        channel.layers, self._buffer._local = cached.derived, cached.local
        channel.derive = functools.partial(channel.make, _library().serry_elastic_derive, handle, layer)
        return list(cached.slots)

    def _planned(self, layer: int) -> list[int]:
        """Returns the experts of a layer that the plan in progress gives to this rank."""
        flags = (c_int32 * self._experts)()
        self._channel.call(_library().serry_elastic_planned, self._open(), layer, flags)
        return [expert for expert, flag in enumerate(flags) if flag]

    def speeds(self) -> list[int]:
        """Returns the speed of each rank's experts in percent: 100 unless avoid_slow_ranks has found it slow.

        A lost rank has 0. The speeds are equal on all ranks, and change only in a :meth:`sync` that reports a change.
        """
        speeds = (c_uint32 * self._buffer.group_size)()
        self._channel.call(_library().serry_elastic_speeds, self._open(), speeds, len(speeds))
        return list(speeds)

    def drain(self) -> bool:
        """Asks the other ranks to take over this rank's experts, and returns whether they have. It never waits.

        Call it after each :meth:`sync`, and go on with the steps until it returns True. Then finish the steps in
        flight, and call :func:`serry.leave`. If all ranks drain, all get True after the same sync.

        It raises :class:`NoRoom` if the others lack the room, and this rank still serves. The request ends with
        that, unless it is repeated after the next sync.
        """
        done = c_uint32()
        try:
            self._channel.call(_library().serry_elastic_drain, self._open(), done)
        except ValueError as error:
            raise NoRoom(f"serry.ep: {reason(error).removeprefix('elastic: ')}") from None
        return bool(done.value)

    def rewrite(self, weights_version: int, write: Callable[[], None]) -> None:
        """Calls write, which puts another version of the weights into the slots that :meth:`select` gave. It must not use this object.

        All ranks call it between the same two steps, and then :meth:`sync`. Copies of the old version are discarded, and a replacement
        with another version is refused. From then on, load must give the new version.
        If write raises an exception, this rank becomes a lost rank.
        """
        version, errors = _checks.number("serry.ep: weights_version", weights_version, 0, (1 << 64) - 1), list[BaseException]()

        def guarded(_: int | None) -> None:
            try:
                write()
                self._streams.finish()
            except BaseException as error:
                errors.append(error)

        self._channel.steps.drain()
        self._synced = False
        self._channel.call(_library().serry_elastic_rewrite, self._open(), version, _Write(guarded), None)
        if errors:
            self._drop()
            raise errors.pop()

    def close(self) -> None:
        """Ends the copies and gives the weights back, as dropping this object does. For ranks that go on, this one is a lost rank."""
        if self._handle and self._loading and self._loading.is_caller():  # closing waits for this call of load
            threading.Thread(target=self._drop).start()
        elif self._handle:
            placed, handle, self._handle = bool(self._status.version), self._handle, 0
            try:
                self._unselect()
            finally:
                self._channel.derive = None
                if placed:  # the slots no longer hold the experts of the buffer's own placement
                    self._channel.close()
                self._channel.call(_library().serry_elastic_close, handle)

    def _drop(self) -> None:
        if self._handle and not sys.is_finalizing() and os.getpid() == self._pid:
            with contextlib.suppress(DistBackendError):
                self.close()

    __del__ = _drop

    def _open(self) -> int:
        if not self._handle:
            raise RuntimeError("serry.ep: the Repair was closed")
        return self._handle

    def _unselect(self) -> None:
        for layer in self._layers:
            self._channel.forget(layer.derived)
        self._layers = [_Layer() for _ in self._layers]
        self._channel.layers, self._channel.derive, self._buffer._local = {}, _unselected, {}


def _unselected(_: _abi.Config) -> int:
    raise ValueError("no layer is selected: call Repair.select after Repair.sync")


def _checked(weights: Any) -> list[list[torch.Tensor]]:
    """Returns the tensors of each layer."""
    if not isinstance(weights, Sequence) or not 1 <= len(weights) <= _MAX_LAYERS:
        raise ValueError(f"weights must be a list of 1 to {_MAX_LAYERS} layers, each a tensor or a list of tensors")
    layers = [list(layer) if isinstance(layer, Sequence) else [layer] for layer in weights]
    for i, layer in enumerate(layers):
        if not 1 <= len(layer) <= _MAX_TENSORS or len(layer) != len(layers[0]):
            raise ValueError(f"weights[{i}] has {len(layer)} tensors, but all layers need the same number, from 1 to {_MAX_TENSORS}")
        for j, t in enumerate(layer):
            if not isinstance(t, torch.Tensor) or not (t.is_cpu or t.is_cuda) or t.layout != torch.strided:
                found = f"on {t.device} with the layout {t.layout}" if isinstance(t, torch.Tensor) else f"a {type(t).__name__}"
                raise ValueError(f"weights[{i}][{j}] must be a dense tensor in host or CUDA memory, but is {found}")
            if not t.dim() or 0 in t.shape[1:] or not t.is_contiguous():
                found = f"the shape {list(t.shape)} and the strides {t.stride()}"
                raise ValueError(f"weights[{i}][{j}] must be contiguous and [slots, ...], but has {found}")
            if _checks.plain(f"weights[{i}][{j}]", t) is not t:
                raise ValueError(f"weights[{i}][{j}] must be a plain tensor, but is a {type(t).__name__} that wraps another")
            if len(t) != len(layers[0][0]):
                raise ValueError(f"weights[{i}][{j}] has {len(t)} slots, but weights[0][0] has {len(layers[0][0])}")
    if len(gpus := {str(t.device) for layer in layers for t in layer if t.is_cuda}) > 1:
        raise ValueError(f"weights must be on one GPU, but are on {sorted(gpus)}")
    spans = sorted((t.data_ptr(), t.nbytes, i, j) for i, layer in enumerate(layers) for j, t in enumerate(layer))
    for (start, size, i, j), (following, _, k, n) in itertools.pairwise(spans):
        if start + size > following:
            raise ValueError(f"weights[{i}][{j}] and weights[{k}][{n}] share memory, but each layer moves its experts by itself")
    return layers


def _configure(layers: list[list[torch.Tensor]], experts: int, loaded: Any) -> _Config:
    slots = len(layers[0][0])
    try:
        ids = [_checks.number("each expert in loaded", e, 0, experts - 1) for e in loaded]
    except TypeError:
        raise ValueError(f"loaded must be a list of experts, but is {loaded!r}") from None
    if len(set(ids)) != len(ids):
        raise ValueError(f"loaded must name each expert once, but is {ids}")
    if len(ids) > slots:
        raise ValueError(f"weights has {slots} slots, but this rank holds {len(ids)} experts: add slots, or use fewer replicas")
    arrays = [_Array(t.data_ptr(), t.nbytes // max(slots, 1)) for layer in layers for t in layer]
    config = _Config(layers=len(layers), experts=experts, slots=slots, arrays=len(layers[0]), loaded_count=len(ids))
    config.weights, config.loaded = (_Array * len(arrays))(*arrays), (c_int32 * len(ids))(*ids)
    formats = (", ".join(f"{str(t.dtype).removeprefix('torch.')} {list(t.shape[1:])}" for t in layer) for layer in layers)
    config.format = "; ".join(f"{len(list(run))} x ({text})" for text, run in itertools.groupby(formats)).encode()[:4096]
    return config
