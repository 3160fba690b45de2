"""Decides what all ranks do next. Before each call that needs the others, a rank announces it; a round is one such exchange.

Ranks therefore need not make the same calls while they generate: a rank computes its experts for whichever layer another one has reached.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from typing import NamedTuple


class Kind(enum.IntEnum):
    """What a rank is waiting to do. The lowest goes first. Outside serving blocks, all ranks must make the calls after MEAN alike."""

    JOIN = 0  # parallelize, on a replacement
    FILL = 1  # a replacement is ready for its weights
    START = 2  # parallelize, on all ranks
    INFER = 3
    IDLE = 4  # the program is inside a serving block, but outside the model
    FINISH = 5
    MEAN = 6
    DIFFERENTIATE = 7
    REDUCE = 8
    NEXT_STEP = 9
    SAVE = 10


_WORDS = {
    Kind.DIFFERENTIATE: "is in a forward pass with gradients, at MoE layer {}",
    Kind.REDUCE: "calls reduce_gradients",
    Kind.NEXT_STEP: "calls next_step",
    Kind.SAVE: "saves the model",
}


class Call(NamedTuple):
    """The announcement of one rank."""

    kind: int
    model: int = 0
    """Models are numbered in the order of parallelize."""
    layer: int = 0
    adapters: int = 0
    """The LoRA adapters that the experts apply, as bits. A SAVE in a block has a checksum of its folder here."""
    hidden: int = 0
    top_k: int = 0
    dtype: int = 0
    autocast: int = 0
    suspect: int = 0
    """Its batch must run alone."""
    in_block: int = 0
    """It is a MEAN or a SAVE inside a serving block, so the others help with it."""

    # The coordinator adds the rest.
    models: int = 0
    """How many the rank has parallelized."""
    placed: int = 0
    """The epoch of the oldest placement among them."""
    trains: int = 0
    """The rank has optimizer state or gradients, so a replacement may join only between two steps."""
    sees_newcomer: int = 0
    on_probation: int = 0
    """It is a replacement that has not completed a step."""
    forgives: int = 0
    """The program has chosen no policy for its default group."""
    threaded: int = 0
    """The call comes from a further thread, so the ranks may reach their models in any order."""
    behind: int = 0
    """See Sweep."""
    impatient: int = 0
    """A call in a block has waited long enough for the other ranks to make it too."""
    drains: int = 0
    """If not 0, the rank wants to hand its experts over and leave, and so many ranks must stay."""
    holds: int = 0
    """It was asked to hold experts."""

    @property
    def key(self) -> tuple[int, ...]:
        """Calls with the same key run together."""
        autocast = self.autocast if self.kind == Kind.INFER else 0  # it changes the bits of a replica's results
        return self.kind, self.model, self.layer, self.adapters, autocast

    def describe(self) -> str:
        model = f" (model {self.model + 1} of {self.models})" if self.models > 1 else ""
        adapters = f" with the LoRA adapters {self.adapters:#b}" if self.adapters else ""
        return _WORDS[Kind(self.kind)].format(self.layer) + adapters + model


class Decision(NamedTuple):
    call: Call
    """The one that goes first."""
    errors: Mapping[int, str]
    """The ranks whose calls fail, because they cannot go together with the others'."""
    admits: bool
    """A replacement waits, and may join."""
    may_repair: bool
    may_forgive: bool
    """All ranks are at the same place of their programs, so they can use the default group."""
    leaving: Collection[int]
    """The ranks whose drains are granted."""


class Sweep:
    """Orders the layers that the ranks ask for, so that none starves. The lowest goes first, unless it is behind.

    A sweep goes through all models, layers and adapters in ascending order. A call that it has passed is behind, and
    waits for the next. But a sweep may go back a little, for as many steps as the model has layers. A rank can then
    send a layer in chunks, or catch up with the others.
    """

    def __init__(self) -> None:
        self._furthest, self._steps_back = Call(Kind.JOIN), 0

    def is_behind(self, call: Call, layers: int) -> bool:
        if call.key > self._furthest.key:
            return False
        is_near = call.model == self._furthest.model and self._furthest.layer - call.layer <= layers // 4
        return not is_near or self._steps_back >= layers

    def advance(self, first: Call) -> None:
        if first.behind:
            self._furthest, self._steps_back = first, 0
        elif first.key > self._furthest.key:
            self._furthest = first
        else:
            self._steps_back += 1


