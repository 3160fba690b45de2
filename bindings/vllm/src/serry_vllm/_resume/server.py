"""Adds the middleware that speaks with the proxy to vLLM's API server."""

from __future__ import annotations

import contextlib
import functools
from typing import Any

from _serry_plugin import features, middleware
from _serry_plugin.session import Message, Record, Send, Session

from . import chunks, identity, responses
from .health import Report

_UPDATES = ("/sleep", "/wake_up", "/collective_rpc", "/update_weights", "_weight_update", "/init_weight_transfer_engine")
"""The ends of the routes during which an engine makes no step."""


class Middleware(middleware.Middleware):
    async def __call__(self, scope: Message, receive: middleware.Receive, send: Send) -> None:
        report = _report(scope["app"]) if scope.get("path", "").endswith(_UPDATES) else None
        with report.updating() if report else contextlib.nullcontext():
            await super().__call__(scope, receive, send)

    def health(self, app: Any) -> middleware.Headers:
        return report.headers() if (report := _report(app)) else []

    def report(self, app: Any) -> middleware.Headers | None:
        headers = report.state() if (report := _report(app)) else None
        if headers and "streams" not in features.OFF:
            model = identity.of_model(app.state.engine_client.vllm_config)
            headers.append((middleware.MODEL, f"{model.config} {model.weights}".encode()))
        return headers

    def stalled(self, app: Any, waiting: Session) -> float | None:
        engine, report = super().stalled(app, waiting), _report(app)
        blocks = report.waits.longest(waiting.generations) if report else None
        return None if engine is None or blocks is None else max(engine, blocks)

    def decode_chunk(self, value: Any) -> chunks.Chunk:
        return chunks.decode(value)

    def prepare_replay(self, path: str, request: Message, record: Record) -> None:
        if record.state and not record.less_room and path.endswith("/v1/responses"):
            responses.keep_limit(request, record.state)


def _report(app: Any) -> Report | None:
    return getattr(app.state, "serry_health", None)  # a server that does not generate has none


def patch_app(module: Any) -> None:
    original = module.init_entrypoints_middleware

    @functools.wraps(original)
    def init_entrypoints_middleware(args: Any, app: Any, *more: Any, **named: Any) -> Any:
        app.add_middleware(Middleware)  # the first one is the innermost, so keys are checked before a body is read
        return original(args, app, *more, **named)

    module.init_entrypoints_middleware = init_entrypoints_middleware
