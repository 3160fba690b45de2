"""Chooses the path of a low-latency combine, for the buffers of all packages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from .. import _graphs
from . import _lane_steps, _replay
from ._lane_steps import LaneHandle, Watch
from ._lanes import Lanes
from ._padded import Combined, Results


def combine(
    arguments: tuple[Any, ...],
    lanes: Lanes | None,
    with_event: bool,
    replay: Callable[[_replay.Combine], object] = _replay.Combine.run,
    watch: Callable[[], Watch] | None = None,
) -> Combined | None:
    """Runs a combine in kernels or as a break, and returns None if it is eager.

    The arguments are the fields of a Results. watch checks those that only Mooncake has.
    """
    x, handle = arguments[0], arguments[3]
    if lanes is not None and (type(handle) is LaneHandle or _likely_in_kernels(lanes, handle)):
        return _lane_steps.combine(lanes, arguments, with_event, watch)
    if not _graphs.capturing(x):
        return None
    if watch is not None:
        watch()
    return _replay.capture_combine(Results(*arguments), replay)


def _likely_in_kernels(lanes: Lanes, handle: Any) -> bool:
    """A combine without a valid handle goes where those of the other ranks most likely do."""
    return lanes.steps.in_flight() and not any(hasattr(handle, name) for name in ("_step", "native", "captured"))
