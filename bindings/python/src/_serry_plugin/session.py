"""One request of the proxy: what earlier instances have made of it, and the notes that this instance sends back."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import contextvars
import json
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from . import versions
from .state import Model, Prompt, Starts, State
from .turns import TURNS

Message = dict[str, Any]
Send = Callable[[Message], Awaitable[None]]

WEIGHTS = b"x-serry-weights"
"""Has the name of a version: in /health, in the answer of vLLM's prefiller, and in the request for its decoder."""
_BURST = 16  # outputs


class Record(NamedTuple):
    """What the proxy hands to the instance that continues a stream."""

    chunks: list[Any]
    """Each plugin has its own kind. All have the attributes prompt, choice and tokens."""
    items: list[dict[str, str]]
    """The ids under which a response's items are stored."""
    state: State | None = None
    any_weights: bool = False
    less_room: bool = False
    """No instance with room for the longest possible answer has taken the stream."""


class Session:
    """In a stream, notes reach the proxy as comments, before the events that follow from them.

    An answer that is neither streamed nor wrapped has no place for notes. After an abort or a refusal, an error replaces it.
    """

    whole = False
    """The route gives one answer at the end, but its generations are recorded like streamed ones."""

    def __init__(self, path: str, send: Send, record: Record, keeps_state: bool) -> None:
        self.path = path
        self.generations: dict[str, Any] = {}
        """By the id under which the route has started them."""
        self.recorded: dict[tuple[int, int], list[Any]] = collections.defaultdict(list)
        """What earlier instances have generated, by prompt and choice."""
        for chunk in record.chunks:
            self.recorded[chunk.prompt, chunk.choice].append(chunk)
        self.continues = bool(record.chunks)
        self.earlier, self.any_weights, self.less_room = record.state, record.any_weights, record.less_room
        self.starts = {key: self._earlier_starts(key) for key in self.recorded}
        self.weights = self.prefillers_weights = ""
        """The names of the versions that have computed the first token and the KV blocks, where they are known."""
        self.keeps_state = keeps_state or record.state is not None
        self.prompts: dict[int, Prompt] = dict(record.state.prompts) if record.state else {}
        self.time = record.state.time if record.state else None
        self.media: set[tuple[str, str]] = set()
        """URLs and the hashes of their content."""
        self.aborted = False
        self._reports_state = keeps_state
        self._reported: tuple[Model, int] | None = None
        self.unsent = bytearray()
        """Notes, and the events of a replay's slice, which are written together."""
        self._send, self._state_note = send, ""
        self._rank, self._replaying, self._outputs = TURNS.rank(len(record.chunks)), False, 0
        self._error: tuple[int, Message] | None = None
        self._started = self._streaming = self._replaced = self._ended = False
        self._opened = False  # the plugin has begun the stream, and the engine has not begun its answer yet
        self._between_events = True  # no part of an event is on its way
        self._late_status = 0  # of an error that the engine has begun to send after open

    def _earlier_starts(self, key: tuple[int, int]) -> Starts:
        if self.earlier is None or self.earlier.model.version is None:
            return []
        starts = (self.earlier.starts or {}).get(key) or [(versions.label(self.earlier.model.version), 0)]
        tokens = sum(len(chunk.tokens) for chunk in self.recorded[key])
        return [(label, start) for label, start in starts if start < tokens]  # the state can be ahead of the chunks

    def note(self, text: str) -> None:
        """Adds a note, which goes out with the next event."""
        if not self._ended:
            self.unsent += f": serry {text}\n\n".encode()

    def note_state(self, model: Model, key: tuple[int, int] = (0, 0), starts: Starts | None = None) -> None:
        """Adds the state if it has changed. Call it before each new chunk, with its prompt and choice."""
        starts = starts or []
        unchanged = self._reported == (model, len(self.prompts)) and self.starts.get(key) == starts
        if unchanged or not self._reports_state:
            return
        self._reported, self.starts[key] = (model, len(self.prompts)), list(starts)
        labels = {label for some in self.starts.values() for label, _ in some}
        mixed = labels - {versions.label(model.version or "")}
        text = State(model, self.prompts, self.time, self.starts if mixed else None).encode()
        if text != self._state_note:
            self._state_note = text
            self.note(f"state {text}")

    async def await_turn(self) -> None:
        """Call it before a part of a replay that cannot be sliced."""
        await TURNS.wait(self._rank)

    async def pace_replay(self) -> None:
        """Call it before each replayed output. Events are held back from then on, until the next flush."""
        if not TURNS.spend(self._rank):
            await self.flush()
            await TURNS.wait(self._rank)
        self._replaying = True

    async def pace_backlog(self) -> None:
        """Call it before each new output of a continuation. Many may have piled up, and must not hold up other streams."""
        self._outputs += 1
        if self._outputs % _BURST == 0:
            await asyncio.sleep(0)

    def abort(self, mixed_versions: bool = False) -> None:
        """Reports that the engine has aborted a generation. Its routes may present the answer as complete."""
        self.aborted = True
        self.note(f"aborted {versions.MIXED}" if mixed_versions else "aborted")
        message = versions.MIXED if mixed_versions else "the engine has aborted the request"
        self._error = 503, {"message": message, "type": "server_error", "code": "request_aborted"}

    def refuse(self, reason: str) -> None:
        """Reports that this instance cannot continue the stream."""
        self.note(f"refused {reason}")
        self._error = 409, {"message": reason, "type": "invalid_request_error", "code": "continuation_refused"}

    def end(self) -> None:
        """Frees the record. Tasks that the engine starts during a request, such as a background response, keep the session."""
        self.recorded.clear()
        self.unsent.clear()
        self._ended = True

    async def flush(self) -> None:
        """Sends what was held back, and the notes that no event has taken along."""
        self._replaying = False
        if self.unsent and self._streaming:
            await self.send({"type": "http.response.body", "body": b"", "more_body": True})

    async def open(self) -> None:
        """Begins the stream, unless the engine has begun its answer.

        A router takes a crash before the headers for a failed connection, and repeats the request elsewhere.
        """
        if self._started:
            return
        headers = [(b"content-type", b"text/event-stream; charset=utf-8")]
        await self.send({"type": "http.response.start", "status": 200, "headers": headers}, ours=True)
        await self.interject(b"\n")  # a router may hold the headers back until the body begins

    async def interject(self, comment: bytes) -> None:
        """Sends a comment or an empty line at once, if the stream is open and not in the middle of an event."""
        if self._streaming and self._between_events and not self._ended:
            await self._send({"type": "http.response.body", "body": comment, "more_body": True})

    async def fail(self, scope: Message, receive: Any, error: Exception) -> None:
        """Answers for a route that has raised. The server would give status 500, but cannot once the stream is open."""
        if self._opened:
            await send_error(self.send, 500, {"message": "Internal Server Error", "type": "server_error", "code": 500})

    async def send(self, message: Message, ours: bool = False) -> None:
        if self._replaced:
            return
        if self._late_status:
            message = {"type": message["type"], "body": _error_event(self._late_status, message.get("body", b""))}
            self._replaced = True
        if message["type"] == "http.response.start":
            self._started, self._opened = True, ours
            if self._streaming:
                self._late_status = 0 if message["status"] == 200 else message["status"]
                return
            self._streaming = dict(message.get("headers", ())).get(b"content-type", b"").startswith(b"text/event-stream")
            if self._error and not self._streaming:
                self._replaced = True
                return await send_error(self._send, *self._error)
            if self.weights:
                message = message | {"headers": [*message.get("headers", ()), (WEIGHTS, self.weights.encode())]}
        else:
            if self._streaming:
                self.unsent += message.get("body", b"")
                if self._replaying and message.get("more_body"):
                    return
                message = {**message, "body": bytes(self.unsent)}
                self.unsent.clear()
                if message["body"]:
                    self._between_events = message["body"].endswith((b"\n\n", b"\r\n\r\n"))
            if not message.get("more_body"):
                self.end()
        await self._send(message)


current: contextvars.ContextVar[Session | None] = contextvars.ContextVar("serry_resume", default=None)


def _error_event(status: int, body: bytes) -> bytes:
    """Returns the event for an engine's error response. The proxy restores that if its client has got nothing yet."""
    event: Message = {"error": {"message": body.decode(errors="replace"), "code": status}}
    with contextlib.suppress(ValueError):
        event["serry_answer"] = json.loads(body)
    return f"data: {json.dumps(event)}\n\n".encode()


async def send_error(send: Send, status: int, error: Message) -> None:
    await send({"type": "http.response.start", "status": status, "headers": [(b"content-type", b"application/json")]})
    await send({"type": "http.response.body", "body": json.dumps({"error": error}).encode()})
