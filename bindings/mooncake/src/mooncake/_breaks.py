"""The collectives of a Mooncake group as breaks in a CUDA graph."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from serry import _graphs


def breakable(method: Callable[..., Any]) -> Callable[..., Any]:
    """Decorates a collective of a group, so that a capture notes the whole call and a wait for it.

    A break in the backend below would not do. The group must learn of a loss from each replay, and may have another backend by then.
    """

    @functools.wraps(method)
    def call(group: Any, *args: Any, **kwargs: Any) -> Any:
        if group.device.type == "cpu" or not any(map(_graphs.capturing, (*args, *kwargs.values()))):
            return method(group, *args, **kwargs)
        weak_args, weak_kwargs = _graphs.weak(args), {name: _graphs.weak(value) for name, value in kwargs.items()}
        _graphs.add_break(lambda: method(group, *weak_args, **weak_kwargs).wait())
        return group._issue(lambda: None)

    return call
