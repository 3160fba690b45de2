"""Adds the middleware that speaks with the proxy to SGLang's HTTP server."""

from __future__ import annotations

import contextvars
import functools
from typing import Any

from _serry_plugin import clock, middleware, session

from . import chunks, health

patch_clock = clock.patch


class Middleware(middleware.Middleware):
    def report(self, app: Any) -> middleware.Headers | None:
        return health.report(app.state.openai_serving_completion.tokenizer_manager)

    def opens_late(self, app: Any) -> bool:
        """A router must see a prefiller's errors, and a decoder sends the prefiller's token before it runs."""
        return bool(app.state.openai_serving_completion.tokenizer_manager.disaggregation_mode.value == "null")

    def decode_chunk(self, value: Any) -> chunks.Chunk:
        return chunks.decode(value)

    def finished(self, app: Any, ended: session.Session) -> None:
        """Takes an aborted response out of the store, where it would hide the one that the next instance completes under the same id."""
        if ended.aborted and ended.path.endswith("/v1/responses"):
            store = app.state.openai_serving_responses.response_store
            for response_id in ended.generations:
                if response_id in store and not store[response_id].background:
                    del store[response_id]


def patch_app(module: Any) -> None:
    """The router is behind the check of keys. It can also still be changed in a tokenizer worker, which loads plugins while it starts."""
    module.app.router.middleware_stack = Middleware(module.app.router.middleware_stack)


def patch_responses(module: Any) -> None:
    """Only one stream may store a response. If a response returns to this instance, its continuation takes that right over."""
    original = module.OpenAIServingResponses._is_response_id_active

    @functools.wraps(original)
    def is_active(self: Any, response_id: str) -> Any:
        if (current := session.current.get()) is not None and (current.continues or current.earlier is not None):
            self._active_stream_owners.pop(response_id, None)
        return original(self, response_id)

    module.OpenAIServingResponses._is_response_id_active = is_active


def patch_rendering(module: Any) -> None:
    """Lets the thread that renders a template see the request's session."""
    original = module.OpenAIServingBase.__init__

    @functools.wraps(original)
    def init(self: Any, *more: Any, **named: Any) -> None:
        original(self, *more, **named)
        convert = self._convert_to_internal_request

        def convert_in_session(request: Any, raw_request: Any = None, *rest: Any, **options: Any) -> Any:
            context = contextvars.copy_context()
            if raw_request is not None and middleware.SESSION in raw_request.scope:
                context.run(session.current.set, raw_request.scope[middleware.SESSION])
            return context.run(convert, request, raw_request, *rest, **options)

        self._convert_to_internal_request = convert_in_session

    module.OpenAIServingBase.__init__ = init
