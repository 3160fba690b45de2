"""Low-latency steps on the lanes. The adapter runs them (lane_steps.hpp). This has their results, and the calls that it declines."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed import DistBackendError

from .. import _graphs
from .._tracing import public
from ..errors import ranks_of
from . import _lanes
from ._errors import StepFailed
from ._kernels import EventOverlap, event_after
from ._lanes import Call, Lanes, Unsupported
from ._padded import NO_COSTS, Combined, Dispatched

if TYPE_CHECKING:
    from .._torch import LaneStep

Watch = tuple[torch.Tensor | None, int]
"""The active_ranks of one of Mooncake's calls, and its timeout in nanoseconds or 0."""
UNWATCHED: Watch = None, 0

#: The hidden sizes of the empty steps that announce something to all ranks. The adapter declines other steps of their shape.
_HOST_PATH, _GROWTH = 8, 16


class _Refused(Unsupported):
    """All ranks have found that they can have no session."""


@public("serry.ep.Handle")
class LaneHandle(tuple[Any, ...]):
    """(src_info, layout_range, ...), with the attributes of a Handle. In a graph, they are those of the last replay.

    Its elements are made only if they are read. Most programs just pass the handle back.
    """

    step: LaneStep
    masked: torch.Tensor | None = None
    """The experts that deep_ep has taken out of an eager dispatch."""

    @functools.cached_property
    def _elements(self) -> tuple[Any, ...]:
        return self.step.fields()[: len(self)]

    def __getitem__(self, index: Any) -> Any:
        return self._elements[index]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._elements)

    def results(self) -> torch.Tensor:
        """Returns the memory for a combine with zero_copy."""
        return self.step.results()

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
        return ranks_of(int(self.step.outcome()[0]))

    @property
    def lost_weight(self) -> torch.Tensor:
        return self.step.outcome()[1].clone()

    @property
    def missing_experts(self) -> torch.Tensor:
        return self.step.outcome()[2].clone()


def dispatch(
    lanes: Lanes,
    checked: Callable[[], tuple[tuple[Any, ...], Watch]],
    agreed: Callable[[], bool],
    with_hook: bool,
    with_event: bool,
    fields: int = 5,
) -> Dispatched | None:
    """Returns the results of low_latency_dispatch, or None if the step must take the host's path.

    Args:
        checked: returns the arguments of Batch.padded, or raises ValueError or Unsupported.
        agreed: is asked if the step has not begun. It returns False if all ranks have found that they cannot use their lanes.
        with_event: record an event now. Otherwise only a wait on another stream records one.
        fields: the length of the handle.
    """
    watch = UNWATCHED
    try:
        arguments, watch = checked()
        try:
            return start(lanes, arguments, with_hook, with_event, watch, fields)
        except Unsupported as error:
            if not _grow(lanes, error.shape, watch):
                raise
        return start(lanes, arguments, with_hook, with_event, watch, fields)
    except StepFailed:
        raise
    except Unsupported as error:
        if isinstance(error, _Refused):
            _lanes.warn(error)
        elif agreed():
            _fall_back(lanes, watch, error)
        return None
    except ValueError as error:
        if not agreed():
            return None
        _fail_all_ranks(lanes, error)
        raise


def start(
    lanes: Lanes, arguments: tuple[Any, ...], with_hook: bool, with_event: bool, watch: Watch = UNWATCHED, fields: int = 5
) -> Dispatched:
    """Is the usual case of dispatch. If it raises ValueError or Unsupported, it has queued nothing, and dispatch meets the same error."""
    step, received, counts, captured = lanes.steps.dispatch(watch, with_hook, None, *arguments)
    if captured:
        lanes.keep_for_graph()
    handle = LaneHandle((None,) * fields)
    handle.step = step
    return received, counts, handle, event_after(counts) if with_event else EventOverlap(step), step.receive if with_hook else None


def combine(lanes: Lanes, arguments: tuple[Any, ...], with_event: bool, checked: Callable[[], Watch] | None) -> Combined:
    """Returns the results of low_latency_combine. The arguments are the fields of a Results."""
    x, ids, weights, handle, with_hook, zero_copy, out, costs = arguments
    step: Any = handle.step if type(handle) is LaneHandle else None
    try:
        if costs is not None:
            raise ValueError(NO_COSTS)
        sums = lanes.steps.combine(step, x, ids, weights, out, zero_copy, checked() if checked else UNWATCHED, with_hook)
    except ValueError as error:
        _fail_all_ranks(lanes, error)
        raise
    return sums, event_after(sums) if with_event else EventOverlap(step), step.sum if with_hook else None


def _fail_all_ranks(lanes: Lanes, error: ValueError) -> None:
    """Makes bad arguments fail the step on all ranks. In a capture nothing is sent, so there they concern only this one."""
    if _graphs.thread_is_capturing():
        lanes.steps.abandon(True)
    else:
        lanes.fail(error)


def _grow(lanes: Lanes, shape: bytes, watch: Watch) -> bool:
    """Makes room on all ranks if a step has a top-k beyond that of the size hints. It returns False if that cannot help."""
    if not shape or not lanes.may_grow or not _lanes.call(Call.OUTGROWN, lanes.handle, data=shape)[0]:
        return False
    mask = _lanes.bits_of(watch[0])
    if not _lanes.call(Call.CAN_GROW, lanes.handle, mask)[0]:
        return False
    _announce(lanes, 0, watch, _GROWTH)
    with contextlib.suppress(DistBackendError):  # the next call tells all ranks that the sizes differ
        _lanes.call(Call.GROW, lanes.handle, data=shape)
    if not lanes.form(mask):
        raise _Refused("not every rank has room for the larger top-k")
    lanes.drain()  # it unmaps the peers' old memory
    return True


def _announce(lanes: Lanes, lane: int, watch: Watch, hidden: int = _HOST_PATH) -> None:
    """Runs an empty step, which fails on all ranks if another does something else, such as a step in kernels.

    Without it, ranks on different paths would wait for each other until one was evicted.
    """
    x = torch.empty((0, hidden), dtype=torch.bfloat16, device=lanes.device)
    ids, weights = (x.new_empty((0, 32), dtype=dtype) for dtype in (torch.int64, torch.float32))
    if (active := watch[0]) is not None:  # the host's path reports the losses
        watch = active.to(lanes.device, copy=True), watch[1]
    arguments = x, ids, 1, 1, lanes.ranks, None, None, False, False, False, False, None, None, None
    with contextlib.suppress(Unsupported):  # lanes that are too small for this can run no step
        step, rows, _, _ = lanes.steps.dispatch(watch, False, lane, *arguments)
        lanes.steps.combine(step, rows, ids, weights, None, False, watch, False)
        lanes.drain()
        lanes.check()


def _fall_back(lanes: Lanes, watch: Watch, why: Unsupported) -> None:
    _lanes.warn(why)
    capturing = _graphs.thread_is_capturing()
    if (lane := lanes.steps.free_lane(capturing)) < 0:  # so no rank can take one
        return
    if capturing:
        _graphs.add_break(functools.partial(_announce, lanes, lane, watch))
    else:
        _announce(lanes, lane, watch)
