"""Tells the proxy whether an instance steps, pauses or drains. SGLang's own /health waits for a token.

The first scheduler of each replica and each detokenizer write a heartbeat to a folder in shared memory, where every
tokenizer worker can read it. The other ranks step with their first one, which goes on if an elastic group loses them.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import pathlib
import re
import threading
import time
from typing import Any, NamedTuple

from _serry_plugin import dumps, session, versions
from _serry_plugin.features import OFF
from _serry_plugin.middleware import Headers, state_headers

from .._loaded.record import WEIGHTS

_INTERVAL = 0.5  # seconds between two heartbeats
_LATE = 2.0  # seconds; an idle scheduler sleeps for one
_UPDATES = re.compile("Weight|MemoryOccupation|Checkpoint")
"""Matches the types of the messages that may hold a scheduler up for minutes."""


class Beat(NamedTuple):
    time: float
    """On the monotonic clock, which the processes of a host share."""
    paused: bool = False
    updating: bool = False
    version: str = ""
    has_checkpoint: bool = True
    pid: int = 0


class Board:
    """The heartbeats of one instance."""

    def __init__(self, instance: str, root: str = "/dev/shm") -> None:
        self._folder = pathlib.Path(root, f"serry-sglang-{instance}")

    def write(self, name: str, beat: Beat) -> None:
        draft, file = self._folder / f"{name}.new", self._folder / f"{name}.json"
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            draft.write_text(json.dumps(beat._replace(pid=os.getpid())))
            draft.replace(file)
        except OSError:  # the memory is full, and an old heartbeat would look like a hang
            with contextlib.suppress(OSError):
                file.unlink()

    def read(self, kind: str) -> list[Beat]:
        try:
            return [Beat(*json.loads(file.read_bytes())) for file in self._folder.glob(f"{kind}*.json")]
        except OSError:
            return []


def report(manager: Any) -> Headers | None:
    """Returns None while the instance starts, or if its schedulers are on other hosts, as they can be under Ray."""
    schedulers = manager.serry_board.read("scheduler")
    if not schedulers or manager.server_status.name == "Starting":
        return None
    return _state(manager, schedulers) + _weights(manager, schedulers)


def _weights(manager: Any, schedulers: list[Beat]) -> Headers:
    if "versions" in OFF:
        return []
    names = {versions.name(beat.version) for beat in schedulers}
    headers = [(session.WEIGHTS, names.pop().encode())] if len(names) == 1 and "" not in names else []
    updates = sorted({beat.version for beat in schedulers if not beat.has_checkpoint})
    return headers if "streams" in OFF else [*headers, *manager.serry_identity.headers(updates)]


def _state(manager: Any, schedulers: list[Beat]) -> Headers:
    now = time.monotonic()
    late = [beat for beat in schedulers + manager.serry_board.read("detokenizer") if now - beat.time > _LATE]
    if late and any(map(dumps.in_progress, {os.getpid(), *(beat.pid for beat in late)})):
        return state_headers(dumps.FOR_EVER, False, manager.gracefully_exit)
    if any(beat.paused for beat in schedulers) or any(beat.updating for beat in late):
        return state_headers(0, True, manager.gracefully_exit)
    stalled = max((now - beat.time for beat in late), default=0)
    holds_new = manager.is_pause or manager.model_update_lock._waiting_writers > 0
    return state_headers(stalled, holds_new and not stalled, manager.gracefully_exit)  # a pause must not hide a hang


def patch_manager(module: Any) -> None:
    original = module.TokenizerManager.init_ipc_channels

    @functools.wraps(original)
    def init_ipc_channels(self: Any, port_args: Any) -> None:
        original(self, port_args)
        self.serry_board = Board(port_args.instance_id)

    module.TokenizerManager.init_ipc_channels = init_ipc_channels


def patch_scheduler(module: Any) -> None:
    scheduler = module.Scheduler
    init, ingest, process = scheduler.init_ipc_channels, scheduler.ingest_requests, scheduler._process_input_request

    def beat(self: Any, updating: bool = False) -> None:
        self.serry_beaten, parallel = time.monotonic(), module.get_parallel()
        if parallel.tp_rank == parallel.pp_rank == 0:
            paused = bool(self.pause_state.paused or self.weight_updater.offload_tags)
            state = Beat(self.serry_beaten, paused, updating, WEIGHTS.version, WEIGHTS.origin.kind == "checkpoint")
            self.serry_board.write(f"scheduler{os.getpid()}", state)

    @functools.wraps(init)
    def init_ipc_channels(self: Any, port_args: Any) -> None:
        init(self, port_args)
        self.serry_board, self.serry_beaten = Board(port_args.instance_id), 0.0

    @functools.wraps(ingest)
    def ingest_requests(self: Any, *more: Any, **named: Any) -> Any:
        """Every event loop calls this between two steps, also when it is idle or paused."""
        if time.monotonic() > self.serry_beaten + _INTERVAL:
            beat(self)
        return ingest(self, *more, **named)

    @functools.wraps(process)
    def process_input_request(self: Any, recv_req: Any) -> None:
        updates, paused = _UPDATES.search(type(recv_req).__name__), self.pause_state.paused
        if updates:
            beat(self, updating=True)
        process(self, recv_req)
        if updates or paused != self.pause_state.paused:
            beat(self)

    scheduler.init_ipc_channels, scheduler.ingest_requests = init_ipc_channels, ingest_requests
    scheduler._process_input_request = process_input_request


def patch_detokenizer(module: Any) -> None:
    """An idle detokenizer waits in a socket, so a thread writes its heartbeat."""
    original = module.DetokenizerManager.__init__

    @functools.wraps(original)
    def init(self: Any, server_args: Any, port_args: Any, *more: Any, **named: Any) -> None:
        original(self, server_args, port_args, *more, **named)
        board, dispatch, busy_since = Board(port_args.instance_id), self._request_dispatcher, 0.0

        def timed(message: Any) -> Any:
            nonlocal busy_since
            busy_since = time.monotonic()
            output = dispatch(message)
            busy_since = 0.0
            return output

        def keep_beating() -> None:
            while True:
                board.write(f"detokenizer{os.getpid()}", Beat(busy_since or time.monotonic()))
                time.sleep(_INTERVAL)

        self._request_dispatcher = timed
        threading.Thread(target=keep_beating, name="serry-heartbeat", daemon=True).start()

    module.DetokenizerManager.__init__ = init
