"""What the answer to /health tells the proxy: for how long the engine has made no step, and which store has its KV blocks."""

from __future__ import annotations

import asyncio
import functools
import logging
from typing import Any

from . import store

STALLED = b"x-serry-stalled"
STORE = b"x-serry-store"
INTERVAL = 0.5
"""Seconds between two calls of the engines, and the resolution of the reported time."""


class Report:
    """Watches the engines of an API server.

    An engine answers calls between two steps, also if those give no output or serve another API server, and while its requests wait
    for KV blocks, for a grammar or for the end of a pause. So a call stays unanswered for as long as an engine is stuck.
    """

    def __init__(self, llm: Any) -> None:
        self._llm = llm
        self._stalled: float | None = 0.0
        self._task = asyncio.create_task(self._watch())

    def headers(self) -> list[tuple[bytes, bytes]]:
        found = [] if self._stalled is None else [(STALLED, f"{self._stalled:.1f}".encode())]
        if fingerprint := store.fingerprint(self._llm.vllm_config):
            found.append((STORE, fingerprint.encode()))
        return found

    async def _watch(self) -> None:
        try:
            while True:
                await self._call()
                self._stalled = 0.0
                await asyncio.sleep(INTERVAL)
        except Exception as error:  # the engine is dead or shuts down
            logging.getLogger("vllm.serry").debug("no longer watching the engine's steps: %s", error)
            self._stalled = None

    async def _call(self) -> None:
        """Returns when all engines have answered, or when their set has changed, because a removed one never answers."""
        client = self._llm.engine_core
        ranks, waited = list(client.engine_ranks_managed), 0.0
        call = asyncio.ensure_future(client.call_utility_all_async("is_scheduler_paused"))
        try:
            while ranks == client.engine_ranks_managed:
                await asyncio.wait([call], timeout=INTERVAL)
                if call.done():
                    call.result()
                    return
                # Counting intervals leaves out the time for which this process itself could not read an answer.
                if waited or self._may_have_requests():
                    self._stalled = waited = waited + INTERVAL
        finally:
            call.cancel()

    def _may_have_requests(self) -> bool:
        """An API server does not know the requests of the others, and cannot ask a stuck engine for them."""
        return bool(self._llm._client_count > 1 or self._llm.output_processor.has_unfinished_requests())


def patch_app_state(module: Any) -> None:
    original = module.init_generate_state

    @functools.wraps(original)
    async def init_generate_state(engine_client: Any, state: Any, *more: Any, **named: Any) -> Any:
        result = await original(engine_client, state, *more, **named)
        state.serry_health = Report(engine_client)
        return result

    module.init_generate_state = init_generate_state
