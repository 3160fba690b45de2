"""Names the parent of each save to the store, and at times the whole prefix. SGLang names only what it lacks or saves.

The store places the new blocks with their parent, and counts the named ones as used. A whole prefix can have
100,000 pages, so a long one is named at most once a minute. A short one costs little and is named sooner, because a busy pool
can evict everything that was not used for a minute, and the rest of a conversation is useless without its first pages.
"""

from __future__ import annotations

import copy
import functools
import logging
import time
from typing import Any

from _serry_plugin import prompts

logger = logging.getLogger("serry_sglang")

_TOUCH_SECONDS = 60
_SECONDS_PER_PAGE = 0.01  # a prefix waits this long for each of its pages, up to _TOUCH_SECONDS


class _Touches:
    """Remembers for recent pages when their whole prefix was last named. Only the backup thread uses it.

    It keeps every page, and not only the last of a save, because a chat's next turn may branch off anywhere.
    """

    def __init__(self) -> None:
        self._times: dict[str, float] = {}
        self._purged = time.monotonic()

    def pages_to_name(self, prefix: list[str], new: list[str]) -> list[str]:
        """Returns the new pages after their parent, or after the whole prefix if that is due."""
        now = time.monotonic()
        expired = now - _TOUCH_SECONDS
        if self._purged <= expired:
            self._times = {page: touched for page, touched in self._times.items() if touched > expired}
            self._purged = now
        touched = self._times.get(prefix[-1], expired) if prefix else expired
        if touched > max(expired, now - len(prefix) * _SECONDS_PER_PAGE):
            self._times.update(dict.fromkeys(new, touched))
            return [prefix[-1], *new]
        pages = [*prefix, *new]
        self._times.update(dict.fromkeys(pages, now))
        return pages


def _name_prompt(backend: Any, hashes: list[str]) -> None:
    """Lets a copy of the backend derive the keys, as it does for a lookup."""

    def name(keys: list[str]) -> list[int]:
        # To another client of the store, a lookup at least is a use of the prefix.
        (prompts.naming_call(backend.store) or backend.store.batch_is_exist)(keys)
        return [0] * len(keys)

    if backend.mem_pool_host.kv_buffer is not None:  # otherwise no block has such keys
        deriver = copy.copy(backend)
        deriver._batch_exist = name
        deriver.batch_exists(hashes)


def patch_attachment(module: Any) -> None:
    original = module.StorageAttachment.apply_runtime_config

    @functools.wraps(original)
    def apply_runtime_config(self: Any, *more: Any, **settings: Any) -> None:
        if settings.get("storage_backend") == "mooncake":
            settings["hicache_storage_pass_prefix_keys"] = True
        original(self, *more, **settings)

    module.StorageAttachment.apply_runtime_config = apply_runtime_config


def patch_controller(module: Any) -> None:
    original, advice = module.HybridCacheController._page_backup, prompts.Advice(logger)
    touches = _Touches()

    @functools.wraps(original)
    def page_backup(self: Any, operation: Any) -> Any:
        with advice:
            saves = not self.backup_skip and not self.storage_stop_event.is_set()
            if saves and self.storage_backend_type == "mooncake" and operation.prefix_keys is not None:
                _name_prompt(self.storage_backend, touches.pages_to_name(operation.prefix_keys, operation.hash_value))
        return original(self, operation)

    module.HybridCacheController._page_backup = page_backup
