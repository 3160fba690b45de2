"""Weight updates from trainers to workers, which survive failures. The logic is in Go (internal/weights). See docs/guides/weights.md."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import json
import os
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from ctypes import POINTER, c_char_p, c_int64, c_uint32, c_uint64, c_void_p
from typing import Any, NamedTuple, Self

import torch
import torch.distributed as dist

from ._slices import MAX_DIMS, Slice, Tensors, check_memory, check_owned, key, slices_of
from .ep import _abi, _checks

__all__ = ["Disagreement", "NoHolder", "Publisher", "Receiver", "Slice", "Status"]

_TIMEOUT = 600.0
_NO_SWITCH = 1 << 62  # the vote of a rank that cannot switch


class NoHolder(RuntimeError):
    """No peer that answers has an intact copy of the version, or of a part of it."""


class Disagreement(RuntimeError):
    """The ranks of an instance have not all fetched the same version, so none has switched."""


class Status(NamedTuple):
    """The state of a :class:`Receiver`. A version of 0 is none."""

    fetching: int
    current: int
    staged: int
    vote: int
    """Stands for the version that this worker would have after a switch."""
    done_bytes: int
    total_bytes: int
    received_bytes: int
    """With deltas, fewer bytes are received than done."""


class _EngineConfig(_abi._Sized):
    _fields_ = [("only_tcp", c_uint32), *_abi._fields(c_char_p, "name listen metadata secret metrics tls_cert tls_key tls_ca")]


class _EngineInfo(_abi._Sized):
    _fields_ = [("reserved", c_uint32), *_abi._fields(c_char_p, "name address")]


class _Slice(ctypes.Structure):
    _fields_ = [
        *_abi._fields(c_char_p, "name type"),
        ("data", c_void_p),
        *_abi._fields(c_uint32, "element_bytes dims"),
        *_abi._fields(c_int64 * MAX_DIMS, "shape start extent"),
    ]


class _Config(_abi._Sized):
    _fields_ = [
        *_abi._fields(c_uint32, "rank ranks count"),
        ("slices", POINTER(_Slice)),
        ("peers", c_char_p),
        ("stall", c_int64),
        ("progress", c_uint64),
        *_abi._fields(c_char_p, "job run"),
    ]


class _Status(_abi._Sized):
    _fields_ = [("fetching", c_uint32), *_abi._fields(c_uint64, " ".join(Status._fields[1:]))]


#: By the codes of serry.h.
_ERRORS: dict[int, type[Exception]] = {1: ValueError, 5: ValueError, 7: Disagreement, 11: TimeoutError, 14: MemoryError, 25: NoHolder}


def _call(function: str, *arguments: Any) -> None:
    """Calls a function of the library. A plain int is passed as 64 bits."""
    error, typed = _abi.Error(), (c_uint64(a) if isinstance(a, int) else a for a in arguments)
    if code := getattr(_abi.load(), f"serry_{function}")(*typed, ctypes.byref(error)):
        raise _ERRORS.get(code, RuntimeError)(f"serry.weights: {error.text.decode(errors='replace').removeprefix('serry: ')}")


def _interruptibly(call: Callable[[], None]) -> None:
    """Runs a long call on another thread, so that Ctrl-C works."""
    outcome = Future[None]()

    def run() -> None:
        try:
            call()
            outcome.set_result(None)
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    outcome.result()


def _nanoseconds(name: str, seconds: float) -> int:
    if not isinstance(seconds, int | float) or not 0 < seconds <= 1e9:
        raise ValueError(f"serry.weights: {name} must be a positive number of seconds, but is {seconds!r}")
    return max(int(seconds * 1e9), 1)


def _number(name: str, value: int, least: int, bits: int = 63) -> int:
    if not isinstance(value, int) or not least <= value < 1 << bits:
        raise ValueError(f"serry.weights: {name} must be a whole number from {least} on, but is {value!r}")
    return value


def _addresses(peers: str | Iterable[str]) -> bytes:
    return (peers if isinstance(peers, str) else ",".join(peers)).encode()


def _label(name: str, value: str | int | None) -> bytes | None:
    if value is None:
        return None
    if not isinstance(value, str | int) or not (text := str(value).strip()) or "\0" in text:
        raise ValueError(f"serry.weights: {name} must be a name or a number, but is {value!r}")
    return text.encode()


def _settled(name: str, t: torch.Tensor) -> c_void_p:
    """Returns the address of a tensor, when the work in its GPU's current stream has ended."""
    check_memory(name, t)
    if not t.is_contiguous():
        raise ValueError(f"serry.weights: {name!r} must be contiguous")
    if t.is_conj() or t.is_neg():
        raise ValueError(f"serry.weights: {name!r} is a conjugated or negated view: pass the tensor that it is a view of")
    if not t.is_cpu:
        torch.accelerator.current_stream(t.device).synchronize()
    return c_void_p(t.data_ptr())


