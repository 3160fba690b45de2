"""One step of a channel: its dispatch, its combine, and what ends it early."""

from __future__ import annotations

import contextlib
import ctypes
import enum
import functools
from collections.abc import Callable, Sequence
from typing import Any, NoReturn, Protocol

import torch
from torch.distributed import DistBackendError

from .. import _native
from .._tracing import Group, span
from ..errors import RankLost
from . import _abi
from ._abi import Owned, pointer
from ._errors import Reason, StepFailed, detached, reason
from ._outcome import Outcome
from ._shape import Shape
from ._sums import SumMemory

SKIPPED = b"it skipped this combine and went on to a later step: all ranks must combine their handles in the same order"


class State(enum.IntEnum):
    SENT = 0
    RECEIVED = 1
    COMBINING = 2
    OVER = 3


class Owner(Protocol):
    """What a step needs of its channel."""

    backend: Any
    library: Any
    lends: bool
    steps: list[Step]
    started: int
    started_combine: ctypes.c_int32
    dispatch_ranks: Any
    sums: SumMemory

    def call(self, function: Any, *arguments: Any) -> None: ...
    def follow(self, device: torch.device) -> None: ...
    def fetch(self, tensor: torch.Tensor) -> torch.Tensor: ...
    def failure(self, why: str, kind: Reason) -> StepFailed: ...
    def orphan(self) -> None: ...
    def refuse(self, why: str) -> NoReturn: ...
    def retire(self, before: Step | None = None) -> None: ...
    def skip_combine(self, handle: int, why: bytes) -> BaseException | None: ...


class Step:
    """A serry_ep_step. After an error it is over, and each of its calls raises that error again."""

    place: tuple[Group, int] | None = None
    """Its group and sequence number, if it has begun under a profiler."""

    def __init__(self, channel: Owner, handle: int, shape: Shape, tokens: int) -> None:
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

    def retire(self, why: bytes = SKIPPED) -> StepFailed | None:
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
            self.channel.library.serry_ep_fail(self.handle, c_text(why), outcome)
        self._release()
        _native.load().raise_interruption()
        return bool(outcome.on_all_ranks)

    def _release(self) -> None:
        if self.state != State.OVER:
            self.state = State.OVER
            self.channel.steps.remove(self)
            self.channel.library.serry_ep_release(self.handle)
            self.pending = self.destination = self._results_on_gpu = None  # only now has the library stopped using their memory


class ProfiledStep(Step):
    """A step with spans. It is a class of its own, so that other steps do not pay for them."""

    place: tuple[Group, int]

    def __init__(self, place: tuple[Group, int], *arguments: Any) -> None:
        super().__init__(*arguments)
        self.place = place

    def _place(self) -> tuple[Group, int]:
        return self.place

    receive = span("dispatch")(Step.receive)  # type: ignore[type-var]
    combine = span("combine_send")(Step.combine)  # type: ignore[type-var]
    result = span("combine")(Step.result)  # type: ignore[type-var]
    replay_combine = span("combine")(Step.replay_combine)  # type: ignore[type-var]


def c_text(why: str) -> bytes:
    return why.encode(errors="replace").replace(b"\0", b" ") or b"no reason given"
