"""Leads an update in the tokenizer manager, so that the trainer makes one request and cannot leave a server paused."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import time
import uuid
from typing import Any

from _serry_plugin.features import OFF
from sglang.srt.managers import io_struct

from . import options
from .steps import BUSY, FETCHING, NOT_BEGUN, Step

_POLL = 0.2  # seconds between two steps
_PATIENCE = 600.0  # seconds for one step, at least
_SWITCHES = 10  # each attempt retracts the running requests
_STANDSTILL = 10.0  # seconds in which no KV transfer ends, after which those that wait are aborted
_LOCK = asyncio.Lock()  # one update at a time


async def _run(manager: Any, step: Step, label: str | None = None) -> tuple[bool, str]:
    """Runs a step on all ranks. Of several failures it returns one that another attempt would not cure, if there is one."""
    rid, payload = uuid.uuid4().hex, dataclasses.asdict(step)
    request = io_struct.PluginWeightUpdateReqInput(rid=rid, handler=options.HANDLER, payload=payload, weight_version=label)
    try:
        replies = await asyncio.wait_for(manager.plugin_weight_update_communicator(request), max(step.timeout, _PATIENCE))
    except TimeoutError:
        return False, f"the schedulers have not answered the step {step.name}, which they may still run"
    replies = [reply for reply in replies if reply.rid == rid]  # when ranks come or go, SGLang can count an earlier step's reply
    if not replies:
        return False, NOT_BEGUN
    failures = [reply.message for reply in replies if not reply.success]
    if not failures:
        return True, replies[0].message
    return False, min(failures, key=lambda message: (message in (FETCHING, NOT_BEGUN, BUSY), message.startswith("another rank")))


async def _update(manager: Any, update: options.Update, label: str) -> tuple[bool, str]:
    fetch = Step("fetch", uuid.uuid4().hex, update.version, update.peers, update.timeout)
    deadline, switches = time.monotonic() + update.timeout, 0
    while True:
        done, message = await _run(manager, fetch)
        if done:
            switches += 1
            done, message = await _switch(manager, dataclasses.replace(fetch, name="switch"), label, deadline)
        if done:
            return True, f"serving version {update.version}"
        if message not in (FETCHING, NOT_BEGUN, BUSY) or switches == _SWITCHES:
            return False, message
        if time.monotonic() > deadline:
            return False, f"timed out after {update.timeout}s: {message}"
        await asyncio.sleep(_POLL)


async def _drain(manager: Any, deadline: float) -> None:
    """Holds new requests back until the KV transfers have ended.

    The other side may hold back a request that this side has admitted, for its own update. Only an abort ends that wait.
    """
    if manager.tokenizer_ipc_name is None:
        manager.is_pause = True
    else:  # in this mode the router pauses all tokenizer workers, and no scheduler. It aborts nothing itself.
        await manager._pause_continue_through_router(io_struct.PauseGenerationReqInput(mode="abort"))
    seen: set[str] = set()
    advanced = time.monotonic()
    while time.monotonic() < deadline:
        await asyncio.sleep(_POLL)  # first, for the requests that are being tokenized
        done, left = await _run(manager, Step("evict" if time.monotonic() > advanced + _STANDSTILL else "drain"))
        if done:
            return
        if left not in seen:
            seen.add(left)
            advanced = time.monotonic()


async def _switch(manager: Any, step: Step, label: str, deadline: float) -> tuple[bool, str]:
    """Running requests are retracted, and prefilled again with the new weights. A server that its user has paused stays paused."""
    pauses = not manager.is_pause
    try:
        if pauses:
            if manager.disaggregation_mode.value != "null" and "pair_updates" not in OFF:
                await _drain(manager, deadline)
            await manager.pause_generation(io_struct.PauseGenerationReqInput(mode="retract"))
        done, message = await _run(manager, step, label)
        if done:
            manager._update_weight_version_if_provided(label)
            if manager.mm_processor is not None:
                manager.mm_processor.clear_preprocess_cache()
        return done, message
    finally:
        if pauses:
            await manager.continue_generation(io_struct.ContinueGenerationReqInput(torch_empty_cache=False))


async def _serve(manager: Any, request: Any) -> Any:
    try:
        update = options.Update.parse(request.payload)
    except ValueError as error:
        return io_struct.PluginWeightUpdateReqOutput(success=False, message=str(error))
    async with _LOCK:
        done, message = await _update(manager, update, request.weight_version or str(update.version))
    return io_struct.PluginWeightUpdateReqOutput(success=done, message=message)


async def _adopt_label(manager: Any) -> None:
    async with _LOCK:
        _, label = await _run(manager, Step("label"))
        manager._update_weight_version_if_provided(label or None)


def patch_manager(module: Any) -> None:
    manager = module.TokenizerManager
    original_update, original_start = manager.plugin_weight_update, manager.auto_create_handle_loop

    @functools.wraps(original_update)
    async def plugin_weight_update(self: Any, obj: Any, request: Any = None) -> Any:
        if obj.handler != options.HANDLER:
            return await original_update(self, obj, request)
        self.auto_create_handle_loop()
        return await asyncio.shield(_serve(self, obj))

    @functools.wraps(original_start)
    def auto_create_handle_loop(self: Any) -> None:
        starts = self.event_loop is None
        original_start(self)
        if starts and options.has_peers():
            self.asyncio_tasks.add(self.event_loop.create_task(_adopt_label(self)))

    manager.plugin_weight_update, manager.auto_create_handle_loop = plugin_weight_update, auto_create_handle_loop