def _array(slices: list[tuple[str, Slice]], with_data: bool) -> ctypes.Array[_Slice]:
    array = (_Slice * len(slices))()
    for c, (name, (t, shape, start)) in zip(array, slices, strict=True):
        c.name, c.type, c.element_bytes, c.dims = name.encode(), str(t.dtype).removeprefix("torch.").encode(), t.itemsize, t.dim()
        c.shape[: t.dim()], c.start[: t.dim()], c.extent[: t.dim()] = shape, start, t.shape
        c.data = _settled(name, t) if with_data else None
    return array


def _places(slices: list[tuple[str, Slice]]) -> list[tuple[int, int, bool]]:
    """Returns what changes when tensors move, or their storage shrinks."""
    return [(s.tensor.data_ptr(), s.tensor.untyped_storage().nbytes(), s.tensor.is_contiguous()) for _, s in slices]


def _dtype(described: dict[str, Any]) -> torch.dtype:
    if not isinstance(dtype := getattr(torch, described["type"], None), torch.dtype):
        raise ValueError(f"serry.weights: {described['name']!r} has the type {described['type']!r}, which torch does not know")
    return dtype


def _close(pid: int, engine: int, handle: c_uint64) -> None:
    if os.getpid() == pid:
        if handle.value:
            _call("weights_close", handle)
        _call("engine_close", engine)


