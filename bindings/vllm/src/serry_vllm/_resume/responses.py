"""Keeps what /v1/responses stores and echoes in line with what the client has seen."""

from __future__ import annotations

import functools
from typing import Any

from _serry_plugin import session
from _serry_plugin.session import Message
from _serry_plugin.state import State


def keep_limit(request: Message, earlier: State) -> None:
    """Gives a request the limit on tokens that the first instance has derived. A response's first event shows that limit."""
    if request.get("max_output_tokens") is None and 0 in earlier.prompts:
        request["max_output_tokens"] = earlier.prompts[0].limit


def patch_status(module: Any) -> None:
    """Marks an aborted response as failed, which is all that the client of a background response can see.

    Any other one leaves the store, where it would hide the response that the next instance completes under the same id.
    """
    original = module.OpenAIServingResponses.responses_full_generator

    @functools.wraps(original)
    async def responses_full_generator(self: Any, *more: Any, **named: Any) -> Any:
        response = await original(self, *more, **named)
        current = session.current.get()
        if current is not None and current.aborted and hasattr(response, "status"):
            response.status, response.incomplete_details = "failed", None
            if not response.background and self.response_store.get(response.id) is response:
                del self.response_store[response.id]
        return response

    module.OpenAIServingResponses.responses_full_generator = responses_full_generator
