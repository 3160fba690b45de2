"""The steps of a buffer, in their order. The library wants one combine for each dispatch; DeepEP's callers may make any number."""

from __future__ import annotations

import contextlib
import ctypes
import enum
import functools
import math
import os
import sys
import warnings
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NoReturn

import torch
from torch.distributed import DistBackendError

from .. import _graphs, _native
from ..errors import Evicted, RankLost
from . import _abi, _checks
from ._abi import Owned, pointer
from ._errors import Reason, Rerun, StepFailed, detached, exception, reason, report
from ._gradients import Unreduced
from ._lanes import Link
from ._outcome import Outcome
from ._sums import SumMemory

#: How many steps the library has in flight.
_DEPTH = 4

_SKIPPED = b"it skipped this combine and went on to a later step: all ranks must combine their handles in the same order"

#: Channels that the next dispatch of any buffer closes.
_dropped_in_capture: list[Channel] = []


class Quantised(NamedTuple):
    """Rows of a one-byte type, which the library does not interpret. Their scales travel as its second extra tensor."""

    dtype: torch.dtype
    scale_dtype: torch.dtype | None = None
    scale_shape: tuple[int, ...] = ()

    def config(self) -> dict[str, Any]:
        """Returns the fields of serry_ep_config."""
        scale_bytes = 0 if self.scale_dtype is None else self.scale_dtype.itemsize * math.prod(self.scale_shape)
        return {"encoding": zlib.crc32(repr(self).encode()) | 1, "further_extra_bytes": (min(scale_bytes, 1 << 30),)}


class Shape(NamedTuple):
    """The part of serry_ep_config that may differ from step to step."""

    layout: int = _abi.BY_EXPERT
    dtype: torch.dtype = torch.float32
    experts: int = 1
    top_k: int = 1
    hidden: int = 1
    max_tokens: int = 0
    block_rows: int = 0
    align: int = 0
    fp8: int = 0
    extra_bytes: int = 0
    renormalise: bool = False
    combine_only: bool = False
    device: torch.device = _abi.CPU
    quantised: Quantised | None = None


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


class State(enum.IntEnum):
    SENT = 0
    RECEIVED = 1
    COMBINING = 2
    OVER = 3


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

    def start(self, shape: Shape, batch: _abi.Batch) -> Step:
        """Dispatches a batch. It waits for no peer, unless it must end the oldest step to make room."""
        self._make_room()
        if shape.device != _abi.CPU:
            if self._unreserved:
                self.prepare(shape.device)
            self.follow(shape.device)
        layer = self._base if batch.invalid else self.layer(shape)
        return Step(self, self.make(self.library.serry_ep_dispatch, layer, batch), shape, batch.tokens)

    def replay(self, shape: Shape, batch: _abi.Batch, result: _abi.Result) -> Step:
        """Is start and Step.receive for a break in a graph, in one call of the library."""
        if self.steps or _dropped_in_capture or not self._base:
            self._make_room()
        if self._unreserved:
            self.prepare(shape.device)
        self.follow(shape.device)
        try:
            layer = self.layer(shape)
        except ValueError as error:
            self.refuse(reason(error))
        failed = self.library.serry_ep_replay_dispatch(layer, batch, self._replayed, result, self._error)
        if not self._replayed.value:
            raise self._exception()
        step = Step(self, self._replayed.value, shape, batch.tokens)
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
            self.start(Shape(), _abi.Batch(invalid=_text(why))).receive()
        raise self.failure(why, Reason.INPUT)

    def refuse_later(self, why: str) -> Step:
        """Takes the place of a dispatch with a hook. The hook raises, as on the other ranks, so that all start the same steps."""
        step = self.start(Shape(_abi.PADDED), _abi.Batch(invalid=_text(why)))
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

    def retire(self, before: Step | None = None, why: bytes = _SKIPPED) -> None:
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


