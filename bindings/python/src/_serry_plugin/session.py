"""One request of the proxy: what earlier instances have made of it, and the notes that this instance sends back."""

from __future__ import annotations

import collections
import contextvars
import json
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from .state import Model, Prompt, State

Message = dict[str, Any]
Send = Callable[[Message], Awaitable[None]]


class Record(NamedTuple):
    """What the proxy hands to the instance that continues a stream."""

    chunks: list[Any]
    """Each plugin has its own kind. All have the attributes prompt and choice."""
    items: list[dict[str, str]]
    """The ids under which a response's items are stored."""
    state: State | None = None
    any_weights: bool = False


class Session:
    """In a stream, notes reach the proxy as comments, before the events that follow from them.

    An answer that is not streamed has no place for notes. After an abort or a refusal, an error replaces it.
    """

    def __init__(self, path: str, send: Send, record: Record, keeps_state: bool) -> None:
        self.path = path
        self.generations: dict[str, Any] = {}
        """By the id under which the route has started them."""
        self.recorded: dict[tuple[int, int], list[Any]] = collections.defaultdict(list)
        """What earlier instances have generated, by prompt and choice."""
        for chunk in record.chunks:
            self.recorded[chunk.prompt, chunk.choice].append(chunk)
        self.continues = bool(record.chunks)
        self.earlier, self.any_weights = record.state, record.any_weights
        self.keeps_state = keeps_state or record.state is not None
        self.prompts: dict[int, Prompt] = dict(record.state.prompts) if record.state else {}
        self.time = record.state.time if record.state else None
        self.media: set[tuple[str, str]] = set()
        """URLs and the hashes of their content."""
        self.aborted = False
        self._reports_state = keeps_state
        self._reported: tuple[Model, int] | None = None
        self._send, self._notes = send, ""
        self._error: tuple[int, Message] | None = None
        self._streaming = self._replaced = self._ended = False

    def note(self, text: str) -> None:
        """Adds a note, which goes out with the next event."""
        if not self._ended:
            self._notes += f": serry {text}\n\n"

    def note_state(self, model: Model) -> None:
        """Adds the state if it has changed. Call it before each new chunk."""
        if self._reports_state and self._reported != (model, len(self.prompts)):
            self._reported = model, len(self.prompts)
            self.note(f"state {State(model, self.prompts, self.time).encode()}")

    def abort(self) -> None:
        """Reports that the engine has aborted a generation. Its routes may present the answer as complete."""
        self.aborted = True
        self.note("aborted")
        self._error = 503, {"message": "the engine has aborted the request", "type": "server_error", "code": "request_aborted"}

    def refuse(self, reason: str) -> None:
        """Reports that this instance cannot continue the stream."""
        self.note(f"refused {reason}")
        self._error = 409, {"message": reason, "type": "invalid_request_error", "code": "continuation_refused"}

    def end(self) -> None:
        """Frees the record. Tasks that the engine starts during a request, such as a background response, keep the session."""
        self.recorded.clear()
        self._notes, self._ended = "", True

    async def flush(self) -> None:
        """Sends the notes that no event has taken along."""
        if self._notes and self._streaming:
            await self.send({"type": "http.response.body", "body": b"", "more_body": True})

    async def send(self, message: Message) -> None:
        if self._replaced:
            return
        if message["type"] == "http.response.start":
            self._streaming = dict(message.get("headers", ())).get(b"content-type", b"").startswith(b"text/event-stream")
            if self._error and not self._streaming:
                self._replaced = True
                return await send_error(self._send, *self._error)
        else:
            if self._notes and self._streaming:
                message, self._notes = message | {"body": self._notes.encode() + message.get("body", b"")}, ""
            if not message.get("more_body"):
                self.end()
        await self._send(message)


current: contextvars.ContextVar[Session | None] = contextvars.ContextVar("serry_resume", default=None)


async def send_error(send: Send, status: int, error: Message) -> None:
    await send({"type": "http.response.start", "status": status, "headers": [(b"content-type", b"application/json")]})
    await send({"type": "http.response.body", "body": json.dumps({"error": error}).encode()})
