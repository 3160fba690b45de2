"""MooncakeDistributedStoreAsync: the store for asyncio."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Any

from .store import MooncakeDistributedStore


class MooncakeDistributedStoreAsync(MooncakeDistributedStore):
    """Has a coroutine ``async_<name>`` for each method, which runs it on the loop's default executor.

    Cancelling the coroutine does not end the call, so its buffers stay in use until that has returned.
    """

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = getattr(self, name.removeprefix("async_"), None) if name.startswith("async_") else None
        if not callable(method):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

        @functools.wraps(method)
        async def call(*args: Any, **kwargs: Any) -> Any:
            return await asyncio.to_thread(method, *args, **kwargs)

        return call
