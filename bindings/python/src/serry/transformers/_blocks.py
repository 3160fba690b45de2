"""The serving blocks of a process. However the program leaves one, the other ranks are served or told at once."""

from __future__ import annotations

import collections
import contextlib
import logging
import sys
import threading
from collections.abc import Iterator
from typing import Protocol

import torch
import torch.distributed as dist

from ._standby import Standby
from ._team import Team

_log = logging.getLogger("serry.transformers")

_ERROR_WAIT = 5.0  # seconds for which a rank with an error serves ranks that are idle; those of a service never finish


class Coordinator(Protocol):
    """What the blocks need of the process's coordinator."""

    team: Team
    standby: Standby

    def fill(self) -> None: ...
    def wake(self) -> None: ...
    def leave(self, error: BaseException, /) -> None: ...
    def finish(self, patience: float = ..., /, *, raises_missed: bool = ...) -> bool: ...


class Blocks:
    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator, self._lock = coordinator, threading.Lock()
        self._owners: dict[int, int] = {}  # the thread of each model's outermost block
        self._depths: collections.Counter[int] = collections.Counter()

    def has(self, model: int) -> bool:
        """Reports whether a model is inside a block."""
        return self._depths[model] > 0

    def any_open(self) -> bool:
        return bool(self._owners)

    def is_guest(self) -> bool:
        """Reports whether the calling thread works inside another thread's block, as a request handler does."""
        return bool(self._owners) and threading.get_ident() not in self._owners.values()

    @contextlib.contextmanager
    def open(self, model: int, device: torch.device) -> Iterator[None]:
        coordinator, thread = self._coordinator, threading.get_ident()
        coordinator.fill()
        with self._lock:
            is_outermost = model not in self._owners and thread not in self._owners.values()
            if is_outermost and not self._owners and coordinator.team.size > 1:
                coordinator.standby.start(device)
            if is_outermost:
                self._owners[model] = thread
            self._depths[model] += 1
        try:
            yield
        except BaseException as error:
            if self._close(model, is_outermost):
                self._finish_after(error)
            raise
        else:
            if self._close(model, is_outermost):
                coordinator.finish()
        finally:
            if is_outermost:
                coordinator.standby.join()

    def _close(self, model: int, is_outermost: bool) -> bool:
        """Reports whether the other ranks must now be served to their end."""
        with self._lock:
            self._depths[model] -= 1
            if is_outermost:
                del self._owners[model]
                if not self._owners:
                    self._coordinator.standby.stop()
                    self._coordinator.wake()
        return is_outermost and not sys.is_finalizing()

    def _finish_after(self, error: BaseException) -> None:
        coordinator, team = self._coordinator, self._coordinator.team
        if team.has_left:
            return
        if isinstance(error, GeneratorExit):
            coordinator.finish()
        elif not isinstance(error, Exception):  # a request to exit
            coordinator.leave(error)
        else:
            if len(team.ranks) > 1 and not isinstance(error, dist.DistBackendError):
                _log.error(
                    "serry.transformers: rank %d will raise this exception when the other ranks have finished "
                    "generating, because they need its experts until then",
                    team.rank,
                    exc_info=error,
                )
            with contextlib.suppress(dist.DistBackendError):
                if not coordinator.finish(_ERROR_WAIT, raises_missed=False):
                    coordinator.leave(error)
