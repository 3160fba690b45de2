"""What the tokenizer manager and the scheduler tell each other about a recorded request."""

from __future__ import annotations

import copy
import json
from typing import Any, NamedTuple

from _serry_plugin.state import Model, Prompt, Starts

KEY = "serry_resume"
"""Of an order in a request's custom_params, and of a report in an output's customized_info."""
REFUSED = "serry cannot continue the stream, because "
"""Begins the message with which a scheduler aborts a request that it must not continue."""


class Order(NamedTuple):
    """Asks the scheduler for reports, and to go on from some tokens."""

    model: Model
    """Of this instance, without the version, which only the scheduler knows."""
    sampling: str
    earlier_model: Model | None
    earlier_prompt: Prompt | None
    any_weights: bool
    tokens: list[int]
    starts: Starts
    less_room: bool


class Report(NamedTuple):
    """Comes with a request's first output, and with the first one of other weights."""

    prompt: Prompt
    version: str
    starts: Starts
    room: int
    """This instance's limit on the tokens, which may be below the prompt's."""


def with_order(params: Any, order: Order | None) -> Any:
    """Returns sampling parameters that carry an order, or none."""
    others = {name: value for name, value in (params.custom_params or {}).items() if name != KEY}
    params = copy.copy(params)
    params.custom_params = others | {KEY: json.dumps(order)} if order else others or None
    return params


def has_order(params: Any) -> bool:
    return params is not None and KEY in (params.custom_params or ())


def order_of(params: Any) -> Order:
    """Raises ValueError or TypeError if the parameters carry something else. SGLang's Rust server lets a client's own through."""
    model, sampling, earlier, prompt, any_weights, tokens, starts, less_room = json.loads(params.custom_params[KEY])
    earlier, prompt = earlier and Model(*earlier), prompt and Prompt(*prompt)
    starts = [(str(label), int(start)) for label, start in starts]
    return Order(Model(*model), sampling, earlier, prompt, any_weights, list(tokens), starts, less_room)
