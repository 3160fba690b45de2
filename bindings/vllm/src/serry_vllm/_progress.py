"""Tells the launchers that a rank's first load makes progress, so that neither it nor the ranks that wait for it are late."""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections.abc import Iterator
from datetime import timedelta

import torch.distributed as dist

from ._state import BEAT, Settings

_KEY = "serry-vllm/loads"


class LoadProgress:
    """The launcher of this host reads a file. Other hosts learn of it through a counter in the store of serry run."""

    def __init__(self, settings: Settings) -> None:
        self._settings, self._noted = settings, 0.0

    def note(self) -> None:
        if (now := time.monotonic()) > self._noted + BEAT:
            self._noted = now
            self._settings.files.beat("load")
            self._count(1)

    @contextlib.contextmanager
    def following_other_hosts(self) -> Iterator[None]:
        """Passes their progress on to this host's launcher during the block."""
        ended = threading.Event()

        def follow() -> None:
            count = self._count(0)
            while not ended.wait(BEAT):
                count, before = self._count(0), count
                if count > before:
                    self._settings.files.beat("load")

        threading.Thread(target=follow, daemon=True).start()
        try:
            yield
        finally:
            ended.set()

    def _count(self, loads: int) -> int:
        with contextlib.suppress(RuntimeError):
            return int(self._store.add(_KEY, loads)) if self._store else 0
        return 0

    @functools.cached_property
    def _store(self) -> dist.Store | None:
        """Is None if it is not needed or cannot be reached. A replacement needs none."""
        s = self._settings
        if s.hosts > 1:
            with contextlib.suppress(KeyError, RuntimeError):
                address = s.hidden["MASTER_ADDR"], int(s.hidden["MASTER_PORT"])
                return dist.TCPStore(*address, is_master=False, timeout=timedelta(seconds=5))
        return None
