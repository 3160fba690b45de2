"""Keeps what /v1/responses stores and echoes in line with what the client has seen."""

from __future__ import annotations

import functools
from typing import Any

from . import session
from .session import Message, Send
from .state import State


def keep_limit(request: Message, earlier: State) -> None:
    """Gives a request the limit on tokens that the first instance has derived. A response's first event shows that limit."""
    if request.get("max_output_tokens") is None and 0 in earlier.prompts:
        request["max_output_tokens"] = earlier.prompts[0].limit


def keeping_item_ids(app: Any, response_id: Any, items: list[dict[str, str]], send: Send) -> Send:
    """Gives a stored response the ids that the client knows, before the client learns that it is complete."""

    async def sending(message: Message) -> None:
        if b"event: response.completed\n" in message.get("body", b""):
            stored = app.state.openai_serving_responses.response_store.get(response_id)
            for item, ids in zip(stored.output if stored else (), items, strict=False):
                for name in ids.keys() & {"id", "call_id"} & vars(item).keys():
                    setattr(item, name, ids[name])
        await send(message)

    return sending


def patch_status(module: Any) -> None:
    """Marks an aborted response as failed. That reaches the store, and is all that the client of a background response can see."""
    original = module.OpenAIServingResponses.responses_full_generator

    @functools.wraps(original)
    async def responses_full_generator(self: Any, *more: Any, **named: Any) -> Any:
        response = await original(self, *more, **named)
        current = session.current.get()
        if current is not None and current.aborted and hasattr(response, "status"):
            response.status, response.incomplete_details = "failed", None
        return response

    module.OpenAIServingResponses.responses_full_generator = responses_full_generator
