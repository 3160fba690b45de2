"""Chooses the path of a low-latency step, for the buffers of all packages: kernels, a break in a CUDA graph, or an eager step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from .. import _graphs
from . import _lane_steps, _replay
from ._lane_steps import Watch
from ._lanes import Lanes
from ._padded import Combined, Dispatched, Request, Results
from ._shape import Shape


def dispatch(
    x: Any,
    with_hook: bool,
    lanes: Lanes | None,
    in_kernels: Callable[[], tuple[Request, Watch]],
    in_graph: Callable[[], tuple[Request, Shape, Callable[[_replay.Dispatch], object]]],
    eagerly: Callable[[], Dispatched],
    column_major: bool = True,
    fields: int = 5,
) -> Dispatched:
    """Runs a dispatch. in_kernels and in_graph check its arguments for that path. fields is the length of a handle."""
    if lanes and (results := _lane_steps.dispatch(lanes, in_kernels, column_major, with_hook, fields)):
        return results
    if _graphs.capturing(x):
        return _replay.capture_dispatch(*in_graph(), column_major, with_hook)
    return eagerly()


def combine(
    results: Results,
    lanes: Lanes | None,
    eagerly: Callable[[Results], Combined],
    replay: Callable[[_replay.Combine], object] = _replay.Combine.run,
    watch: Callable[[], Watch] = Watch,
) -> Combined:
    """Runs a combine on the path of its dispatch. watch checks the arguments that only Mooncake has."""
    # A combine without a valid handle goes where those of the other ranks most likely do.
    likely = lanes and any(lanes.steps) and not any(hasattr(results.handle, name) for name in ("_step", "native", "captured"))
    if lanes and (likely or isinstance(results.handle, _lane_steps.LaneHandle)):
        return _lane_steps.combine(lanes, results, watch)
    if _graphs.capturing(results.x):
        watch()
        return _replay.capture_combine(results, replay)
    return eagerly(results)
