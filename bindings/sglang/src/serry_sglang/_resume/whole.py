"""Lets a route that does not stream get its one output from a generation that is recorded token by token."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator
from typing import Any

from _serry_plugin.session import Session
from fastapi import HTTPException

from .choice import Output

#: SGLang refuses these in a stream, or gives a stream something else.
_NOT_STREAMED = (
    "return_flat_raw_output_top_logprobs",
    "return_flat_raw_sampling_mask",
    "return_flat_raw_top_logprobs",
    "return_hidden_states",
    "return_indexer_topk",
    "return_routed_experts",
    "return_sampling_mask",
    "token_ids_logprob_rows",
)
_SENT = "response_sent_to_client_ts"
_COALESCED = 16  # outputs at a time; SGLang warns of a backlog from 20 on


def obstacle(request: Any) -> str:
    """Says why a request that has not been tokenized must stay as it is, or returns ""."""
    for name in _NOT_STREAMED:
        if getattr(request, name, None):
            return f"it uses {name}"
    settings = request.sampling_params if isinstance(request.sampling_params, list) else [request.sampling_params]
    return "it uses beam search" if any(isinstance(one, dict) and one.get("beam_width") for one in settings) else ""


def _raise_if_aborted(output: Output) -> None:
    """Raises what SGLang raises for a request that is not streamed."""
    finish = output["meta_info"].get("finish_reason")
    status = finish.get("status_code") if isinstance(finish, dict) and finish.get("type") == "abort" else None
    if status == 400:
        raise ValueError(finish["message"])
    if status and 400 < status < 600:
        raise HTTPException(status_code=status, detail=finish["message"])


async def announced(session: Session, why: str, outputs: AsyncGenerator[Any, None]) -> AsyncGenerator[Any, None]:
    """Passes on the output of a request with an obstacle, after telling the proxy that no notes will come."""
    session.note(f"obstacle {why}")
    await session.flush()
    async with contextlib.aclosing(outputs):
        async for output in outputs:
            yield output


async def merged(manager: Any, outputs: AsyncGenerator[Output, None]) -> AsyncGenerator[Any, None]:
    """Yields the complete output of each choice. Those of a batch come as a list."""
    kept: dict[int | None, list[Output]] = {}
    sent: dict[int | None, Any] = {}
    async with contextlib.aclosing(outputs):
        async for output in outputs:
            _raise_if_aborted(output)
            index = output.get("index")
            sent.setdefault(index, output["meta_info"].get(_SENT))
            parts = kept.setdefault(index, [])
            if not manager.incremental_streaming_output:
                parts.clear()
            parts.append(output)
    results = []
    for index in sorted(kept, key=lambda index: index or 0):
        parts = kept[index]
        while len(parts) > 1:
            starts = range(0, len(parts), _COALESCED)
            parts = [manager._coalesce_streaming_chunks(parts[i : i + _COALESCED], "") for i in starts]
        result = {name: value for name, value in parts[0].items() if name != "index"}
        if sent[index] is not None:
            result["meta_info"][_SENT] = sent[index]
        results.append(result)
    yield results[0] if None in kept else results