class _Node:
    address: str
    """What other nodes can have in their peers."""

    def __init__(self, slices: list[tuple[str, Slice]], config: _Config, peers: str | Iterable[str], stall: float, **engine: Any) -> None:
        array = _array(slices, with_data=not config.ranks)
        config.slices, config.count, config.peers, config.stall = array, len(array), _addresses(peers), _nanoseconds("stall", stall)
        if unknown := engine.keys() - {"listen", "secret", "tls_cert", "tls_key", "tls_ca", "name", "metadata", "metrics"}:
            raise TypeError(f"serry.weights: unknown arguments: {', '.join(sorted(unknown))}")
        settings = _EngineConfig(**{name: os.fsencode(value) for name, value in engine.items() if value is not None})
        opened, info, self._handle = c_uint64(), _EngineInfo(), c_uint64()
        _call("engine_open", ctypes.byref(settings), 0, ctypes.byref(opened))
        self._close = weakref.finalize(self, _close, os.getpid(), opened.value, self._handle)
        _call("engine_describe", opened, ctypes.byref(info))
        self.address = info.address.decode()
        try:
            _call("weights_open", opened, ctypes.byref(config), ctypes.byref(self._handle))
        except BaseException:
            self.close()
            raise

    def _wait(self, timeout: float) -> None:
        _interruptibly(functools.partial(_call, "weights_wait", self._handle, _nanoseconds("timeout", timeout)))

    def close(self) -> None:
        """Stops fetching and serving, and frees the staging copy."""
        self._close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Publisher(_Node):
    """One rank of a trainer.

    Args:
        tensors: the names, types and shapes of what this rank publishes. They may be on the meta device. Of a DTensor, that is its shard.
        rank, ranks: the ranks together have all tensors, and each publishes every version.
        peers: addresses of other nodes: of rank 0 for the other ranks, and of a worker for a trainer that may restart at a new address.
        job: a name that all trainers and workers of one job share. Nodes of other jobs are ignored.
        run: a name or number that the ranks of the trainer share, and that changes whenever it goes back to a checkpoint. Without it,
            a rank that restarts is combined with the others from their next version on.
        stall: the seconds after which a silent peer is passed over.
        dtype: the type in which floating-point tensors of 16 bits or more are published, if the workers' differs from the trainer's.
        progress: show long waits on stderr.
        engine: settings of the transfer engine (serry_engine.h): listen (default: a free port of 127.0.0.1), secret (SERRY_SECRET),
            tls_cert, tls_key, tls_ca, name, metadata, metrics.
    """

    def __init__(
        self,
        tensors: Tensors,
        *,
        rank: int = 0,
        ranks: int = 1,
        peers: str | Iterable[str] = (),
        job: str | int | None = None,
        run: str | int | None = None,
        stall: float = 2.0,
        dtype: torch.dtype | None = None,
        progress: bool = True,
        **engine: Any,
    ) -> None:
        if dtype is not None and not (isinstance(dtype, torch.dtype) and dtype.is_floating_point):
            raise ValueError(f"serry.weights: dtype must be a floating-point type of torch, but is {dtype!r}")
        self._dtype = dtype
        slices = [(name, self._described(s)) for name, s in slices_of(tensors)]
        self._indices, self.version = {key(*s): i for i, s in enumerate(slices)}, 0
        self._ties: dict[int, int] = {}  # from a slice to the first with the same memory
        if len(self._indices) < len(slices):
            raise ValueError("serry.weights: tensors has one slice twice")
        config = _Config(rank=_number("rank", rank, 0, 31), ranks=_number("ranks", ranks, 1, 31), progress=progress)
        config.job, config.run = _label("job", job), _label("run", run)
        if ranks > 1 and run is None:
            advice = "Give all ranks the same run=, and change it at each rollback"
            warnings.warn(f"serry.weights: without run=, a worker may combine shards from both sides of a rollback. {advice}", stacklevel=2)
        super().__init__(slices, config, peers, stall, **engine)

    def publish(self, version: int, tensors: Tensors) -> None:
        """Copies the tensors and offers them under a number above the last one. Training may go on as soon as it returns.

        An iterator may make each tensor just when it is needed. In a module, a mapping or a list, tied tensors are copied and sent once.
        """
        _number("the version", version, self.version + 1)
        checked: Iterable[tuple[int, str, Slice]] = map(self._find, slices_of(tensors))
        if isinstance(tensors, torch.nn.Module | Mapping | list | tuple):  # then a mistake leaves the last version on offer
            checked = sorted(checked, key=lambda found: found[0])
            self._check_complete(version, {index for index, _, _ in checked})
            self._tie(list({index: (name, s) for index, name, s in checked}.values()))
        elif self._ties:
            self._tie([(k[0], Slice(torch.empty(k[4], dtype=k[1], device="meta"), k[2], k[3])) for k in self._indices])
        written = set()
        for index, name, s in checked:
            t = s.tensor.detach().resolve_conj().resolve_neg().to(self._described(s).tensor.dtype).contiguous()
            _call("weights_write", self._handle, c_uint32(index), _settled(name, t), t.nbytes)
            written.add(index)
        self._check_complete(version, written)
        _call("weights_publish", self._handle, version)
        self.version = version

    def _described(self, s: Slice) -> Slice:
        """Returns a slice with the type in which s is published. It may have no memory."""
        if self._dtype is None or not s.tensor.is_floating_point() or s.tensor.itemsize < 2:
            return s
        return s._replace(tensor=torch.empty(s.tensor.shape, dtype=self._dtype, device="meta"))

    def _find(self, named: tuple[str, Slice]) -> tuple[int, str, Slice]:
        name, s = named
        if (index := self._indices.get(wanted := key(name, self._described(s)))) is None:
            found, *made = (f"({k[1]}, {list(k[4])} at {list(k[3])})" for k in (wanted, *self._indices) if k[0] == name)
            but = f", but with {made[0]}" if made else ""
            raise ValueError(f"serry.weights: the Publisher was not made with a tensor {name!r} {found}{but}")
        check_memory(name, s.tensor)
        return index, name, s

    def _check_complete(self, version: int, indices: set[int]) -> None:
        if missing := [k[0] for k, index in self._indices.items() if index not in indices]:
            raise ValueError(f"serry.weights: version {version} lacks the tensor {missing[0]!r}")

    def _tie(self, slices: list[tuple[str, Slice]]) -> None:
        """Tells the library which slices have the same memory, if that has changed."""
        addresses = [t.data_ptr() if t.is_contiguous() and not t.is_conj() and not t.is_neg() else 0 for _, (t, _, _) in slices]
        first: dict[int, int] = {}
        ties = {i: j for i, address in enumerate(addresses) if address and (j := first.setdefault(address, i)) != i}
        if ties != self._ties:
            array = _array([(name, self._described(s)) for name, s in slices], with_data=False)
            for c, address in zip(array, addresses, strict=True):
                c.data = address
            _call("weights_rebind", self._handle, array, c_uint32(len(array)))
            self._ties = ties

    def wait(self, timeout: float = _TIMEOUT) -> None:
        """Returns when no worker that has begun to fetch is still at it."""
        self._wait(timeout)