def decide(calls: Mapping[int, Call]) -> Decision:
    """Returns what follows from the calls of the active ranks."""
    first, everyone = _first(calls.values()), calls.values()
    in_block = Kind.INFER <= first.kind <= Kind.FINISH
    serves = in_block and not any(call.kind == Kind.DIFFERENTIATE for call in everyone)
    between_steps = first.kind == Kind.NEXT_STEP or serves and not any(call.trains for call in everyone)
    outside_step = first.kind > Kind.START and first.kind not in (Kind.IDLE, Kind.DIFFERENTIATE, Kind.REDUCE)
    return Decision(
        first,
        errors=_mismatches(calls) if first.kind > Kind.MEAN and not first.in_block else {},
        admits=between_steps and any(call.sees_newcomer for call in everyone),
        may_repair=first.kind <= Kind.START or first.kind == Kind.NEXT_STEP or serves,
        may_forgive=outside_step and all(call.key == first.key and call.forgives for call in everyone),
        leaving=_grant_drains(calls) if serves and between_steps else (),
    )


def _grant_drains(calls: Mapping[int, Call]) -> list[int]:
    """Grants as many as leave enough ranks, and one for the experts. If all ranks drain, they just finish."""
    asking = [rank for rank, call in calls.items() if call.drains]
    leaving: list[int] = []
    for rank in asking if len(asking) < len(calls) else ():
        staying = [call for other, call in calls.items() if other != rank and other not in leaving]
        has_room = not calls[rank].holds or any(call.holds for call in staying)
        if has_room and len(staying) >= calls[rank].drains:
            leaving.append(rank)
    return leaving


def _first(calls: Collection[Call]) -> Call:
    lowest = min(calls)
    if lowest.kind < Kind.INFER:
        return lowest
    if inner := [call for call in calls if call.in_block and (call.impatient or lowest.kind >= Kind.FINISH)]:
        return min(inner)
    if lowest.behind:
        return min((call for call in calls if call.kind == Kind.INFER and not call.behind), default=lowest)
    return lowest


def awaited_model(calls: Collection[Call]) -> int | None:
    """Returns the model whose threads go first, if the ranks have come from threads that train different ones."""
    models = {call.model for call in calls}
    crossed = len(models) > 1 and min(calls).kind >= Kind.MEAN
    return min(models) if crossed and any(call.threaded for call in calls) else None


def _mismatches(calls: Mapping[int, Call]) -> dict[int, str]:
    """If the established ranks agree, only the replacements that differ fail. Otherwise all ranks do."""
    established = [rank for rank, call in calls.items() if not call.on_probation] or list(calls)
    leader = min(established, key=lambda rank: calls[rank].key)
    errors = {
        rank: f"serry.transformers: rank {leader} {calls[leader].describe()}, but rank {rank} "
        f"{call.describe()}. All ranks must make these calls alike. To accumulate gradients, use "
        "experts.micro_batches; for a forward pass that is not trained, use torch.no_grad()"
        for rank, call in calls.items()
        if call.key != calls[leader].key
    }
    shared = next((errors[rank] for rank in established if rank in errors), None)
    return dict.fromkeys(calls, shared) if shared else errors


def out_of_phase(calls: Mapping[int, Call]) -> dict[int, str]:
    """Returns an error for each rank that has left the forward pass in which most established ranks are.

    Such a rank is in another layer, or begins a step. Any other difference is a mistake in the program, which
    would recur among the remaining ranks, so the result is then empty.
    """
    voters = [call for call in calls.values() if not call.on_probation]
    keys = [call.key for call in voters]
    most = next((call for call in voters if 2 * keys.count(call.key) > len(keys)), None)
    if most is None or most.kind != Kind.DIFFERENTIATE:
        return {}
    others = {rank: call for rank, call in calls.items() if call.key != most.key}
    for call in others.values():
        if call.kind != Kind.NEXT_STEP and (call.kind != most.kind or call.layer == most.layer):
            return {}
    return {
        rank: f"serry.transformers: rank {rank} was evicted: it {call.describe()}, but the majority "
        f"{most.describe()}. A rank must complete each pass of a step"
        for rank, call in others.items()
    }


class Status(enum.IntFlag):
    """What a rank says about a model before a repair. It is 0 for a model that the rank does not have."""

    PRESENT = 1
    UNFILLED = 2
    STALE = 4  # the ranks have changed since its last repair
    TRAINS = 8
    HAS_OPTIMIZER = 16


def is_due(first: Call, model: int, statuses: Collection[int]) -> bool:
    """Reports whether a model is repaired before a call. One that trains waits for its own next_step."""

    def anywhere(flag: Status) -> bool:
        return any(status & flag for status in statuses)

    if not all(statuses):
        return False
    if first.kind == Kind.FILL:
        return anywhere(Status.UNFILLED)
    if first.kind == Kind.NEXT_STEP:
        return anywhere(Status.STALE) and (model == first.model or not anywhere(Status.HAS_OPTIMIZER))
    if Kind.INFER <= first.kind <= Kind.FINISH:
        is_needed = first.kind != Kind.INFER or model == first.model
        return anywhere(Status.STALE) and is_needed and not anywhere(Status.TRAINS)
    return model == first.model
