"""The HTTP side of resuming: an ASGI middleware that speaks with the proxy. docs/reference/streams.md describes the protocol."""

from __future__ import annotations

import abc
import json
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

from . import features, heartbeat, session, state
from .session import Message, Record, Send
from .whole import WholeSession

Receive = Callable[[], Awaitable[Message]]
Headers = list[tuple[bytes, bytes]]

HEADER = b"x-serry-resume"
PROTOCOL = b"1"
NOTES = b"x-serry-notes"
"""Lists the kinds of notes that the proxy knows besides those of the first release. The answer names those that it will have."""
REPORT = b"x-serry-report"
"""Asks /health for the engine's state, which the plugin gives without waiting for the scheduler."""
STALLED = b"x-serry-stalled"
STATE = b"x-serry-state"
OFF = b"x-serry-off"
"""Lists the features that are off."""
MODEL = b"x-serry-model"
"""Has digests of the model's configuration and of its checkpoint."""
ALIAS = b"x-request-id-serry"
"""Repeats HEADER, for routers that forward only some headers. The proxy sends it only through a router."""
INSTANCE = b"x-serry-instance"
"""Tells the proxy which server a router has chosen: its address, and a word that changes when it restarts."""
WHOLE = b"x-serry-whole"
"""Announces that an answer which is not streamed can be wrapped in a stream, and marks one that is."""
FIELD = "serry_resume"
SESSION = "serry_session"
"""The key of a request's session in its ASGI scope."""
_ANNOUNCEMENT = [(HEADER, PROTOCOL), (NOTES, b"state")]
_REPORT_LIFE = 0.25  # seconds for which the heartbeats of all streams share one report


class Middleware(abc.ABC):
    """Announces the plugin in the answer to /health, and gives each request that asks for it a session."""

    def __init__(self, app: Callable[[Message, Receive, Send], Awaitable[None]]) -> None:
        self._app, self._run = app, uuid.uuid4().hex[:8]
        self._stalled: float | None = None
        self._stalled_at = -_REPORT_LIFE

    @abc.abstractmethod
    def decode_chunk(self, value: Any) -> Any:
        """Returns the chunk that some parsed JSON describes, or raises ValueError."""

    def health(self, app: Any) -> Headers:
        """Returns further headers for the engine's own answer to /health."""
        return []

    def report(self, app: Any) -> Headers | None:
        """Returns the headers that describe a live engine. With None, the engine answers /health itself."""
        return None

    def stalled(self, app: Any, waiting: session.Session) -> float | None:
        """Returns what a session's heartbeat says."""
        if (now := time.monotonic()) - self._stalled_at >= _REPORT_LIFE and "health" not in features.OFF:
            seconds = dict(self.report(app) or ()).get(STALLED)
            self._stalled, self._stalled_at = None if seconds is None else float(seconds), now
        return self._stalled

    def opens_late(self, app: Any) -> bool:
        """Says whether the engine runs a request before it sends the headers of the answer."""
        return False

    def prepare_replay(self, path: str, request: Message, record: Record) -> None:  # noqa: B027
        """May change the request that continues a stream."""

    def finished(self, app: Any, ended: session.Session) -> None:  # noqa: B027
        """Is called when a session's request has ended."""

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self._app(scope, receive, send)
        headers = dict(scope["headers"])
        if scope["path"].endswith("/health"):
            return await self._answer_health(scope, receive, send, REPORT in headers)
        if (mode := headers.get(HEADER, headers.get(ALIAS))) is None or "streams" in features.OFF:
            return await self._app(scope, receive, send)
        keeps_state = HEADER not in headers or b"state" in headers.get(NOTES, b"").replace(b",", b" ").split()
        record, app = Record([], []), scope["app"]
        if routed := ALIAS in headers:
            name = "{}:{} {} whole".format(*scope.get("server") or ("", 0), self._run)
            send = _with_headers(send, [(INSTANCE, name.encode()), (b"x-accel-buffering", b"no")])
        mode, whole = mode.removesuffix(b"-whole"), mode.endswith(b"-whole")
        try:
            if mode not in (b"record", b"replay"):
                raise ValueError(f"the header {HEADER.decode()} must be record or replay")
            if mode == b"replay" or whole:
                body = await _read(receive)
                request, record = parse(body, self.decode_chunk) if mode == b"replay" else (_object(body), record)
                whole = whole and request.get("stream") is True  # a router makes a prefiller's request of it
                if whole:
                    request["stream"] = False
                self.prepare_replay(scope["path"], request, record)
                if record.items:
                    send = _keeping_item_ids(app, request.get("request_id"), record.items, send)
                scope, receive = _with_body(scope, receive, json.dumps(request).encode())
        except ValueError as error:
            bad = {"message": f"cannot resume the stream: {error}", "type": "BadRequestError", "code": 400}
            return await session.send_error(send, 400, bad)
        send = _with_headers(send, _ANNOUNCEMENT if keeps_state else _ANNOUNCEMENT[:1])
        kind = WholeSession if whole else session.Session
        begun = kind(scope["path"], _with_headers(send, [(WHOLE, PROTOCOL)]) if whole else send, record, keeps_state)
        begun.prefillers_weights = headers.get(session.WEIGHTS, b"").decode(errors="replace")
        scope[SESSION], token = begun, session.current.set(begun)
        opens, seconds = routed and self.opens_late(app), heartbeat.interval(headers.get(heartbeat.HEADER))
        try:
            with heartbeat.beating(begun, seconds, lambda: self.stalled(app, begun), opens):
                if opens and mode == b"replay":
                    await begun.open()
                await self._app(scope, receive, begun.send)
        except Exception as error:
            await begun.fail(scope, receive, error)
            raise
        finally:
            session.current.reset(token)
            begun.end()
            self.finished(app, begun)

    async def _answer_health(self, scope: Message, receive: Receive, send: Send, wants_report: bool) -> None:
        report = self.report(scope["app"]) if wants_report and "health" not in features.OFF else None
        headers = report or self.health(scope["app"])
        if features.OFF:
            headers = [*headers, (OFF, ",".join(features.OFF).encode())]
        send = _with_headers(send, headers if "streams" in features.OFF else [*_ANNOUNCEMENT, (WHOLE, PROTOCOL), *headers])
        if report is None:
            return await self._app(scope, receive, send)
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body", "body": b""})


