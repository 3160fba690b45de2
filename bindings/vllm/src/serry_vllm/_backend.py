"""The worker side of the weight-transfer backend "serry".

update_weights only starts a fetch, so the server goes on answering with its old weights. finish_weight_update runs between two steps of
the engine: it switches all ranks of the instance, or none.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import serry.weights
import torch
from vllm.distributed import get_world_group
from vllm.distributed.weight_transfer import base
from vllm.logger import init_logger
from vllm.v1.worker.gpu_worker import Worker

from . import _hooks, _reload
from ._state import Settings

logger = init_logger("vllm.serry")


@dataclass
class InitInfo(base.WeightTransferInitInfo):  # type: ignore[misc]
    peers: list[str] = field(default_factory=list)


@dataclass
class UpdateInfo(base.WeightTransferUpdateInfo):  # type: ignore[misc]
    version: int | None = None
    peers: list[str] = field(default_factory=list)
    timeout: float = 600.0


class Backend(base.WeightTransferEngine):  # type: ignore[misc]
    init_info_cls, update_info_cls = InitInfo, UpdateInfo
    defers_processing, supports_draft_weight_update = True, False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        _hooks.check(_hooks.WEIGHTS)
        self._settings, self._options = Settings.inherited(), dict(self.vllm_config.additional_config.get("serry_weights", {}))
        peers = self._options.pop("peers", [])
        self._peers: list[str] = peers.split(",") if isinstance(peers, str) else peers
        self.switch: Callable[[], None] = self._switch_ranks
        """serry-vllm serve replaces this, because there the instance is several servers."""
        self.origin: tuple[str, str] | None = None
        """The job of the version in the model, and what stands for its contents. It is None for the checkpoint."""
        Worker.serry_weights_origin = lambda worker: worker.weight_transfer_engine.origin
        _wrap("start_weight_update", active=False, returns_error=False)
        _wrap("update_weights", active=True, returns_error=True)
        _wrap("finish_weight_update", active=True, returns_error=True)
        if self._settings is None and self._peers:
            self.catch_up(None, [])

    @functools.cached_property
    def receiver(self) -> serry.weights.Receiver:
        """Is opened late, because serry-vllm serve must first restore the environment."""
        options, parallel = dict(self._options), self.parallel_config
        if port := re.fullmatch(r"(.*):([1-9]\d*)", options.get("listen", "")):
            rank = self._settings.rank if self._settings else parallel.data_parallel_index * parallel.world_size + parallel.rank
            options["listen"] = f"{port[1]}:{int(port[2]) + rank}"
        return serry.weights.Receiver(None, **options)

    def catch_up(self, version: int | None, peers: Sequence[str]) -> None:
        """Gets a version from the peers before the server starts. If none has it, the server starts with its checkpoint."""
        if not peers and not self._peers:
            return
        try:
            self.receive_weights(UpdateInfo(version, list(peers)))
        except serry.weights.NoHolder as error:
            logger.warning("serving the weights of the checkpoint: %s", error)
        self._switch_ranks()

    def init_transfer_engine(self, init_info: InitInfo) -> None:
        self._peers = [*self._peers, *init_info.peers]

    def start_weight_update(self) -> None:
        pass

    def update_weights(self, update_info: dict[str, Any]) -> None:
        self.receive_weights(self.parse_update_info(update_info))

    def receive_weights(self, update_info: UpdateInfo) -> None:
        peers = [*self._peers, *update_info.peers]
        try:
            if not self.receiver.version:  # later versions must have the same tensors
                reads = _reload.check(self.model, self.vllm_config, self.receiver.published(update_info.version, peers=peers))
                if self._settings is None:  # under serry-vllm serve, repair may bring any expert here before the switch
                    self.receiver.select(reads.slices())
            self.receiver.fetch(update_info.version, peers=peers, timeout=update_info.timeout)
        except Exception:
            self.receiver.discard()
            raise

    def drain_pending(self) -> None:
        self.switch()

    def finish_weight_update(self) -> None:
        self.switch()

    def _switch_ranks(self) -> None:
        world = get_world_group()
        with contextlib.suppress(Exception):  # a rank whose fetch has failed must vote too
            self.receiver.wait()
        before = self.receiver.status
        try:
            self.receiver.switch(world.cpu_group if world.world_size > 1 else None)
        except serry.weights.Disagreement:
            self.receiver.wait()
            raise
        if before.staged:
            self.load(before, lambda: None)
        self.receiver.wait()

    def load(self, fetched: serry.weights.Status, beat: Callable[[], None]) -> None:
        """Puts the receiver's version into the model."""

        def tensors() -> Iterator[tuple[str, torch.Tensor]]:
            for named in self.receiver.tensors():
                beat()
                yield named

        try:
            _reload.load(self.model, self.vllm_config, tensors())
        except BaseException:
            logger.exception("exiting, because the model has only a part of version %d of the weights", fetched.staged)
            os._exit(1)
        job = self._options.get("job")  # a trainer without one cannot be told from another after it has restarted
        self.origin = f"run {self.receiver.run}" if job is None else f"job {str(job).strip()!r}", f"{fetched.vote:x}"
        logger.info("serving version %d: received %d of %d bytes", fetched.staged, fetched.received_bytes, fetched.total_bytes)

    def shutdown(self) -> None:
        """Keeps the version, which restarted servers need after the trainer has gone."""
        if "receiver" in vars(self):
            with contextlib.suppress(RuntimeError):  # at exit it is closed already
                self.receiver.discard()


def _wrap(name: str, active: bool, returns_error: bool) -> None:
    """Changes one of the worker's calls, so that the server stays usable after an update that has failed.

    vLLM would refuse all further updates after one that was not finished. And after an exception in one rank it leaves the answers of the
    others in their queues, so errors are returned, and raised by the engine.
    """
    method = getattr(Worker, name)

    @functools.wraps(method)
    def call(worker: Any, *args: Any, **kwargs: Any) -> str | None:
        worker._weight_update_active = active
        try:
            method(worker, *args, **kwargs)
        except Exception as error:
            if not returns_error:
                raise
            return f"{type(error).__name__}: {error}"
        return None

    setattr(Worker, name, call)
