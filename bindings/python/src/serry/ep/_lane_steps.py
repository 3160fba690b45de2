"""Low-latency steps on the lanes. Each call queues its kernels and waits for nothing, whether or not it is captured."""

from __future__ import annotations

import contextlib
import ctypes
import enum
import functools
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.distributed import DistBackendError

from .. import _graphs
from .._native import load
from .._tracing import in_span, profiling, public
from ..errors import ranks_of
from . import _abi, _autograd, _checks, _lanes, _padded, _rows
from ._kernels import event_after
from ._lanes import Call, Lanes, Unsupported
from ._padded import Combined, Dispatched, Hook

if TYPE_CHECKING:
    from .._torch import Batch

#: The hidden size, top-k, largest number of tokens and local experts of the empty steps that announce something to all ranks.
_HOST_PATH, _GROWTH = (8, 32, 1, 1), (16, 32, 1, 1)


class Phase(enum.IntEnum):
    DISPATCH = 0
    RECEIVE = 1
    COMBINE = 2
    SUM = 3
    OVER = 4


_SPANS = "dispatch_send", "dispatch", "combine_send", "combine"  # by Phase


class _Arguments(ctypes.Structure):
    """The Go type kernels.Step."""

    _fields_ = [
        *_abi._fields(ctypes.c_void_p, "x ids weights out scales counts stats sources ranges outcome active"),
        ("timeout", ctypes.c_int64),
        ("layer", ctypes.c_uint64),
        *_abi._fields(ctypes.c_uint32, "ranks tokens max_tokens top_k id_columns local_experts hidden fp8 column_major stats_size"),
    ]


class _Refused(Unsupported):
    """All ranks have found that they can have no session."""


class Watch(NamedTuple):
    """The active_ranks of one of Mooncake's calls, and its timeout in seconds."""

    active: torch.Tensor | None = None
    timeout: float | None = None


class Step:
    """A step that has a lane, from its dispatch until its sum is queued."""

    def __init__(self, lanes: Lanes, lane: int, arguments: _Arguments, captured: bool) -> None:
        self.lanes, self.arguments, self.captured = lanes, arguments, captured
        self.lane, self.phase = lane, Phase.DISPATCH
        lanes.started = self.sequence = lanes.started + 1
        self._tensors: dict[str, torch.Tensor | None] = {}  # those that the next phase uses

    def run(self, watch: Watch | None = None, **tensors: torch.Tensor | None) -> None:
        """Queues the next phase on the current stream."""
        lanes, arguments = self.lanes, self.arguments
        if watch is not None:
            tensors["active"], arguments.timeout = watch.active, int(min(watch.timeout or 0, 1e9) * 1e9)
        for name, tensor in tensors.items():
            setattr(arguments, name, _abi.pointer(tensor))
        queue = functools.partial(_lanes.call, Call.RUN, lanes.handle, self._stream(), self.lane, self.phase, data=arguments)
        if profiling():
            in_span(_SPANS[self.phase], (lanes.group, self.sequence), queue)
        else:
            queue()
        self.phase, self._tensors = Phase(self.phase + 1), tensors
        lanes.steps[self.lane] = None if self.phase == Phase.OVER else self

    def _stream(self) -> int:
        """Returns the current stream, which first waits for the lane's previous one."""
        stream = torch.cuda.current_stream(self.lanes.device)
        before, captured = self.lanes.streams[self.lane] or (stream, False)
        self.lanes.streams[self.lane] = stream, self.captured
        if before != stream and captured == self.captured:
            with torch.cuda.stream(before):
                comparable = _graphs.thread_is_capturing() == captured
            if comparable:
                stream.wait_stream(before)
            for tensor in self._tensors.values():
                if tensor is not None:
                    tensor.record_stream(stream)
        return int(stream.cuda_stream)

    def finish(self, phase: Phase) -> None:
        """Is a hook. It may be called more than once."""
        if self.phase != phase:
            return
        if self.lanes.steps[self.lane] is not self:
            raise RuntimeError("serry.ep: this step was abandoned when the buffer was reset after an error")
        if _graphs.thread_is_capturing() != self.captured:
            raise RuntimeError("serry.ep: a step and its hooks must be captured together, or not at all")
        self.run()

    def finish_or_hook(self, with_hook: bool) -> Hook | None:
        phase = self.phase
        if with_hook:
            return lambda: self.finish(phase)
        self.finish(phase)
        return None


