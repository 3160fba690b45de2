"""Access to the private parts of torch that serry reads, and the warning for one that has changed shape.

torch changes these without notice. A change may cost serry a feature, but must never break a program's other backends.
"""

from __future__ import annotations

import contextlib
import functools
import warnings
from collections.abc import Iterator
from typing import Any

from torch.distributed import distributed_c10d


@functools.cache
def step_aside(target: str, effect: str) -> None:
    """Warns, once for each target, that serry leaves a private part of another package alone. effect says what that costs."""
    warnings.warn(f"serry: {target} is not as this release of serry expects, so {effect}. "
                  "Upgrade serry, or install the versions that its docs/reference/torch.md lists", RuntimeWarning, stacklevel=2)


def world_state(name: str, kind: type, effect: str) -> Any:
    """Returns a field of torch's registry of process groups. If it is missing or of another kind, it warns and returns kind()."""
    value = getattr(getattr(distributed_c10d, "_world", None), name, None)
    if isinstance(value, kind):
        return value
    step_aside(f"torch.distributed.distributed_c10d._world.{name}", effect)
    return kind()


@contextlib.contextmanager
def saving_here(model: Any) -> Iterator[None]:
    """Makes save_pretrained of a transformers model write on this rank. Otherwise it silently writes nothing, except on rank 0."""
    parts = [module for module in model.modules() if hasattr(type(module), "should_save_on_this_rank")]
    for part in parts:
        part.should_save_on_this_rank = bool
    try:
        yield
    finally:
        for part in parts:
            del part.should_save_on_this_rank


def backends(group: Any) -> Iterator[Any]:
    """Yields the backend of each device of a process group, without wrappers. The group may be another package's."""
    for device in getattr(group, "_device_types", ()):
        try:
            backend = group._get_backend(device)
        except (AttributeError, RuntimeError):  # a group that is written in Python may list a device that has no backend
            continue
        yield unwrap(backend)


def unwrap(backend: Any) -> Any:
    """Returns the backend inside the wrapper of TORCH_DISTRIBUTED_DEBUG=DETAIL or of mooncake.pg, or else the argument."""
    return getattr(backend, "wrapped_pg", backend)
