"""The steps of a buffer, in their order. The library wants one combine for each dispatch; DeepEP's callers may make any number."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import sys
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

import torch
from torch.distributed import DistBackendError

from .. import _graphs, _native
from .._tracing import Group, in_span, profiling
from ..errors import Evicted, RankLost
from . import _abi, _checks
from ._abi import pointer
from ._errors import Reason, Rerun, StepFailed, detached, exception, reason, report
from ._gradients import Unreduced
from ._lanes import Link
from ._shape import Shape
from ._step import SKIPPED, ProfiledStep, State, Step, c_text
from ._sums import SumMemory

#: How many steps the library has in flight.
_DEPTH = 4


#: Channels that the next dispatch of any buffer closes.
_dropped_in_capture: list[Channel] = []


class Settings(NamedTuple):
    """The rest of serry_ep_config."""

    policy: int = _abi.RERUN
    strict: bool | None = False
    """None: while the group stops after a loss."""
    replicas: int = 1
    placement: torch.Tensor | None = None
    quiet: bool = False


Layers = dict[tuple[Shape, bool], int]
"""The serry_ep for each shape, strict or not."""


class Channel:
    """A serry_ep, with one derived layer for each shape."""

    dispatch_ranks: Any = None
    """The ranks of the last dispatch that has ended, as the library's words."""
    link: Link | None = None
    """For steps in kernels among the same ranks."""
    _base = 0

    def __init__(self, backend: Any, own_world: bool, lends: bool, stops: Callable[[], bool], gpu_bytes: int = 0) -> None:
        self.backend, self.library, self.own_world = backend, _abi.load(), own_world
        self.lends = lends
        """A combine of a step's own memory lets other ranks read that in place. Otherwise only one with zero_copy does."""
        self.stops = stops
        """Tells whether the process group stops after a loss."""
        self.gpu_bytes = self._unreserved = gpu_bytes
        """How much memory it reserves on its GPU."""
        self.gradients = Unreduced()
        self._pid = os.getpid()
        self.in_graph = False
        """A backward pass may use the channel after its buffer was dropped."""
        self.derive: Callable[[_abi.Config], int] | None = None
        """Makes the layers in place of serry_ep_derive, with a placement of its own."""
        self.settings = Settings()
        self.steps: list[Step] = []
        """Those that are not over, oldest first."""
        self.started = 0
        name, description = backend.labels
        self.group = Group(name, description, int(backend.rank()), int(backend.ranks))
        self._entry = self._before_entry = 0  # the last admission, and started at that time
        self.sums = SumMemory()
        self._error, self.started_combine, self._replayed = _abi.Error(), ctypes.c_int32(), ctypes.c_uint64()
        self._stream_of = _native.load().stream_of
        self.layers: Layers = {}
        self.timeout = self._stream = 0
        self._base = self.make(self.library.serry_ep_new, backend.handle, self._config(Shape(), False))
        self.call(self.library.serry_ep_set_allocator, self._base, _native.load().allocator())

    def prepare(self, device: torch.device) -> None:
        """Loads the kernels on a GPU, and reserves gpu_bytes there unless that has been tried. A step reports if the GPU cannot be used."""
        wanted, self._unreserved = self._unreserved, 0
        if self.library.serry_ep_reserve_gpu(self._base, device.index, wanted, self._error) and wanted:
            why = self._error.text.decode(errors="replace")
            text = f"serry.ep: cannot reserve the buffer's {wanted} bytes on {device}, so steps will allocate what they need: {why}"
            warnings.warn(text, RuntimeWarning, stacklevel=2)

    def call(self, function: Any, *arguments: Any) -> None:
        """Calls a function of the library, and raises its error."""
        if function(*arguments, self._error):
            raise self._exception()

    def skip_combine(self, step: int, why: bytes) -> Exception | None:
        """Ends a step without a combine. It returns an error unless all ranks do, as in a backward pass."""
        if not self.library.serry_ep_fail(step, why, self._error):
            return None
        return None if self._error.on_all_ranks else self._exception()

    def _exception(self) -> Exception:
        error = exception(self._error, self.settings.policy == _abi.RERUN)
        if isinstance(error, RankLost | Evicted) and not isinstance(error, Rerun):
            report(error)
        return error

    def make(self, function: Any, *arguments: Any) -> int:
        """Calls a function whose result is a handle."""
        made = ctypes.c_uint64()
        self.call(function, *arguments, made)
        return made.value

    def fetch(self, tensor: torch.Tensor) -> torch.Tensor:
        """Is tensor.cpu() for a contiguous tensor, but leaves the world if the GPU has failed or its stream does not finish."""
        if tensor.is_cpu:
            return tensor
        _checks.not_capturing(tensor)
        host, stream = torch.empty_like(tensor, device="cpu"), self._stream_of(tensor.device)
        self.call(self.library.serry_gpu_fetch, self.backend.handle, pointer(host), pointer(tensor), tensor.nbytes, stream)
        return host

    def _config(self, shape: Shape, strict: bool) -> _abi.Config:
        s = self.settings
        fields = shape._asdict() | {"dtype": _abi.DTYPES[shape.dtype], "places": 0 if s.placement is None else s.placement.numel()}
        del fields["quantised"]
        if shape.quantised is not None:
            fields |= shape.quantised.config()
        fields["gpu"] = 0 if fields.pop("device") == _abi.CPU else shape.device.index + 1
        return _abi.Config(policy=s.policy, strict=strict, quiet=s.quiet, replicas=s.replicas, placement=pointer(s.placement), **fields)

    def layer(self, shape: Shape) -> int:
        """Returns the serry_ep for a shape. It raises ValueError if there can be none."""
        strict = self.settings.strict
        key = shape, self.stops() if strict is None else strict
        if (layer := self.layers.get(key)) is None:
            config = self._config(*key)
            layer = self.derive(config) if self.derive else self.make(self.library.serry_ep_derive, self.handle, config)
            self.layers[key] = layer
        return layer

    def has_replicas(self) -> bool:
        if self.derive is not None or self.settings.placement is None:
            return self.derive is not None or self.settings.replicas > 1
        held = [e for slots in self.settings.placement.view(self.backend.ranks, -1).tolist() for e in set(slots) - {-1}]
        return len(set(held)) < len(held)

    def configure(self, settings: Settings) -> None:
        """Changes the settings of the steps that start from now on."""
        self.forget(self.layers)
        self.settings = settings

    def forget(self, layers: Layers) -> None:
        while layers:
            self.call(self.library.serry_ep_close, layers.popitem()[1])

    @property
    def handle(self) -> int:
        if not self._base:
            raise DistBackendError("serry.ep: the buffer was destroyed, by destroy() or because its Repair was closed or dropped")
        return self._base

    def attach(self, state: bytes) -> None:
        """Sets what a replacement gets from :meth:`attached`."""
        self.call(self.library.serry_ep_attach, self._base, state, len(state))

    def attached(self) -> bytes:
        size = ctypes.c_uint32()
        self.call(self.library.serry_ep_attached, self._base, None, size)
        state = ctypes.create_string_buffer(size.value)
        self.call(self.library.serry_ep_attached, self._base, state, size)
        return state.raw

    def set_timeout(self, nanoseconds: int) -> None:
        if nanoseconds != self.timeout:
            self.call(self.library.serry_ep_set_timeout, self._base, nanoseconds)
            self.timeout = nanoseconds
            if self.link is not None:
                self.link.set_timeout(nanoseconds)

    def unlink(self) -> None:
        link, self.link = self.link, None
        if link is not None:
            link.close()

    def follow(self, device: torch.device) -> None:
        """Makes the library use a GPU's current stream."""
        if (stream := self._stream_of(device)) != self._stream and self._base:
            self.call(self.library.serry_ep_set_stream, self._base, stream)
            self._stream = stream

    def info(self) -> _abi.Info:
        info = _abi.Info()
        self.call(self.library.serry_ep_describe, self._base, info, None, 0)
        return info

    def local_experts(self, experts: int) -> list[int]:
        info, ids = _abi.Info(), (ctypes.c_int32 * experts)()
        self.call(self.library.serry_ep_describe, self.layer(Shape(experts=experts)), info, ids, experts)
        return ids[: info.local_experts]

    def _place(self) -> tuple[Group, int]:
        """Returns that of the next step. A joiner cannot know how far the others have counted, so all begin anew where it enters."""
        before = self._before_entry if self.backend.entry == self._entry else self.started
        return self.group._replace(size=int(self.backend.ranks)), self.started - before + 1

    def _begin(self, name: str, function: Any, *arguments: Any) -> tuple[Any, Callable[..., Step]]:
        """Calls the function that begins a step. It returns its result, and the class of the step."""
        if (entry := self.backend.entry) != self._entry:
            self._entry, self._before_entry = entry, self.started
        if not profiling():
            return function(*arguments), Step
        place = self._place()
        return in_span(name, place, lambda: function(*arguments)), functools.partial(ProfiledStep, place)

    def start(self, shape: Shape, batch: _abi.Batch) -> Step:
        """Dispatches a batch. It waits for no peer, unless it must end the oldest step to make room."""
        self._make_room()
        if shape.device != _abi.CPU:
            if self._unreserved:
                self.prepare(shape.device)
            self.follow(shape.device)
        layer = self._base if batch.invalid else self.layer(shape)
        handle, kind = self._begin("dispatch_send", self.make, self.library.serry_ep_dispatch, layer, batch)
        return kind(self, handle, shape, batch.tokens)

    def replay(self, shape: Shape, batch: _abi.Batch, result: _abi.Result) -> Step:
        """Is start and Step.receive for a break in a graph, in one call of the library."""
        if self.steps or _dropped_in_capture or not self._base:
            self._make_room()
        if self._unreserved:
            self.prepare(shape.device)
        if self._stream_of(shape.device) != self._stream:
            self.follow(shape.device)
        try:
            layer = self.layer(shape)
        except ValueError as error:
            self.refuse(reason(error))
        dispatch, arguments = self.library.serry_ep_replay_dispatch, (layer, batch, self._replayed, result, self._error)
        is_usual = self.backend.entry == self._entry and not profiling()  # the GPU idles meanwhile, so each call counts
        failed, kind = (dispatch(*arguments), Step) if is_usual else self._begin("dispatch", dispatch, *arguments)
        if not self._replayed.value:
            raise self._exception()
        step = kind(self, self._replayed.value, shape, batch.tokens)
        if failed:
            step.receive()  # raises the same error, and ends the step
        step.state, step.arrived, self.dispatch_ranks = State.RECEIVED, True, result.active
        return step

    def _make_room(self) -> None:
        for _ in range(len(_dropped_in_capture)):
            _dropped_in_capture.pop(0).drop()
        if not self._base:
            raise RuntimeError("serry.ep: the buffer was destroyed")
        # A failed step keeps its place until earlier ones are over. One that is here with an error was interrupted.
        while self.steps and (self.started - self.steps[0].number >= _DEPTH or self.steps[0].error):
            self.steps[0].retire()

    def agree(self, shape: Shape, statement: str = "the step had no tokens") -> bool:
        """Runs a step without tokens, which fails unless all ranks have the same shape and settings.

        It returns whether they have also made the same statement.
        """
        step = self.start(shape, _abi.Batch())
        step.receive()
        return step.abandon(statement)

    def agreed_ranks(self, experts: int) -> _abi.Result:
        """Gives all survivors the same ranks and epoch after a failed step, which has no result. It runs a step without tokens."""
        step, nothing = self.start(Shape(experts=experts), _abi.Batch()), torch.empty((0, 1), dtype=torch.float32, device="cpu")
        step.receive()
        step.combine(nothing, None)
        return step.result(nothing).result

    def refuse(self, why: str) -> NoReturn:
        """Takes the place of a dispatch: the step fails on all ranks."""
        with contextlib.suppress(RankLost):
            self.start(Shape(), _abi.Batch(invalid=c_text(why))).receive()
        raise self.failure(why, Reason.INPUT)

    def refuse_later(self, why: str) -> Step:
        """Takes the place of a dispatch with a hook. The hook raises, as on the other ranks, so that all start the same steps."""
        step = self.start(Shape(_abi.PADDED), _abi.Batch(invalid=c_text(why)))
        step.pending = step.receive
        return step

    def refuse_combine(self, why: str) -> NoReturn:
        """Takes the place of a combine whose step is not known: the oldest step fails, whether the others combine or skip it."""
        steps = self.uncombined()
        if not steps:
            self.refuse(why)
        steps[0].fail(why)

    def failure(self, why: str, kind: Reason) -> StepFailed:
        """Returns the exception for a step that this rank has given up."""
        rank = self.backend.rank()
        return StepFailed(f"serry.ep: group rank {rank} failed the step: {why}", rank, kind)

    def uncombined(self) -> list[Step]:
        return [step for step in self.steps if step.state < State.COMBINING]

    def retire(self, before: Step | None = None, why: bytes = SKIPPED) -> None:
        """Ends the steps that wait for a combine, up to one of them, so that a later one can be combined.

        It raises if another rank has combined one of them: that rank's call fails, and it may never combine the later one.
        """
        for step in self.uncombined():
            if step is before:
                return
            if (error := step.retire(why)) is not None:
                self.orphan()
                raise detached(error)

    def orphan(self) -> None:
        for step in self.steps:
            step.orphaned = True

    def drain(self) -> None:
        """Ends all steps."""
        while self.steps:
            self.steps[0].retire()

    def close(self) -> None:
        """Leaves the buffer without waiting for the other ranks. Steps in flight end with an error."""
        if not self._base:
            return
        base, self._base = self._base, 0
        try:
            self.unlink()
            self.sums.clear()
            self.configure(Settings())
            self.call(self.library.serry_ep_close, base)
        finally:
            for step in list(self.steps):
                step.error = step.error or RuntimeError("serry.ep: the buffer was destroyed")
                step._release()
            if self.own_world:
                self.backend.shutdown()

    def drop(self) -> None:
        """Is close for a finalizer. The end of the process needs none, and a forked child must leave its parent's buffer alone."""
        if not self._base or sys.is_finalizing() or os.getpid() != self._pid:
            return
        if _graphs.thread_is_capturing():  # freeing memory waits for the GPU, which would invalidate the capture
            _dropped_in_capture.append(self)
            return
        with contextlib.suppress(DistBackendError):
            self.close()

    __del__ = drop