class Step:
    """A serry_ep_step. After an error it is over, and each of its calls raises that error again."""

    def __init__(self, channel: Channel, handle: int, shape: Shape, tokens: int) -> None:
        self.channel, self.handle, self.shape, self.tokens = channel, handle, shape, tokens
        self.number, self.state = channel.started, State.SENT
        self.arrived = self.combined = self.has_results = False
        self.lends = channel.lends
        self._results: int | None = None  # the address that results has returned
        self.on_gpu = shape.device != _abi.CPU
        self.orphaned = False
        """Another step has failed because of this rank, and the others may have gone further before they learned of it."""
        self.destination: object = None
        """The GPU tensors that the dispatch writes, until it has ended."""
        self._results_on_gpu: torch.Tensor | None = None
        self.error: BaseException | None = None
        self.pending: Callable[[], None] | None = None
        """Completes the half that has been started."""
        channel.steps.append(self)
        channel.started += 1

    @functools.cached_property
    def rows(self) -> _abi.Rows:
        """Its pointers are valid until the step is over."""
        return _abi.Rows()

    def _call(self, function: Any, *arguments: Any) -> None:
        if self.error is not None:
            raise detached(self.error)
        try:
            if self.on_gpu:
                self.channel.follow(self.shape.device)
            self.channel.call(function, self.handle, *arguments)
        except (DistBackendError, ValueError) as error:
            self.error = detached(error)
            self.abandon(str(error))
            raise
        except BaseException:
            self.interrupt()
            raise

    def interrupt(self) -> None:
        """Gives the step up on this rank alone. The others see a loss if it ends, and StepFailed if it dispatches again."""
        self.error = self.channel.failure("it was interrupted", Reason.FAILED)
        if self.state == State.COMBINING:
            self._release()

    def _own(self, function: Any, free: Any, *arguments: Any) -> Owned:
        made = ctypes.c_uint64()
        self._call(function, *arguments, made)
        return Owned(made.value, free)

    def keep(self, address: int | None) -> Owned | None:
        """Makes the received rows, or the memory for the results, outlast the step. On a GPU their tensors do that by themselves."""
        library = self.channel.library
        return self._own(library.serry_ep_keep_rows, library.serry_ep_free_rows, address) if address and not self.on_gpu else None

    def routing(self) -> Owned:
        return self._own(self.channel.library.serry_ep_keep_routing, self.channel.library.serry_ep_free_routing)

    def reserve(self) -> None:
        """Sets rows.x and rows.scales ahead of receive."""
        self._call(self.channel.library.serry_ep_reserve, self.rows)

    def receive(self) -> None:
        try:
            self._call(self.channel.library.serry_ep_receive, self.rows)
            self.state, self.destination = State.RECEIVED, None
            if not self.rows.rows:
                self._call(self.channel.library.serry_ep_check)
        except StepFailed as error:
            if error.rank == self.channel.backend.rank():
                self.channel.orphan()
            raise
        self.arrived, self.channel.dispatch_ranks = True, self.rows.active

    def arrive(self) -> None:
        """Is the hook of the dispatch. It leaves an error of the combine to that one's hook, where the other ranks get it."""
        if not self.arrived:
            self.complete()

    def results(self, shape: tuple[int, ...]) -> torch.Tensor:
        """Returns memory for the experts' results. On the host, combine does not copy it."""
        if self.on_gpu:
            if self._results_on_gpu is None:
                self.has_results, self._results_on_gpu = True, torch.empty(shape, dtype=self.shape.dtype, device=self.shape.device)
            return self._results_on_gpu
        address = ctypes.c_void_p()
        self._call(self.channel.library.serry_ep_output_rows, address)
        self.has_results, self._results = True, address.value
        return _abi.view(address.value, self.shape.dtype, shape, self.keep(address.value), self.shape.device)

    def combine(
        self,
        y: torch.Tensor,
        weights: torch.Tensor | None,
        skip: torch.Tensor | None = None,
        biases: Sequence[torch.Tensor] = (),
        ids: torch.Tensor | None = None,
        sums: torch.Tensor | None = None,
        differentiated: bool = False,
        unsummed: bool = False,
    ) -> bool:
        """Publishes the results. The earlier steps that have no combine yet are ended without one.

        skip is bool [tokens, top_k] on the host. The biases must live until the result. If ids are given and are not those of the
        dispatch, nothing is published, and the result is False. sums is the argument of result, if it may be written from now on.
        differentiated tells the other ranks that the combine is in this rank's graph. With unsummed, result gets a row for each choice.
        """
        if self.channel.steps[:1] != [self]:
            self.channel.retire(before=self)
        copy = not self.lends and pointer(y) in (self.rows.x, self._results)
        early = pointer(sums) if self.on_gpu else None
        special = copy or early or biases or differentiated or unsummed or skip is not None
        if special or y.dtype != self.shape.dtype or y.shape[-1] != self.shape.hidden:
            options = _abi.CombineOptions(dtype=_abi.DTYPES[y.dtype], hidden=y.shape[-1], copy=copy, skip=pointer(skip), sums=early)
            options.bias, options.mark, options.unsummed = tuple(map(pointer, biases)), differentiated, unsummed
            self._call(self.channel.library.serry_ep_prepare_combine, options)
        started = self.channel.started_combine
        self._call(self.channel.library.serry_ep_combine_if_routed, pointer(y), pointer(weights), pointer(ids), started)
        if started.value:
            self.state, self.combined = State.COMBINING, True
        return bool(started.value)

    def result(self, out: torch.Tensor) -> Outcome:
        outcome = Outcome(self.tokens, self.shape.top_k, self.shape.device)
        self._call(self.channel.library.serry_ep_result, outcome.output(out), outcome.result)
        self._release()
        return outcome

    def replay_combine(self, combine: _abi.ReplayedCombine, result: _abi.Result) -> bool:
        """Is combine and result for a break in a graph, in one call of the library. It reports whether the ids were those dispatched."""
        channel = self.channel
        if channel.steps[0] is not self:
            channel.retire(before=self)
        self._call(channel.library.serry_ep_replay_combine, combine, result)
        if not combine.started:
            return False
        self.state, self.combined = State.OVER, True
        channel.steps.remove(self)
        return True

    def complete(self) -> None:
        """Waits for the half that has been started. It may be called more than once."""
        pending, self.pending = self.pending, None
        if pending is not None:
            pending()
        if self.error is not None:
            raise detached(self.error)

    def retire(self, why: bytes = _SKIPPED) -> StepFailed | None:
        """Ends the step, and keeps its error for the caller of its hook or handle. Returns an error if not all ranks skip its combine."""
        with contextlib.suppress(StepFailed, RankLost):
            self.complete()
        try:
            error = self.channel.skip_combine(self.handle, why) if self.state < State.COMBINING else None
        finally:
            self._release()
        if self.orphaned or not isinstance(error, StepFailed):
            return None  # a failure of the group shows in the next call
        self.error = error
        return error

    def refuse(self, error: ValueError) -> NoReturn:
        """Takes the place of a combine with this step's handle, which may have had one before."""
        if self.state != State.RECEIVED:
            self.channel.refuse(reason(error))
        self.channel.retire(before=self)
        self.fail(reason(error))

    def fail(self, why: str) -> NoReturn:
        """Takes the place of a combine: the step fails on all ranks."""
        self.error = error = self.channel.failure(why, Reason.FAILED)
        error.on_all_ranks = self.abandon(why)
        raise detached(self.error)

    def abandon(self, why: str) -> bool:
        """Ends the step without a combine, and returns whether all ranks have. Ranks that combine it get StepFailed."""
        outcome = _abi.Error()  # a failure of the group shows in the next call
        if self.state < State.COMBINING:
            self.channel.library.serry_ep_fail(self.handle, _text(why), outcome)
        self._release()
        _native.load().raise_interruption()
        return bool(outcome.on_all_ranks)

    def _release(self) -> None:
        if self.state != State.OVER:
            self.state = State.OVER
            self.channel.steps.remove(self)
            self.channel.library.serry_ep_release(self.handle)
            self.pending = self.destination = self._results_on_gpu = None  # only now has the library stopped using their memory


def _text(why: str) -> bytes:
    return why.encode(errors="replace").replace(b"\0", b" ") or b"no reason given"
