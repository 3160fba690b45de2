"""Queues a continuation ahead of new requests. Its client has waited its turn already.

A continuation's attribute serry_arrival is its number among the continuations. That of other requests is infinite.
"""

from __future__ import annotations

import functools
import itertools
from typing import Any


def _advance(queue: Any) -> None:
    """Sorts a queue of a prefiller or a decoder. SGLang afterwards sorts it by priority, if it has priorities."""
    if len(queue) > 1:
        queue.reorder(sorted(queue.items(), key=lambda item: queue.req_of(item).serry_arrival))


def patch_planner(module: Any) -> None:
    from .sampling import setting

    original = module.SchedulePlanner.calc_priority

    @functools.wraps(original)
    def calc_priority(*arguments: Any, **named: Any) -> list[Any]:
        prioritized = setting("enable_priority_scheduling")
        levels = itertools.groupby(original(*arguments, **named), lambda req: prioritized and req.priority)
        return [req for _, level in levels for req in sorted(level, key=lambda req: req.serry_arrival)]

    module.SchedulePlanner.calc_priority = calc_priority


def patch_scheduler(module: Any) -> None:
    add, prebuild = module.Scheduler._add_request_to_queue, module.Scheduler._get_new_prebuilt_batch

    @functools.wraps(add)
    def add_request_to_queue(self: Any, req: Any, *more: Any, **named: Any) -> None:
        add(self, req, *more, **named)
        for owner in self.disagg_prefill_bootstrap_queue, self.disagg_decode_prealloc_queue:
            if owner is not None and req.serry_arrival < module.Req.serry_arrival:
                _advance(owner.queue)

    @functools.wraps(prebuild)
    def get_new_prebuilt_batch(self: Any, *more: Any, **named: Any) -> Any:
        _advance(self.waiting_queue)
        return prebuild(self, *more, **named)

    module.Scheduler._add_request_to_queue = add_request_to_queue
    module.Scheduler._get_new_prebuilt_batch = get_new_prebuilt_batch
