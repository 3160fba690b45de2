"""Decides which tag the keys of a scheduler's KV blocks have now. It needs no SGLang."""

from __future__ import annotations

import logging
import threading
import uuid

from _serry_plugin.identity import digest

from .._loaded.record import Loaded

logger = logging.getLogger("serry_sglang")


class OwnCache:
    """Knows which weights have filled the scheduler's own caches, on the device and on the host.

    An update need not flush them. Their old blocks may then be saved later, and new blocks are
    computed from them. So until the next flush, nothing may be shared with any other instance.
    """

    def __init__(self, weights: Loaded) -> None:
        self._weights = weights
        self._lock = threading.Lock()  # SGLang saves and prefetches on threads of its own
        self._filled_by: str | None = None
        self._mixed = False
        self._secret = uuid.uuid4().hex

    def flushed(self) -> None:
        """Call it after a flush, which has also ended all saves and prefetches."""
        with self._lock:
            self._filled_by, self._mixed = None, False

    def use(self) -> str:
        """Call it before blocks are computed, loaded or saved. Returns what describe does."""
        with self._lock:
            update = self._update()
            if self._filled_by is None:
                self._filled_by = update
            if self._filled_by != update and not self._mixed:
                self._mixed, self._secret = True, uuid.uuid4().hex
            return self._name(update)

    def describe(self) -> str:
        """Returns a name that is equal on instances of one checkpoint that may share blocks now."""
        with self._lock:
            return self._name(self._update())

    @property
    def mixed(self) -> bool:
        return self._mixed

    def _update(self) -> str:
        if self._weights.label_before is None:
            return self._weights.update
        return digest(self._secret, self._weights.version)  # an update is open

    def _name(self, update: str) -> str:
        is_pure = not self._mixed and self._filled_by in (None, update)
        return update if is_pure else digest(self._secret, update)


class Tags:
    """The tags of one store.

    model is a digest of the checkpoint and the blocks' layout, or "" if the user answers for those.
    The keys then stay as they are while the weights are those of first_update.
    """

    def __init__(self, cache: OwnCache, model: str, first_update: str) -> None:
        self._cache, self._model, self._first_update = cache, model, first_update
        self._warned = False

    def add_to_model(self, detail: object) -> None:
        """Call it before the first use."""
        self._model = self._model and digest(self._model, detail)

    def use(self) -> str:
        """Returns what goes before the keys of a lookup, a load or a save."""
        update = self._cache.use()
        if self._cache.mixed and not self._warned:
            logger.warning(
                "the weights or their version have changed without a flush of the cache, "
                "so this instance shares no KV blocks until /flush_cache"
            )
        self._warned = self._cache.mixed
        return self._tag(update)

    def describe(self) -> str:
        """Is use for a report, after which no blocks move."""
        return self._tag(self._cache.describe())

    def _tag(self, update: str) -> str:
        if not self._model and update == self._first_update:
            return ""
        return f"serry-{digest(self._model, update)}_"
