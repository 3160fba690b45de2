"""Queues a continuation ahead of new requests, as vLLM queues a preempted one. Its client has waited its turn already."""

from __future__ import annotations

import functools
from typing import Any

from .core import OUTPUT

_HEAD_START = 1e6  # seconds


def _continues(request: Any) -> bool:
    return request.sampling_params is not None and OUTPUT in (request.sampling_params.extra_args or ())


def patch_scheduler(module: Any) -> None:
    original = module.Scheduler.add_request

    @functools.wraps(original)
    def add_request(self: Any, request: Any) -> None:
        if not _continues(request):
            original(self, request)
            return
        request.arrival_time -= _HEAD_START  # vLLM's policy "priority" orders equal priorities by it
        original(self, request)
        for queue in filter(None, [self.waiting, getattr(self, "async_kv_waiting", None)]):
            ahead = [other for other in queue if other.num_preemptions or _continues(other)]
            queue.remove_requests(ahead)
            for other in reversed(ahead):
                queue.prepend_request(other)

    module.Scheduler.add_request = add_request
