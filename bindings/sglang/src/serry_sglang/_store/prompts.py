"""Names the whole prefix to the store before each save. SGLang names only what it lacks or saves.

The store then places the new blocks with their parent, and counts the prefix as used.
"""

from __future__ import annotations

import copy
import functools
import logging
from typing import Any

from _serry_plugin import prompts

logger = logging.getLogger("serry_sglang")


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

    @functools.wraps(original)
    def page_backup(self: Any, operation: Any) -> Any:
        with advice:
            saves = not self.backup_skip and not self.storage_stop_event.is_set()
            if saves and self.storage_backend_type == "mooncake" and operation.prefix_keys is not None:
                _name_prompt(self.storage_backend, [*operation.prefix_keys, *operation.hash_value])
        return original(self, operation)

    module.HybridCacheController._page_backup = page_backup
