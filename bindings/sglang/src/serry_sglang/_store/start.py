"""Lets HiCache start while the store's master is away, or while its pool has no memory."""

from __future__ import annotations

import functools
import logging
from typing import Any

from _serry_plugin import late_store

logger = logging.getLogger("serry_sglang")


def patch_store(module: Any) -> None:
    original = module.MooncakeStore.warmup

    @functools.wraps(original)
    def warmup(self: Any) -> None:
        """SGLang ends unless it can put an object. Only after that put does it set use_probe_key."""
        started_late = late_store.has_started_late(self.store)
        if started_late is None:  # the client is not ours
            original(self)
            return
        self.use_probe_key = True
        if started_late:
            return
        try:
            original(self)
        except RuntimeError as error:
            logger.warning("starting although the store takes no objects yet: %s", error)

    module.MooncakeStore.warmup = warmup
    late_store.allow_in(module.MooncakeStore)
