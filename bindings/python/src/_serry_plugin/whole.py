"""Wraps an answer that is not streamed in a stream: the notes come first, and then the engine's own answer as one event."""

from __future__ import annotations

import json
from typing import Any

from .session import Message, Record, Send, Session


class WholeSession(Session):
    """Holds the route's answer back until it is complete. An error from before the first note stays an ordinary response."""

    whole = True

    def __init__(self, path: str, send: Send, record: Record, keeps_state: bool) -> None:
        super().__init__(path, send, record, keeps_state)
        self._start: Message | None = None
        self._parts: list[bytes] = []

    async def flush(self) -> None:
        self._replaying = False
        if self.unsent and not self._ended:
            await self.open()
            await super().send({"type": "http.response.body", "body": b"", "more_body": True})

    async def fail(self, scope: Message, receive: Any, error: Exception) -> None:
        """The engine answers an exception outside the middleware, where its answer could not be wrapped any more."""
        handler = getattr(scope["app"], "exception_handlers", {}).get(Exception)
        if self._ended or not self._streaming:
            return
        self._parts.clear()
        if handler is None:
            return await self._wrap(500, [(b"content-type", b"text/plain; charset=utf-8")], b"Internal Server Error")
        from starlette.requests import Request

        response = await handler(Request(scope), error)
        await self._wrap(response.status_code, response.raw_headers, response.body)

    async def send(self, message: Message, ours: bool = False) -> None:
        if ours:
            return await super().send(message, ours)
        if message["type"] == "http.response.start":
            self._start = message
            return
        self._parts.append(message.get("body", b""))
        if message.get("more_body") or self._start is None:
            return
        start, body, self._parts = self._start, b"".join(self._parts), []
        if self._streaming or start["status"] == 200 and not self._error:
            return await self._wrap(start["status"], start.get("headers", ()), body)
        await super().send(start)
        await super().send({"type": "http.response.body", "body": body})

    async def _wrap(self, status: int, headers: Any, body: bytes) -> None:
        named: dict[str, list[str]] = {}
        for name, value in headers:
            named.setdefault(name.decode("latin-1"), []).append(value.decode("latin-1"))
        about = json.dumps({"status": status, "headers": named}).encode()
        is_json = "json" in "".join(named.get("content-type", ())) and body[:1] in (b"{", b"[")
        if is_json and b"\n" not in body and b"\r" not in body:
            content = b'"body":' + body
        else:
            content = b'"text":' + json.dumps(body.decode(errors="replace")).encode()
        await self.open()
        event = b'data: {"serry_whole":%s,%s}\n\ndata: [DONE]\n\n' % (about, content)
        await super().send({"type": "http.response.body", "body": event})
