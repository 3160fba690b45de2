"""What both plugins need to tell serry's store which KV blocks belong to one prompt."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any


def naming_call(store: Any) -> Callable[[list[str]], object] | None:
    """Returns the call that names a prompt, or None for Mooncake's own client and for ours up to 0.4.0."""
    return getattr(store, "_serry_name_prompt", None)


class Advice:
    """A context for code that only improves the placement. Its first exception is logged, and none spreads."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger, self._logged = logger, False

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if isinstance(error, Exception) and not self._logged:
            self._logged = True
            message = "cannot name a prompt to the store, which may spread it over several owners"
            self._logger.warning(message, exc_info=error)
        return isinstance(error, Exception)
