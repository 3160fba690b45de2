"""What the answer to /health tells the proxy: whether the engine steps, pauses or drains, and which store has its KV blocks."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
from collections.abc import Iterator
from typing import Any

from _serry_plugin import dumps
from _serry_plugin.features import OFF
from _serry_plugin.middleware import STALLED, Headers, state_headers
from _serry_plugin.session import WEIGHTS

from . import store
from .waits import Waits

STORE = b"x-serry-store"
INTERVAL = 0.5
"""Seconds between two calls of the engines, and the resolution of the reported time."""
_DRAINING = "Server shutting down"  # an engine's answer to every call after SIGTERM


class Report:
    """Watches the engines of an API server.

    An engine answers calls between two steps, also if those give no output or serve another API server, and while its requests wait
    for KV blocks, for a grammar or for the end of a pause. So a call stays unanswered for as long as an engine is stuck.
    """

    def __init__(self, llm: Any) -> None:
        self._llm = llm
        self._stalled: float | None = 0.0
        self._paused = self._draining = self._dumps = False
        self._updates = 0  # requests in flight for which the engine may stand still
        self._weights = ""  # the name of their version, if the instance may be one of a pair
        self.waits = Waits(llm)
        self._task = asyncio.create_task(self._watch())

    def headers(self) -> Headers:
        """Returns what a proxy of release 0.3.0 reads."""
        if self._stalled is None or self._draining:
            return self._store()
        return [(STALLED, f"{self._stalled:.1f}".encode()), *self._store()]

    def state(self) -> Headers | None:
        """Returns None if the engine is dead."""
        if self._stalled is None or self._llm.errored:
            return None
        paused = self._paused or bool(self._updates and self._stalled and not self._dumps)
        weights = [(WEIGHTS, self._weights.encode())] if self._weights else []
        return state_headers(0 if paused else self._stalled, paused, self._draining) + self._store() + weights

    @contextlib.contextmanager
    def updating(self) -> Iterator[None]:
        """Takes the engine's silence for a pause, unless it was stuck before."""
        excused = (self._stalled or 0) < 10 * INTERVAL
        self._updates += excused
        try:
            yield
        finally:
            self._updates -= excused

    def _store(self) -> Headers:
        fingerprint = "" if "store_keys" in OFF else store.fingerprint(self._llm.vllm_config)
        return [(STORE, fingerprint.encode())] if fingerprint else []

    async def _watch(self) -> None:
        try:
            while True:
                await self._call()
                self._stalled, self._dumps = 0.0, False
                await asyncio.sleep(INTERVAL * (10 if self._draining else 1))  # vLLM then logs each call
        except Exception as error:  # the engine is dead
            logging.getLogger("vllm.serry").debug("no longer watching the engine's steps: %s", error)
            self._stalled = None

    async def _call(self) -> None:
        """Returns when all engines have answered, or when their set has changed, because a removed one never answers."""
        client = self._llm.engine_core
        ranks, waited = list(client.engine_ranks_managed), 0.0
        call = asyncio.ensure_future(self._ask(client))
        try:
            while ranks == client.engine_ranks_managed:
                await asyncio.wait([call], timeout=INTERVAL)
                if call.done():
                    self._draining = _DRAINING in str(call.exception())
                    self._paused = not self._draining and call.result()
                    return
                # Counting intervals leaves out the time for which this process itself could not read an answer.
                if waited or self._may_have_requests():
                    self._stalled = waited = waited + INTERVAL
                if waited < dumps.FOR_EVER and dumps.in_progress(os.getpid()):
                    self._stalled = waited = dumps.FOR_EVER
                    self._paused, self._dumps = False, True
        finally:
            call.cancel()

    async def _ask(self, client: Any) -> bool:
        """Says whether an engine is paused."""
        await self.waits.update()
        if self._llm.vllm_config.kv_transfer_config is not None and "versions" not in OFF:
            states = await client.call_utility_all_async("serry_state")
            names = {name for _, name in states}
            self._weights = names.pop() if len(names) == 1 else ""
            return any(paused for paused, _ in states)
        return any(await client.call_utility_all_async("is_scheduler_paused"))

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
