"""Chooses the path of a low-latency combine, for the buffers of all packages."""

from __future__ import annotations

from collections.abc import Callable

from .. import _graphs
from . import _lane_steps, _replay
from ._lane_steps import Watch
from ._lanes import Lanes
from ._padded import Combined, Results


def combine(
    results: Results,
    lanes: Lanes | None,
    replay: Callable[[_replay.Combine], object] = _replay.Combine.run,
    watch: Callable[[], Watch] = Watch,
) -> Combined | None:
    """Runs a combine in kernels or as a break, and returns None if it is eager. watch checks the arguments that only Mooncake has."""
    # A combine without a valid handle goes where those of the other ranks most likely do.
    likely = lanes and any(lanes.steps) and not any(hasattr(results.handle, name) for name in ("_step", "native", "captured"))
    if lanes and (likely or isinstance(results.handle, _lane_steps.LaneHandle)):
        return _lane_steps.combine(lanes, results, watch)
    if _graphs.capturing(results.x):
        watch()
        return _replay.capture_combine(results, replay)
    return None
