"""Replays the time that a chat template has shown, so that the next instance renders the same prompt."""

from __future__ import annotations

import datetime
import types
from typing import Any

from . import session


class _Clock(datetime.datetime):
    """Shows a stream the local time at which its template was first rendered, on this instance or an earlier one."""

    @classmethod
    def now(cls, tz: datetime.tzinfo | None = None) -> Any:
        if tz is not None or (current := session.current.get()) is None:
            return datetime.datetime.now(tz)
        current.time = current.time or datetime.datetime.now()
        return current.time


def patch(module: Any) -> None:
    """Replaces the clock of a module that has imported datetime, the module or the class."""
    if getattr(module, "datetime", None) is datetime:
        module.datetime = types.SimpleNamespace(**vars(datetime) | {"datetime": _Clock})
    elif getattr(module, "datetime", None) is datetime.datetime:
        module.datetime = _Clock