class Receiver(_Node):
    """One rank of an inference instance. It serves its version to other workers for as long as it is open.

    Args:
        tensors: a module, or all or some of the published tensors, contiguous, in host or GPU memory. Only :meth:`switch` writes to
            them. A module may be moved, offloaded and emptied: the next update finds its tensors and loads them again. Other tensors must
            keep their memory. For a program that repacks its weights this is None: the receiver then keeps the published tensors
            itself: see :meth:`select`, :meth:`tensors`.
        peers: addresses of trainers or workers. One that is running is enough.
        job, stall, progress, engine: as for :class:`Publisher`.
    """

    def __init__(
        self,
        tensors: Tensors | None,
        *,
        peers: str | Iterable[str] = (),
        job: str | int | None = None,
        stall: float = 2.0,
        progress: bool = True,
        **engine: Any,
    ) -> None:
        slices = [] if tensors is None else list(slices_of(tensors))
        if tensors is not None and not slices:
            raise ValueError("serry.weights: tensors is empty")
        self._module = tensors if isinstance(tensors, torch.nn.Module) else None
        if self._module is not None:
            check_owned(self._module, slices)
        self._keys, self._places = [key(*s) for s in slices], _places(slices)
        self._gpus = {s.tensor.device for _, s in slices if not s.tensor.is_cpu}
        # This keeps the memory alive, which a module must be able to free.
        self._addresses = _checks.Addresses((repr(name), s.tensor) for name, s in slices if self._module is None)
        super().__init__(slices, _Config(progress=progress, job=_label("job", job)), peers, stall, **engine)

    def _check_addresses(self) -> None:
        if self._close.alive and (name := self._addresses.moved()):
            self.close()
            raise ValueError(f"serry.weights: the memory of {name} has moved, so the Receiver is closed; make one of the module itself")

    def _follow_module(self) -> ValueError | None:
        """Tells the library where the module's tensors are now. Returns an error if they cannot take a version."""
        if self._module is None or not self._close.alive:
            return None
        try:
            slices = list(slices_of(self._module))
            if (keys := [key(*s) for s in slices]) != self._keys:
                name = min((k[0] for k in set(keys) ^ set(self._keys)), default="")
                raise ValueError(f"serry.weights: the module's tensors have changed in name, order, type or shape, first {name!r}")
            if (places := _places(slices)) != self._places:
                array = _array(slices, with_data=True)
                check_owned(self._module, slices)
                _call("weights_rebind", self._handle, array, c_uint32(len(array)))
                self._places, self._gpus = places, {s.tensor.device for _, s in slices if not s.tensor.is_cpu}
        except ValueError as error:
            _call("weights_rebind", self._handle, None, c_uint32(0))
            self._places = []
            return error
        return None

    def close(self) -> None:
        """Stops fetching and serving, and frees the staging copy."""
        super().close()
        self._module, self._addresses = None, _checks.Addresses(())

    @property
    def status(self) -> Status:
        status = _Status()
        _call("weights_poll", self._handle, ctypes.byref(status))
        return Status(*(getattr(status, name) for name in Status._fields))

    @property
    def version(self) -> int:
        """The number of the version that it has switched to, or 0."""
        return self.status.current

    def fetch(self, version: int | None = None, *, peers: str | Iterable[str] = (), wait: float = 0, timeout: float = _TIMEOUT) -> int:
        """Starts to fetch a version in the background, by default the current one, and returns its number.

        If the worker has that version, its tensors are checked, and loaded again by the next switch if they have lost it. With a number
        all of them are read for that, and otherwise 64 KiB of each. Without a number, a fetch that is still running goes on.

        Args:
            peers: further addresses.
            wait: for how many seconds to look for a holder, before it raises :class:`NoHolder`.
            timeout: limits the fetch.

        Raises:
            ValueError: a name, shape or type differs from the published one.
        """
        self._check_addresses()
        self._follow_module()  # a module without memory can fetch, but not switch
        number, deadline = c_uint64(0 if version is None else _number("the version", version, 1)), time.monotonic() + wait
        while True:
            try:
                _call("weights_fetch", self._handle, ctypes.byref(number), _addresses(peers), _nanoseconds("timeout", timeout))
                return number.value
            except NoHolder:
                if not time.monotonic() < deadline:
                    raise
            time.sleep(0.1)

    def wait(self) -> None:
        """Returns when no fetch is running, and raises the error of the last one."""
        self._wait(1e9)  # the fetch has a deadline of its own

    def discard(self) -> None:
        """Gives up the version that is being fetched or is staged."""
        _call("weights_discard", self._handle)

    def switch(self, group: dist.ProcessGroup | None = None, *, votes: Sequence[int] | None = None) -> int:
        """Puts the staged version, if there is one, into the tensors, and returns the version that they have. Call it between steps.

        Args:
            group: the ranks of the instance, which all make this call. It must take CPU tensors. None means that this rank is alone.
            votes: in place of a group, status.vote of all ranks, with this one's first.

        Raises:
            Disagreement: on all ranks alike. What they have staged stays, so they can try again.
        """
        unfit = self._follow_module()
        if votes is not None:
            mine = votes[0]
        else:
            mine = self.status.vote if self._close.alive and not unfit and not self._addresses.moved() else _NO_SWITCH
        if group is not None:
            sums = torch.zeros(group.size(), dtype=torch.int64, device="cpu")
            sums[group.rank()] = mine
            dist.all_reduce(sums, group=group)
            votes = sums.tolist()
        self._check_addresses()
        if unfit:
            raise unfit
        for device in self._gpus:
            torch.accelerator.current_stream(device).synchronize()
        _call("weights_switch", self._handle, mine, (c_uint64 * len(votes or ()))(*votes or ()), c_uint32(len(votes or ())))
        return self.version

    def update(self, version: int | None = None, group: dist.ProcessGroup | None = None, **options: Any) -> int:
        """Calls fetch with the options, wait and switch. A rank whose fetch fails still votes, so that the others do not wait for it."""
        failure = None
        try:
            self._stage(version, options)
        except Exception as error:
            failure = error
            if self._close.alive:
                self.discard()
        try:
            return self.switch(group)
        finally:
            if failure is not None:
                raise failure

    def _stage(self, version: int | None, options: dict[str, Any]) -> None:
        """Fetches a version and waits. If the trainer overwrites the current one meanwhile, it goes on with the next."""
        if version is None and self._close.alive and self.status.fetching:  # that version may not be the current one any more
            with contextlib.suppress(NoHolder, TimeoutError):
                self.wait()
        began, number = time.monotonic(), self.fetch(version, **options)
        while True:
            try:
                return self.wait()
            except NoHolder:
                failed, late = number, time.monotonic() - began > options.get("timeout", _TIMEOUT)
                if version is not None or late or (number := self.fetch(**options)) <= failed:
                    raise

    def _describe(self) -> dict[str, Any]:
        size = c_uint64()
        while True:
            text = ctypes.create_string_buffer(size.value)
            _call("weights_describe", self._handle, text, ctypes.byref(size))
            if size.value <= len(text):
                return dict(json.loads(text.raw[: size.value]))

    @property
    def peers(self) -> list[str]:
        """The addresses of the nodes that it knows, to keep for a restart."""
        return list(self._describe()["peers"])

    @property
    def run(self) -> int:
        """A number that the versions of one run of a trainer share, for the version that it has switched to. Without one it is 0."""
        return int(self._describe()["run"])

    def published(self, version: int | None = None, *, peers: str | Iterable[str] = ()) -> dict[str, torch.Tensor]:
        """Returns a version's tensors on the meta device, and undoes :meth:`select`. It is for Receiver(None), before its first version."""
        self.select({})
        number = c_uint64(0 if version is None else _number("the version", version, 1))
        _call("weights_find", self._handle, ctypes.byref(number), _addresses(peers), 0)
        return {s["name"]: torch.empty(s["shape"], dtype=_dtype(s), device="meta") for s in self._describe()["slices"]}

    def select(self, tensors: Tensors) -> None:
        """Makes Receiver(None) fetch only some tensors and slices, which may be on the meta device. Call it before the first version."""
        array = _array(list(slices_of(tensors)), with_data=False)
        _call("weights_select", self._handle, array, c_uint32(len(array)))

    def tensors(self, device: torch.device | str = "cpu") -> Iterator[tuple[str, torch.Tensor]]:
        """Yields a copy of each tensor of the current version, in its whole shape. Elements outside this worker's slices are not set."""
        return self._copies(device, lambda _: True)

    def _copies(self, device: torch.device | str, wanted: Callable[[str], bool]) -> Iterator[tuple[str, torch.Tensor]]:
        by_name: dict[str, list[tuple[int, dict[str, Any]]]] = {}
        for index, s in enumerate(self._describe()["slices"]):
            if wanted(s["name"]):
                by_name.setdefault(s["name"], []).append((index, s))
        for name, slices in by_name.items():
            whole = torch.empty(slices[0][1]["shape"], dtype=_dtype(slices[0][1]), device=device)
            for index, s in slices:
                view = whole[tuple(slice(start, start + n) for start, n in zip(s["start"], s["extent"], strict=True))]
                packed = view if view.is_contiguous() else whole.new_empty(view.shape)
                _call("weights_read", self._handle, c_uint32(index), _settled(name, packed), packed.nbytes)
                if packed is not view:
                    view.copy_(packed)
            yield name, whole
