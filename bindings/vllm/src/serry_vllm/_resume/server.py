"""Adds the middleware that speaks with the proxy to vLLM's API server."""

from __future__ import annotations

import functools
from typing import Any

from _serry_plugin import middleware
from _serry_plugin.session import Message, Record

from . import chunks, responses


class Middleware(middleware.Middleware):
    def health(self, app: Any) -> list[tuple[bytes, bytes]]:
        report = getattr(app.state, "serry_health", None)  # a server that does not generate has none
        return report.headers() if report else []

    def decode_chunk(self, value: Any) -> chunks.Chunk:
        return chunks.decode(value)

    def prepare_replay(self, path: str, request: Message, record: Record) -> None:
        if record.state and path.endswith("/v1/responses"):
            responses.keep_limit(request, record.state)


def patch_app(module: Any) -> None:
    original = module.init_entrypoints_middleware

    @functools.wraps(original)
    def init_entrypoints_middleware(args: Any, app: Any, *more: Any, **named: Any) -> Any:
        app.add_middleware(Middleware)  # the first one is the innermost, so keys are checked before a body is read
        return original(args, app, *more, **named)

    module.init_entrypoints_middleware = init_entrypoints_middleware