def state_headers(stalled: float, paused: bool, draining: bool) -> Headers:
    """Returns the part of a report that both plugins have."""
    name = b"draining" if draining else b"paused" if paused else b""
    return [(STALLED, f"{stalled:.1f}".encode()), *([(STATE, name)] if name else [])]


def _object(body: bytes) -> Message:
    """Raises ValueError unless a body is a JSON object."""
    try:
        request = json.loads(body)
    except RecursionError:
        raise ValueError("the body is nested too deeply") from None
    if not isinstance(request, dict):
        raise ValueError("the body is not a JSON object")
    return request


def parse(body: bytes, decode_chunk: Callable[[Any], Any]) -> tuple[Message, Record]:
    """Splits a body into the client's request and the record of its stream. It raises ValueError."""
    request = _object(body)
    record = request.pop(FIELD, None)
    if not isinstance(record, dict) or not isinstance(record.get("chunks"), list):
        raise ValueError(f"the body has no list {FIELD}.chunks")
    items = record.get("items", [])
    if not isinstance(items, list) or not all(isinstance(i, dict) and all(isinstance(v, str) for v in i.values()) for i in items):
        raise ValueError(f"{FIELD}.items must be a list of objects with ids")
    earlier = None if record.get("state") is None else state.decode(record["state"])
    chunks = [decode_chunk(chunk) for chunk in record["chunks"]]
    return request, Record(chunks, items, earlier, record.get("any_weights") is True, record.get("less_room") is True)


def _keeping_item_ids(app: Any, response_id: Any, items: list[dict[str, str]], send: Send) -> Send:
    """Gives a stored response the ids that the client knows, before the client learns that it is complete."""

    async def sending(message: Message) -> None:
        if b"event: response.completed\n" in message.get("body", b""):
            stored = app.state.openai_serving_responses.response_store.get(response_id)
            for item, ids in zip(stored.output if stored else (), items, strict=False):
                for name in ids.keys() & {"id", "call_id"} & vars(item).keys():
                    setattr(item, name, ids[name])
        await send(message)

    return sending


def _with_headers(send: Send, headers: Headers) -> Send:
    def sending(message: Message) -> Awaitable[None]:
        if message["type"] == "http.response.start":
            message = message | {"headers": [*message.get("headers", ()), *headers]}
        return send(message)

    return sending


async def _read(receive: Receive) -> bytes:
    parts = [await receive()]
    while parts[-1].get("more_body"):
        parts.append(await receive())
    return b"".join(part.get("body", b"") for part in parts)


def _with_body(scope: Message, receive: Receive, body: bytes) -> tuple[Message, Receive]:
    unread = [{"type": "http.request", "body": body}]

    async def again() -> Message:
        return unread.pop() if unread else await receive()

    headers = [(name, str(len(body)).encode() if name == b"content-length" else value) for name, value in scope["headers"]]
    return scope | {"headers": headers}, again
