"""Lets a route that does not stream get its one output from a generation that is recorded token by token."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import AsyncGenerator
from typing import Any

from _serry_plugin.session import Session
from vllm.sampling_params import RequestOutputKind


def in_deltas(params: Any) -> Any:
    params = copy.copy(params)
    params.output_kind = RequestOutputKind.DELTA
    return params


def obstacle(config: Any) -> str:
    """Says what the answer would lack after a continuation. A stream's client has that part already."""
    if getattr(config.model_config, "return_sampling_mask", False):
        return "its instance returns sampling masks"
    routing = getattr(config, "aux_output_config", config.model_config)
    return "its instance returns routed experts" if getattr(routing, "enable_return_routed_experts", False) else ""


async def merged(session: Session, params: Any, outputs: AsyncGenerator[Any, None]) -> AsyncGenerator[Any, None]:
    """Yields the sum of the outputs, as vLLM does for a request that is not streamed."""
    total, transfer = None, (params.extra_args or {}).get("kv_transfer_params")
    await session.flush()  # a router takes a crash before the headers for a failed connection
    async with contextlib.aclosing(outputs):
        async for output in outputs:
            if transfer and not hasattr(output, "serry_replayed"):
                # The blocks have arrived. If the connection closes now, vLLM must not ask the prefiller for them again.
                transfer["do_remote_prefill"], transfer = False, None
            for part in output.outputs:
                if part.logprobs is not None and not part.logprobs:  # an empty list is the detokenizer's own
                    part.logprobs = copy.deepcopy(part.logprobs)
            if total is None:
                total = output
                continue
            total.add(output, aggregate=True)
            if getattr(total, "prompt_token_id_logprobs", 0) is None:
                total.prompt_token_id_logprobs = output.prompt_token_id_logprobs
    if total is not None:
        total.outputs.sort(key=lambda part: part.index)
        yield total
