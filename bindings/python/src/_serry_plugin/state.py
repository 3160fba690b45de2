"""What an instance must have in common with the previous one to continue its stream. The proxy keeps the last state without reading it."""

from __future__ import annotations

import datetime
import json
from typing import Any, NamedTuple

from . import versions

Starts = list[tuple[str, int]]
"""The labels of the weight versions that have produced a choice's tokens, each with the index of its first token."""


class Model(NamedTuple):
    """Digests of a model, and the weight version that has produced the stream's last token, if the engine reports one."""

    config: str
    weights: str
    adapter: str
    version: str | None


class Prompt(NamedTuple):
    """Digests of a prompt's tokens, media and sampling, and the limit on its output tokens."""

    tokens: str
    media: str
    sampling: str
    limit: int


class State(NamedTuple):
    model: Model
    prompts: dict[int, Prompt]
    time: datetime.datetime | None
    """The local time that the chat template has shown, if it has read the clock. It has no zone, so it is the same in every zone."""
    starts: dict[tuple[int, int], Starts] | None = None
    """By prompt and choice. Without it, the model's version has produced all tokens."""

    def encode(self) -> str:
        """Returns one line of JSON."""
        prompts = [{"index": index} | prompt._asdict() for index, prompt in self.prompts.items()]
        fields = {"model": self.model._asdict(), "prompts": prompts, "time": self.time and self.time.isoformat()}
        if self.starts:
            rows = ((*key, *start) for key, starts in self.starts.items() for start in starts)
            fields["starts"] = [dict(zip(("prompt", "choice", "label", "token"), row, strict=True)) for row in rows]
        return json.dumps(fields, separators=(",", ":"))


def decode(value: Any) -> State:
    """Returns the state that some parsed JSON describes, or raises ValueError. It ignores fields that a later release has added."""
    model, listed, time, rows = _fields(value, model=dict, prompts=list, time=str | None, starts=list | None)
    prompts = {}
    for entry in listed:
        index, *prompt = _fields(entry, index=int, tokens=str, media=str, sampling=str, limit=int)
        prompts[index] = Prompt(*prompt)
    starts: dict[tuple[int, int], Starts] = {}
    for row in rows or ():
        index, choice, label, token = _fields(row, prompt=int, choice=int, label=str, token=int)
        starts.setdefault((index, choice), []).append((label, token))
    identity = Model(*_fields(model, config=str, weights=str, adapter=str, version=str | None))
    return State(identity, prompts, None if time is None else datetime.datetime.fromisoformat(time), starts or None)


def _fields(value: Any, **kinds: Any) -> list[Any]:
    if not isinstance(value, dict):
        raise ValueError("the state and its parts must be objects")
    for name, kind in kinds.items():
        found = value.get(name)
        if not isinstance(found, kind) or isinstance(found, bool) or isinstance(found, int) and found < 0:
            raise ValueError(f"the state has an invalid value for {name}")
    return [value.get(name) for name in kinds]


def check_model(earlier: Model, new: Model, any_weights: bool) -> None:
    """Raises ValueError unless the new model may continue what the earlier one has written. An unknown version is not compared."""
    if new.config != earlier.config:
        raise ValueError("the new instance's model has another configuration")
    if any_weights:
        return
    if new.adapter != earlier.adapter:
        raise ValueError("the new instance has another LoRA adapter under that name")
    if earlier.version is not None and new.version is not None:
        if not versions.same_lineage(earlier.version, new.version):
            now, before = versions.label(new.version), versions.label(earlier.version)
            raise ValueError(f"the new instance has other weights (version {now!r}, and the last token came from {before!r})")
        if versions.job(new.version):  # the job has replaced the weights of the checkpoints
            return
    if new.weights != earlier.weights:
        raise ValueError("the new instance has other weights")


def check_input(earlier: Prompt, new: Prompt) -> None:
    """Raises ValueError unless the model gets the same input."""
    if new.media != earlier.media:
        raise ValueError("the media behind its URLs have changed")
    if new.tokens != earlier.tokens:
        raise ValueError("the new instance has another tokenizer or chat template")


def check_generation(earlier: Prompt, new: Prompt, less_room: bool = False) -> None:
    """Raises ValueError unless the answer can go on as it would have. With less_room, the caller must watch the new limit."""
    if new.sampling != earlier.sampling:
        raise ValueError("the new instance has other settings for sampling, speculative decoding, grammars, thinking budgets or watermarks")
    if new.limit < earlier.limit and not less_room:
        raise ValueError(lack_of_room(earlier.limit, new.limit))


def lack_of_room(limit: int, room: int) -> str:
    """Returns the reason of a refusal. The proxy recognizes it by the words "has room for"."""
    return f"its answer may have {limit} tokens, and the new instance has room for {room}"


def check_output(tokens: list[int], vocabulary: int, room: int) -> None:
    """Raises ValueError unless the engine can take the tokens as a request's output, of which there may be at most room."""
    if not all(is_index(token) and token < vocabulary for token in tokens):
        raise ValueError("its tokens are not in the new instance's vocabulary")
    if len(tokens) > room:
        raise ValueError(f"it has {len(tokens)} tokens, and the new instance has room for {max(room, 0)}")


def is_index(value: Any) -> bool:
    return type(value) is int and value >= 0
