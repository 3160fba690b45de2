"""The record of a stream. The proxy keeps it without reading it, and hands it to the instance that resumes the stream."""

from __future__ import annotations

import dataclasses
import json
import math
from json.encoder import encode_basestring_ascii
from typing import Any, ClassVar

from _serry_plugin.state import is_index

OUTPUT_LOGPROBS = ("output_token_logprobs", "output_top_logprobs", "output_token_ids_logprobs")
INPUT_LOGPROBS = ("input_token_logprobs", "input_top_logprobs", "input_token_ids_logprobs")
PROMPT_COUNTS = ("prompt_tokens", "image_tokens", "audio_tokens", "video_tokens")
_INFINITE = ("inf", "-inf", "nan")  # which JSON lacks


@dataclasses.dataclass
class Chunk:
    """What a route got at once for one choice. Parsers can give another result if the same text is divided differently."""

    prompt: ClassVar[int] = 0
    """SGLang numbers the choices of all prompts in one sequence."""

    choice: int = 0
    tokens: list[int] = dataclasses.field(default_factory=list)
    text: str = ""
    reasoning: int = 0
    """How many of the tokens are reasoning."""
    finish: dict[str, Any] | None = None
    logprobs: dict[str, list[Any]] = dataclasses.field(default_factory=dict)
    """Under SGLang's names. Only the first chunk of a choice has those of the prompt."""
    counts: dict[str, int] = dataclasses.field(default_factory=dict)
    """Of the prompt's tokens, in the first chunk of a choice."""

    def encode(self) -> str:
        """Returns one line of JSON."""
        if not (self.finish or self.logprobs or self.counts):  # the usual chunk, for which an encoder is too slow
            choice = f'"choice":{self.choice},' if self.choice else ""
            reasoning = f',"reasoning":{self.reasoning}' if self.reasoning else ""
            return f'{{{choice}"tokens":{self.tokens},"text":{encode_basestring_ascii(self.text)}{reasoning}}}'
        fields = vars(self) | {"logprobs": {name: _finite(rows) for name, rows in self.logprobs.items()}}
        return json.dumps({name: value for name, value in fields.items() if value}, separators=(",", ":"))


_FIELDS = {field.name for field in dataclasses.fields(Chunk)}


def _finite(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_finite(item) for item in value]
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value


def decode(value: Any) -> Chunk:
    """Returns the chunk that some parsed JSON describes, or raises ValueError."""
    if not isinstance(value, dict) or not value.keys() <= _FIELDS:
        raise ValueError("a chunk must be an object with known fields")
    c = Chunk(**value)
    valid = {
        "choice": is_index(c.choice),
        "tokens": isinstance(c.tokens, list) and all(map(is_index, c.tokens)),
        "text": isinstance(c.text, str),
        "reasoning": is_index(c.reasoning),
        "finish": c.finish is None or isinstance(c.finish, dict) and c.finish.get("type") in ("stop", "length"),
        "logprobs": isinstance(c.logprobs, dict) and c.logprobs.keys() <= {*OUTPUT_LOGPROBS, *INPUT_LOGPROBS},
        "counts": isinstance(c.counts, dict) and c.counts.keys() <= set(PROMPT_COUNTS) and all(map(is_index, c.counts.values())),
    }
    for name, ok in valid.items():
        if not ok:
            raise ValueError(f"a chunk has an invalid value for {name}")
    c.logprobs = {name: _each(rows, _entry if name.endswith("token_logprobs") else _position) for name, rows in c.logprobs.items()}
    return c


def _each(rows: Any, convert: Any) -> list[Any]:
    if not isinstance(rows, list):
        raise ValueError("a chunk has an invalid value for logprobs")
    return [convert(row) for row in rows]


def _position(value: Any) -> list[Any] | None:
    return None if value is None else _each(value, _entry)


def _entry(value: Any) -> tuple[float | None, int, str | None]:
    match value:
        case [logprob, int() as token, str() | None as text] if isinstance(logprob, int | float | None) or logprob in _INFINITE:
            return float(logprob) if isinstance(logprob, str) else logprob, token, text
    raise ValueError("a chunk has an invalid value for logprobs")
