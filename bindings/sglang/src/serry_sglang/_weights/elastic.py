"""Keeps an elastic group on one set of weights. SGLang loads a recovered rank and lost experts from the checkpoint, even after an update.

Where the group's weights cannot be had again, the rank raises, because it would otherwise give wrong answers.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from sglang.srt.runtime_context import get_exec

from .._loaded import group
from .._loaded.record import WEIGHTS, Origin
from .rank import RANK

_NO_COPY = "the group has no copy of the weights of its last update. Update it through serry.weights or from the disk"


def patch_reload(module: Any) -> None:
    original = module.reload_missing_expert_weights

    def from_receiver(path: str, load_format: str, weight_name_filter: Any) -> tuple[bool, str]:
        RANK.load(weight_name_filter)
        return True, ""

    @functools.wraps(original)
    def reload(missing_logical_experts: Any, **named: Any) -> None:
        if missing_logical_experts and WEIGHTS.origin.kind == "memory":
            raise RuntimeError(f"cannot reload the experts of a lost rank: {_NO_COPY}")
        if WEIGHTS.origin.kind != "checkpoint":
            named["expert_backup_client"] = None  # it has the checkpoint's experts
        if WEIGHTS.origin.kind == "serry":
            named["update_weights_from_disk_callable"] = from_receiver
        original(missing_logical_experts, **named)

    module.reload_missing_expert_weights = reload


def patch_runner(module: Any) -> None:
    """Its wrappers are outside that of _elastic, whose reload of moved experts must find the group's weights."""
    runner = module.ModelRunner
    original_start, join_as_new_rank = runner._initialize_elastic_ep_joiner, _following(runner._initialize_elastic_ep_joiner)

    @functools.wraps(original_start)
    def start(self: Any) -> None:
        """SGLang calls this in every runner."""
        joins = get_exec().moe.is_ep_offset_joiner and not self.is_draft_worker
        (join_as_new_rank if joins else original_start)(self)

    runner._initialize_elastic_ep_joiner = start
    runner.post_capture_elastic_ep_recover = _following(runner.post_capture_elastic_ep_recover)


def _following(join: Callable[[Any], None]) -> Callable[[Any], None]:
    @functools.wraps(join)
    def follow_and_join(runner: Any) -> None:
        RANK.runner = runner
        _follow_group()  # first, because the group waits for a rank that has joined
        join(runner)
        _follow_group()  # the group may have been updated while this rank waited

    return follow_and_join


def _follow_group() -> None:
    if (record := group.shared()) is not None:
        reloaded = record.origin.kind == "disk" and record.version != WEIGHTS.version
        if reloaded or record.origin != WEIGHTS.origin:
            _load(record.origin)
        vars(WEIGHTS).update(vars(record))
        RANK.adopt_label()


def _load(origin: Origin) -> None:
    if origin.kind == "serry":
        RANK.fetch(origin.version, [origin.peer])
        RANK.receiver.wait()
        if RANK.receiver.status.vote != origin.vote:
            raise RuntimeError(f"cannot join: version {origin.version} is now of another run than the group's. Update the group first")
        RANK.switch(None)
    elif origin.kind == "disk":
        loaded, message = RANK.runner.weight_updater.update_weights_from_disk(origin.path, origin.load_format)
        if not loaded:
            raise RuntimeError(f"cannot join: the group's weights are those in {origin.path}: {message}")
    elif origin.kind == "memory":
        raise RuntimeError(f"cannot join: {_NO_COPY}")
