"""Decides what all ranks do next. Before each call that needs the others, a rank announces it; a round is one such exchange.

Ranks therefore need not make the same calls while they generate: a rank computes its experts for whichever layer another one has reached.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import NamedTuple


class Kind(enum.IntEnum):
    """What a rank is waiting to do. The lowest goes first."""

    START = 0
    INFER = 1
    FINISH = 2
    DIFFERENTIATE = 3
    REDUCE = 4
    NEXT_STEP = 5
    SAVE = 6


_WORDS = {
    Kind.DIFFERENTIATE: "is in a forward pass with gradients, at MoE layer {}",
    Kind.REDUCE: "calls reduce_gradients",
    Kind.NEXT_STEP: "calls next_step",
    Kind.SAVE: "saves the model",
}


class Call(NamedTuple):
    """The announcement of one rank."""

    kind: int
    layer: int = 0
    hidden: int = 0
    top_k: int = 0
    dtype: int = 0
    autocast: int = 0
    trains: int = 0
    """The rank has optimizer state or gradients, so experts may move only between two steps."""
    sees_newcomer: int = 0


class Decision(NamedTuple):
    call: Call
    """The one that goes first."""
    may_change: bool
    """Experts may move, and replacements may join."""
    newcomer: bool


def decide(calls: Mapping[int, Call]) -> Decision:
    """Returns what follows from the calls of the active ranks. It raises RuntimeError if they cannot go together."""
    lowest, first = min(calls.items(), key=lambda item: item[1])
    if first.kind > Kind.FINISH:
        for rank, call in calls.items():
            if (call.kind, call.layer) != (first.kind, first.layer):
                one, other = (_WORDS[Kind(c.kind)].format(c.layer) for c in (first, call))
                raise RuntimeError(
                    f"serry.transformers: rank {lowest} {one}, but rank {rank} {other}. All ranks must make these calls alike; "
                    "for a forward pass that is not trained, use torch.no_grad()"
                )
    training = any(call.trains or call.kind == Kind.DIFFERENTIATE for call in calls.values())
    may_change = first.kind in (Kind.START, Kind.NEXT_STEP) or first.kind == Kind.INFER and not training
    return Decision(first, may_change, any(call.sees_newcomer for call in calls.values()))
