"""The HTTP side of resuming: an ASGI middleware that speaks with the proxy. docs/reference/proxy.md describes the protocol."""

from __future__ import annotations

import collections
import contextvars
import functools
import json
from collections.abc import Awaitable, Callable
from typing import Any

from . import chunks

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

HEADER = b"x-serry-resume"
PROTOCOL = b"1"
FIELD = "serry_resume"


class Session:
    """One streamed request of the proxy. Its notes reach the proxy as comments, before the events that follow from them."""

    def __init__(self, path: str, send: Send, recorded: list[chunks.Chunk]) -> None:
        self.has_prompts = path.endswith("/v1/completions")
        """The route may start several generations at once, one for each prompt."""
        self.generations: dict[str, Any] = {}
        """By the id under which the route has started them."""
        self.recorded: dict[tuple[int, int], list[chunks.Chunk]] = collections.defaultdict(list)
        """What earlier instances have generated, by prompt and choice."""
        for chunk in recorded:
            self.recorded[chunk.prompt, chunk.choice].append(chunk)
        self._send, self._streaming, self._notes = send, False, ""

    def note(self, text: str) -> None:
        """Adds a note, which goes out with the next event."""
        self._notes += f": serry {text}\n\n"

    async def flush(self) -> None:
        """Sends the notes that no event has taken along."""
        if self._notes and self._streaming:
            await self.send({"type": "http.response.body", "body": b"", "more_body": True})

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self._streaming = dict(message.get("headers", ())).get(b"content-type", b"").startswith(b"text/event-stream")
            message = _announcing(message)
        elif self._notes and self._streaming:
            message, self._notes = message | {"body": self._notes.encode() + message.get("body", b"")}, ""
        await self._send(message)


current: contextvars.ContextVar[Session | None] = contextvars.ContextVar("serry_resume", default=None)


class Middleware:
    """Announces the plugin in the answer to /health, and gives each request that asks for it a session."""

    def __init__(self, app: Callable[[Message, Receive, Send], Awaitable[None]]) -> None:
        self._app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        mode = dict(scope["headers"]).get(HEADER) if scope["type"] == "http" else None
        if mode is None:
            health = scope["type"] == "http" and scope["path"].endswith("/health")
            return await self._app(scope, receive, (lambda message: send(_announcing(message))) if health else send)
        recorded: list[chunks.Chunk] = []
        try:
            if mode == b"replay":
                request, recorded, items = parse(await _read(receive))
                scope, receive = _with_body(scope, receive, json.dumps(request).encode())
                if items:
                    send = _keeping_item_ids(scope["app"], request.get("request_id"), items, send)
            elif mode != b"record":
                raise ValueError(f"the header {HEADER.decode()} must be record or replay")
        except ValueError as error:
            return await _refuse(send, f"cannot resume the stream: {error}")
        session = Session(scope["path"], send, recorded)
        token = current.set(session)
        try:
            await self._app(scope, receive, session.send)
        finally:
            current.reset(token)
            session.recorded.clear()  # tasks that vLLM starts during a request keep its context for ever


def parse(body: bytes) -> tuple[Message, list[chunks.Chunk], list[dict[str, str]]]:
    """Splits a body into the client's request, the chunks so far, and the ids of a response's items. It raises ValueError."""
    try:
        request = json.loads(body)
    except RecursionError:
        raise ValueError("the body is nested too deeply") from None
    state = request.pop(FIELD, None) if isinstance(request, dict) else None
    if not isinstance(state, dict) or not isinstance(state.get("chunks"), list):
        raise ValueError(f"the body has no list {FIELD}.chunks")
    items = state.get("items", [])
    if not isinstance(items, list) or not all(isinstance(i, dict) and all(isinstance(v, str) for v in i.values()) for i in items):
        raise ValueError(f"{FIELD}.items must be a list of objects with ids")
    return request, [chunks.decode(chunk) for chunk in state["chunks"]], items


def _announcing(message: Message) -> Message:
    if message["type"] != "http.response.start":
        return message
    return message | {"headers": [*message.get("headers", ()), (HEADER, PROTOCOL)]}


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


async def _refuse(send: Send, text: str) -> None:
    body = json.dumps({"error": {"message": text, "type": "BadRequestError", "code": 400}}).encode()
    await send({"type": "http.response.start", "status": 400, "headers": [(b"content-type", b"application/json")]})
    await send({"type": "http.response.body", "body": body})


def patch_app(module: Any) -> None:
    original = module.init_entrypoints_middleware

    @functools.wraps(original)
    def init_entrypoints_middleware(args: Any, app: Any, *more: Any, **named: Any) -> Any:
        app.add_middleware(Middleware)  # the first one is the innermost, so keys are checked before a body is read
        return original(args, app, *more, **named)

    module.init_entrypoints_middleware = init_entrypoints_middleware
