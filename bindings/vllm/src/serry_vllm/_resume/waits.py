"""Finds the requests that wait for KV blocks. Their engine goes on making steps, also if the blocks never come."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

from _serry_plugin.features import OFF


class Waits:
    """What an API server knows of them."""

    def __init__(self, llm: Any) -> None:
        self._llm = llm
        self._since: dict[str, float] = {}  # by the engine's id of the request

    async def update(self) -> None:
        if self._llm.vllm_config.kv_transfer_config is None or "kv_waits" in OFF:
            return
        engines, now = await self._llm.engine_core.call_utility_all_async("serry_awaiting_blocks"), time.monotonic()
        self._since = {name: self._since.get(name, now) for names in engines for name in names}

    def longest(self, ids: Iterable[str]) -> float | None:
        """Returns the seconds for which one of a route's requests has waited, or None if that cannot be known."""
        if "kv_waits" in OFF and self._llm.vllm_config.kv_transfer_config is not None:
            return None
        now = time.monotonic()
        # The engine adds a suffix to a route's id, and for one of several choices also a prefix.
        return max((now - since for one in ids for name, since in self._since.items() if one in name), default=0.0)


def patch_core(module: Any) -> None:
    def awaiting_blocks(self: Any) -> list[str]:
        """A request keeps its status after its blocks have come, until the batch has room for it."""
        scheduler = self.scheduler
        waiting = (name for name, request in scheduler.requests.items() if request.status.name == "WAITING_FOR_REMOTE_KVS")
        return [name for name in waiting if name not in scheduler.finished_recving_kv_req_ids]

    module.EngineCore.serry_awaiting_blocks = awaiting_blocks
