"""Lets an engine start while the master of serry's store is away, since only its cache depends on that."""

from __future__ import annotations

import contextlib
import functools
import importlib
from typing import Any


def _joining_late() -> contextlib.AbstractContextManager[object]:
    """It does nothing with Mooncake's own client, or with ours up to 0.5.0."""
    try:
        store = importlib.import_module("mooncake.store")
    except ImportError:  # the engine has a message for that
        return contextlib.nullcontext()
    return getattr(store, "_serry_joining_late", contextlib.nullcontext)()


def allow_in(owner: Any) -> None:
    """Patches a class whose constructor sets up a MooncakeDistributedStore."""
    original = owner.__init__

    @functools.wraps(original)
    def init(self: Any, *more: Any, **named: Any) -> None:
        with _joining_late():
            original(self, *more, **named)

    owner.__init__ = init


def has_started_late(store: Any) -> bool | None:
    """Reports whether a store's setup has returned without a master, or None if that client never does."""
    return getattr(store, "_serry_started_late", None)
