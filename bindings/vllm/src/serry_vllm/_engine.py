"""Registers the weight-transfer backend "serry", and makes vLLM's engine clear its caches in the same call that switches the weights."""

from __future__ import annotations

import functools
import time
from typing import Any

from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.engine.core import DPEngineCoreProc, EngineCore, EngineCoreProc

_collective_rpc = EngineCore.collective_rpc
_TRANSFER_TIME = 60  # seconds


def _finish_transfers(engine: Any) -> None:
    """Makes steps without new requests, until only running ones hold KV blocks. vLLM cannot free those of a transfer."""
    scheduler, deadline = engine.scheduler, time.monotonic() + _TRANSFER_TIME

    def transfers(request: Any) -> bool:
        return request.status.name != "RUNNING" and any(scheduler.kv_cache_manager.get_block_ids(request.request_id))

    scheduler.set_pause_state(PauseState.PAUSED_NEW)
    try:
        while any(map(transfers, scheduler.requests.values())):
            if time.monotonic() > deadline:
                raise RuntimeError(f"the weights have not changed, because KV transfers hold blocks after {_TRANSFER_TIME} s")
            engine._process_engine_step()
    finally:
        scheduler.set_pause_state(PauseState.UNPAUSED)


@functools.wraps(_collective_rpc)  # vLLM converts the arguments by the signature
def _switching_rpc(engine: Any, method: Any, *args: Any, **kwargs: Any) -> Any:
    config = engine.vllm_config.weight_transfer_config
    if method not in ("update_weights", "finish_weight_update") or config is None or config.backend != "serry":
        return _collective_rpc(engine, method, *args, **kwargs)
    if method == "finish_weight_update":
        if isinstance(engine, DPEngineCoreProc) and not engine.is_scheduler_paused():  # one rank would vote while another is in a step
            raise RuntimeError("data-parallel ranks that share experts must be paused for the switch: POST /pause?mode=keep")
        steps = isinstance(engine, EngineCoreProc) and not engine.is_scheduler_paused()
        if steps and engine.vllm_config.kv_transfer_config is not None:
            _finish_transfers(engine)
        # First, so that a cache which cannot be cleared prevents the switch. No step runs in between. Running requests are prefilled again.
        engine._reset_caches()
    errors = _collective_rpc(engine, method, *args, **kwargs)
    if any(errors):
        raise RuntimeError("; ".join(dict.fromkeys(filter(None, errors))))
    return errors


EngineCore.collective_rpc = _switching_rpc
WeightTransferEngineFactory.register_engine("serry", f"{__package__}._backend", "Backend")
