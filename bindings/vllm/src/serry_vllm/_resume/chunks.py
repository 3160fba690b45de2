"""The record of a stream's tokens. The proxy keeps it without reading it, and hands it to the instance that resumes the stream."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

from _serry_plugin.state import is_index

Position = list[tuple[int, float, int | None, str | None]]
"""The log-probabilities of one position: for each token its id, its log-probability, its rank and its text."""

FINISH_REASONS = ("stop", "length", "repetition")


@dataclasses.dataclass
class Chunk:
    """What a route got at once for one choice. Parsers can give another result if the same tokens are divided differently."""

    prompt: int = 0
    choice: int = 0
    tokens: list[int] = dataclasses.field(default_factory=list)
    finish_reason: str | None = None
    stop_reason: int | str | None = None
    logprobs: list[Position] | None = None
    """The client may not have them yet, and the last events of a response repeat them all."""

    # Only the first chunk of a choice has these.
    context: str | None = None
    """A digest of what must be the same on the next instance."""
    prompt_logprobs: list[Position] | None = None

    def encode(self) -> str:
        """Returns one line of JSON. It raises ValueError for a number that JSON lacks."""
        fields = {name: value for name, value in vars(self).items() if value or name == "stop_reason" and value is not None}
        return json.dumps(fields, separators=(",", ":"), allow_nan=False)


def encode_tokens(prompt: int, choice: int, tokens: list[int]) -> str:
    """Is a fast Chunk.encode for the usual chunk, which has nothing else."""
    return f'{{"prompt":{prompt},"choice":{choice},"tokens":{tokens}}}' if prompt or choice else f'{{"tokens":{tokens}}}'


def decode(value: Any) -> Chunk:
    """Returns the chunk that some parsed JSON describes, or raises ValueError."""
    if not isinstance(value, dict) or not value.keys() <= Chunk.__dataclass_fields__.keys():
        raise ValueError("a chunk must be an object with known fields")
    c = Chunk(**value)
    has_tokens = isinstance(c.tokens, list) and all(map(is_index, c.tokens))
    if has_tokens and value.keys() == {"tokens"}:
        return c
    valid = {
        "prompt": is_index(c.prompt),
        "choice": is_index(c.choice),
        "tokens": has_tokens,
        "finish_reason": c.finish_reason is None or c.finish_reason in FINISH_REASONS,
        "stop_reason": isinstance(c.stop_reason, int | str | None),
        "logprobs": _are_positions(c.logprobs),
        "context": isinstance(c.context, str | None),
        "prompt_logprobs": _are_positions(c.prompt_logprobs),
    }
    for name, ok in valid.items():
        if not ok:
            raise ValueError(f"a chunk has an invalid value for {name}")
    return c


def _are_positions(value: Any) -> bool:
    return value is None or isinstance(value, list) and all(isinstance(p, list) and all(map(_is_entry, p)) for p in value)


def _is_entry(value: Any) -> bool:
    kinds = (int, int | float, int | None, str | None)
    return isinstance(value, list) and len(value) == len(kinds) and all(map(isinstance, value, kinds))