@public("serry.ep.Handle")
class LaneHandle(tuple[Any, ...]):
    """(src_info, layout_range, ...), with the attributes of a Handle. In a graph, they are those of the last replay."""

    step: Step
    zero_copy_rows: torch.Tensor | None = None
    outcome: torch.Tensor | None = None
    masked: torch.Tensor | None = None
    """The experts that deep_ep has taken out of an eager dispatch."""

    def results(self) -> torch.Tensor:
        """Returns the memory for a combine with zero_copy."""
        if self.zero_copy_rows is None:
            self.zero_copy_rows = self[0].new_empty((*self[0].shape, self.step.arguments.hidden), dtype=torch.bfloat16)
        return self.zero_copy_rows

    @property
    def source_rank(self) -> torch.Tensor:
        ends = (self[1] & 0xFFFFFFFF).cumsum(1)
        source = (torch.arange(self[0].shape[1], device=ends.device)[:, None] >= ends[:, None]).sum(2).int().flatten()
        return source.masked_fill(source == ends.shape[1], -1)

    @property
    def source_token(self) -> torch.Tensor:
        return torch.where(self.source_rank < 0, -1, self[0].flatten())

    @property
    def active_ranks(self) -> tuple[int, ...]:
        return ranks_of(int(self._outcome()[0]))

    @property
    def lost_weight(self) -> torch.Tensor:
        return self._outcome()[1 : 1 + self.step.arguments.tokens].view(torch.float32).clone()

    @property
    def missing_experts(self) -> torch.Tensor:
        tokens = self.step.arguments.tokens
        return self._outcome()[1 + tokens :].view(tokens, self.step.arguments.top_k).clone()

    def _outcome(self) -> torch.Tensor:
        if self.outcome is None or self.step.phase != Phase.OVER:
            raise RuntimeError("serry.ep: the step has no result yet: call combine, and its hook if it has one")
        return self.outcome


@contextlib.contextmanager
def _failing_all_ranks(lanes: Lanes) -> Iterator[None]:
    """Makes bad arguments fail the step on all ranks. In a capture nothing is sent, so there they concern only this one."""
    try:
        yield
    except ValueError as error:
        if _graphs.thread_is_capturing():
            lanes.steps = [None if step is None or step.captured else step for step in lanes.steps]
        else:
            lanes.fail(error)
        raise


def _aligned(rows: torch.Tensor) -> torch.Tensor:
    return rows if rows.data_ptr() % 16 == 0 else rows.clone()


def _arguments(lanes: Lanes, request: Batch, watch: Watch) -> _Arguments:
    """Returns the shape of a step, or raises Unsupported."""
    rows, shape = request.rows, request.shape
    if rows.dtype != torch.bfloat16 or request.differentiable:
        raise Unsupported("x is not bfloat16, or requires a gradient")
    if rows.device != lanes.device or watch.active is not None and watch.active.device != lanes.device:
        raise Unsupported(f"x or active_ranks is not on {lanes.device}")
    if shape.block_rows != request.ranks * shape.max_tokens:
        raise Unsupported("rows_per_expert is given")
    a = _Arguments(ranks=request.ranks, max_tokens=shape.max_tokens, local_experts=request.local, top_k=request.ids.shape[1])
    a.tokens, a.hidden = rows.shape
    a.fp8 = shape.fp8 + request.ue8m0
    a.stats_size = 0 if request.stats is None else request.stats.itemsize
    if _lanes.call(Call.FITS, lanes.handle, True, data=a)[0]:
        _grow(lanes, a, watch)
    return a


def _grow(lanes: Lanes, a: _Arguments, watch: Watch) -> None:
    """Makes room on all ranks for a top-k beyond that of the size hints, or raises Unsupported."""
    if lanes.may_grow:
        lanes.active = watch.active
        mask = lanes.last_mask()
        if _lanes.call(Call.CAN_GROW, lanes.handle, mask)[0]:
            _announce(lanes, 0, watch, _GROWTH)
            with contextlib.suppress(DistBackendError):  # the next call tells all ranks that the sizes differ
                _lanes.call(Call.GROW, lanes.handle, data=a)
            if not lanes.form(mask):
                raise _Refused("not every rank has room for the larger top-k")
            lanes.drain()  # it unmaps the peers' old memory
    _lanes.call(Call.FITS, lanes.handle, data=a)


def _free_lane(lanes: Lanes) -> int | None:
    if not _graphs.thread_is_capturing():  # then a step that is still captured was given up
        lanes.steps = [None if step is None or step.captured else step for step in lanes.steps]
    return lanes.steps.index(None) if None in lanes.steps else None


def _announce(lanes: Lanes, lane: int, watch: Watch, what: tuple[int, int, int, int] = _HOST_PATH) -> None:
    """Runs an empty step, which fails on all ranks if another does something else, such as a step in kernels.

    Without it, ranks on different paths would wait for each other until one was evicted.
    """
    hidden, top_k, limit, local = what
    x = torch.empty((0, hidden), dtype=torch.bfloat16, device=lanes.device)
    ids, weights = (x.new_empty((0, top_k), dtype=dtype) for dtype in (torch.int64, torch.float32))
    request = load().Batch.padded(x, ids, limit, local, lanes.ranks, None, None, False, False, False, False, None, None, None)
    if watch.active is not None:  # the host's path reports the losses
        watch = watch._replace(active=watch.active.to(lanes.device, copy=True))
    with contextlib.suppress(Unsupported):  # lanes that are too small for this can run no step
        step = Step(lanes, lane, _arguments(lanes, request, watch), captured=False)
        rows, _, handle, _, _ = _start(step, request, watch, False, 2)
        combine(lanes, _padded.Results(rows, ids, weights, handle, False, False, None), lambda: watch)
        lanes.drain()
        lanes.check()


def _fall_back(lanes: Lanes, watch: Watch, why: Unsupported) -> None:
    _lanes.warn(why)
    if (lane := _free_lane(lanes)) is None or isinstance(why, _Refused):  # so no rank can take one
        return
    if _graphs.thread_is_capturing():
        _graphs.add_break(functools.partial(_announce, lanes, lane, watch))
    else:
        _announce(lanes, lane, watch)


def dispatch(lanes: Lanes, checked: Callable[[], tuple[Batch, Watch]], with_hook: bool, fields: int = 5) -> Dispatched | None:
    """Returns the results of low_latency_dispatch, or None if the step must take the host's path.

    checked raises ValueError or Unsupported. fields is the length of the handle.
    """
    watch = Watch()
    try:
        with _failing_all_ranks(lanes):
            request, watch = checked()
        a = _arguments(lanes, request, watch)
        if (a.hidden, a.top_k, a.max_tokens, a.local_experts) in (_HOST_PATH, _GROWTH):
            raise Unsupported("top-k is larger than num_experts")
    except Unsupported as error:
        _fall_back(lanes, watch, error)
        return None
    a.layer = request.layer
    if (lane := _free_lane(lanes)) is None:
        lanes.check()
        raise RuntimeError(f"serry.ep: with {_lanes.VARIABLE}, at most two steps can be in flight: combine one, and call its hook")
    return _start(Step(lanes, lane, a, _graphs.capturing(request.rows)), request, watch, with_hook, fields)


def _start(step: Step, request: Batch, watch: Watch, with_hook: bool, fields: int) -> Dispatched:
    lanes, a = step.lanes, step.arguments
    lanes.check()
    lanes.active, a.column_major = watch.active, request.column_major
    if step.captured:
        lanes.keep_for_graph()
    rows, scales, counts = request.blocks()
    if request.ue8m0:
        scales = request.empty_scales(True, request.column_major)
    sources, ranges = counts.new_empty(rows.shape[:2]), request.ids.new_empty((request.local, a.ranks))
    outputs = {"out": rows, "scales": scales, "counts": counts, "stats": request.stats, "sources": sources, "ranges": ranges}
    step.run(watch, x=_aligned(request.rows), ids=request.ids, **outputs)
    handle = LaneHandle((sources, ranges, a.max_tokens, a.hidden, a.ranks * a.local_experts)[:fields])
    handle.step, hook = step, step.finish_or_hook(with_hook)
    return _rows.pair(rows, scales), counts, handle, event_after(sources), hook


def combine(lanes: Lanes, results: _padded.Results, checked: Callable[[], Watch]) -> Combined:
    """Returns the results of low_latency_combine."""
    x, topk_idx, topk_weights, handle, with_hook, zero_copy, out, _ = results
    with _failing_all_ranks(lanes):
        if not isinstance(handle, LaneHandle) or handle.step not in lanes.steps or handle.step.phase > Phase.COMBINE:
            raise ValueError("handle must come from a low-latency dispatch of this buffer, and can have only one combine")
        step, a, on, watch = handle.step, handle.step.arguments, lanes.device, checked()
        if _graphs.thread_is_capturing() != step.captured:
            raise ValueError("a dispatch and its combine must be captured together, or not at all")
        results.check_options(handle.zero_copy_rows is not None)
        if watch.active is not None and watch.active.device != on:
            raise ValueError(f"active_ranks must be on {on}, as in the dispatch")
        x = handle.zero_copy_rows if zero_copy else x
        rows = _checks.tensor(f"with {_lanes.VARIABLE}, x", x, (torch.bfloat16,), *handle[0].shape, a.hidden, on=on)
        ids = _checks.topk_idx(topk_idx, a.tokens, on)
        weights = _checks.weights(topk_weights, *ids.shape, on=on)
        a.id_columns = _checks.number("the second dimension of topk_idx", ids.shape[1], 1, 32)
        if _autograd.wanted(rows, weights):
            raise ValueError("an input requires a gradient, which a step in kernels does not have: use torch.no_grad()")
        sums = rows.new_empty((a.tokens, a.hidden)) if out is None else _checks.target("out", out, (rows.dtype,), a.tokens, a.hidden, on=on)
    step.finish(Phase.RECEIVE)
    handle.outcome, handle.zero_copy_rows = handle[0].new_empty(1 + a.tokens * (1 + a.top_k)), None
    step.run(watch, x=_aligned(rows), ids=ids, weights=weights, out=sums, outcome=handle.outcome)
    hook = step.finish_or_hook(with_hook)
    return sums, event_after(sums), hook


def finish_all(lanes: Lanes) -> None:
    """Calls the hooks that are due."""
    for step in list(lanes.steps):
        if step is not None and not step.captured:
            step.finish(Phase.RECEIVE)
            step.finish(Phase.SUM)
