"""A rank's worker as a member of the world: it joins the other ranks, runs its layers in their rounds, and reports to the launcher."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import os
import signal
import time
import zlib
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from . import _experts
from ._plan import LONGEST_START, PAUSE, Refused
from ._progress import LoadProgress
from ._state import BEAT, Coverage, Report, Settings

if TYPE_CHECKING:
    from ._rounds import Rounds


class Member:
    def __init__(self, settings: Settings) -> None:
        self._settings, self._report = settings, Report(port=settings.port)
        self._world: Any = None
        self._rounds: Rounds | None = None
        self._beaten = 0.0
        self.progress = LoadProgress(settings)
        self._idle = 0  # the empty rounds in a row, and so the same on all ranks
        self.patience = 0.0
        """How long to wait for the engine's next call before :meth:`serve`."""

    @property
    def joined(self) -> bool:
        return self._rounds is not None

    def report(self, **changes: Any) -> None:
        self._report = dataclasses.replace(self._report, **changes)
        self._settings.files.write(self._report)

    def restore_environment(self) -> None:
        """Sets the variables of serry run again. That must precede the loading of libserry, which copies the environment."""
        os.environ.update(self._settings.hidden)

    def join(self, worker: Any, warm_up: Callable[[], None]) -> None:
        self._settings.files.unlink_shared_memory()  # all sides have opened it, and a killed launcher could not remove it
        with self._ending_rank_on_error():
            warm_up()
            self._rounds = self._join(worker)
        self.patience = 0.0

    def expect_call(self, patience: float) -> None:
        self.patience, self._idle = patience, 0

    def serve(self) -> None:
        """Takes part in one round without tokens."""
        assert self._rounds is not None
        with self._ending_rank_on_error():
            self._idle = 0 if self._rounds.serve() else self._idle + 1
        self.patience = min(PAUSE, 0.002 * self._idle)

    def leave(self) -> None:
        """Tells the others, so that they need no majority to go on."""
        if self._world is not None:
            with contextlib.suppress(RuntimeError):
                self._world.leave(timedelta(seconds=2))

    def end(self, error: Exception) -> None:
        """Kills all processes of the rank, so that the other ranks and the proxy notice at once."""
        self.report(error=str(error) if isinstance(error, Refused) else f"{type(error).__name__}: {error}")
        os.killpg(self._settings.pid, signal.SIGKILL)

    @contextlib.contextmanager
    def _ending_rank_on_error(self) -> Iterator[None]:
        try:
            with torch.inference_mode():
                yield
        except Exception as error:
            self.end(error)

    def _join(self, worker: Any) -> Rounds:
        s, modules = self._settings, list(_experts.layers.values())
        layers = [m.serry_layer for m in modules]
        for module in modules:
            module.serry_kernel.check_moves(spare=len(module.serry_share or ()))
            module.serry_finish_loading()
        self.report(stage="waiting for the other ranks")
        self.restore_environment()

        from serry.ep import _world

        from ._instance import Instance
        from ._rounds import Rounds

        limit = timedelta(seconds=LONGEST_START * s.start_timeout)
        store, rank, size = next(dist.rendezvous("serry://", timeout=limit))
        backend = worker.weight_transfer_engine
        instance = backend and Instance(backend, store, s, self._beat)
        experts, fingerprint = modules[0].global_num_experts, _fingerprint(worker.get_model())
        slots, most = s.shares.slots(experts), max(len(m.serry_kernel.tensors) for m in modules)
        # The ranks compare the checksums of their experts, and with the fingerprints also the rest of their models. All layers need
        # equally many tensors, although only some may be quantized.
        weights, fingerprints = [], []
        for module in modules:
            module.serry_finish_loading()  # the instance may have brought other weights
            more = [torch.full((slots,), fingerprint) for _ in range(most + 1 - len(module.serry_kernel.tensors))]
            weights.append([t[:slots] for t in module.serry_kernel.tensors] + more)
            fingerprints += more
        with self.progress.following_other_hosts():
            self._world = _world.join(store, "vllm", rank, size, limit, rejoin=None)
        url = f"http://{self._host()}:{s.port}"
        try:
            identity = instance.identity if instance else 0
            timeout, read = timedelta(seconds=s.rank_timeout), functools.partial(self._read_experts, worker)
            reach = functools.partial(self._reach_checkpoint, worker)
            rounds = Rounds(self._world, timeout, s.shares, experts, layers, weights, read, url, self._observe, identity, reach)
            self.report(stage="starting its API server", url=url)
            rounds.serve()
        except ValueError as error:
            raise Refused(f"the ranks differ: give all hosts the same model, flags and kind of processor ({error})") from error
        for index, module in enumerate(modules):
            module.serry_route = functools.partial(self._route, rounds, index)
        if instance:
            reload = functools.partial(_reload, worker.get_model(), fingerprints)
            backend.switch = functools.partial(instance.switch, rounds, self._ending_rank_on_error, reload)
            instance.remember()
        return rounds

    def _read_experts(self, worker: Any, index: int, experts: list[int]) -> list[torch.Tensor]:
        """Takes them from the last weight update, or else from the checkpoint."""
        from ._reload import read_experts

        backend, module = worker.weight_transfer_engine, list(_experts.layers.values())[index]
        receiver = backend.receiver if backend and backend.origin else None
        return read_experts(worker.get_model(), worker.vllm_config, module, experts, receiver, self._beat)

    def _reach_checkpoint(self, worker: Any) -> None:
        from ._reload import reach

        backend = worker.weight_transfer_engine
        if not (backend and backend.origin):
            reach(worker.vllm_config.model_config)

    def _host(self) -> str:
        """Returns the address at which the proxies reach this rank."""
        if self._settings.hosts == 1:
            return "127.0.0.1"
        ranks = json.loads(self._world.status())[0]["ranks"]
        return str(next(r["address"] for r in ranks if r["rank"] == self._settings.rank)).rpartition(":")[0]

    def _route(self, rounds: Rounds, index: int, *tokens: torch.Tensor) -> torch.Tensor:
        self._beat()
        with self._ending_rank_on_error():
            return rounds.run(index, *tokens)

    def _observe(self, coverage: Coverage | None) -> None:
        if coverage is not None:
            self.report(coverage=coverage)
        self._beat()

    def _beat(self) -> None:
        if (now := time.monotonic()) > self._beaten + BEAT:
            self._beaten = now
            self._settings.files.beat("worker")


def _reload(model: torch.nn.Module, fingerprints: list[torch.Tensor], experts: list[list[int]], load: Callable[[], None]) -> None:
    """Loads new weights, with each expert in the slot to which repair has moved it."""
    for module, share in zip(_experts.layers.values(), experts, strict=True):
        module.serry_share = share
    load()
    for module in _experts.layers.values():
        module.serry_finish_loading()
    fingerprint = _fingerprint(model)
    for tensor in fingerprints:
        tensor.fill_(fingerprint)


def _fingerprint(model: torch.nn.Module) -> int:
    """Returns a checksum of the parameters that are the same on all ranks, and that vLLM has not handed to a library."""
    own = {id(p) for module in _experts.layers.values() for p in module.serry_parameters()}
    checksum = 0
    for p in model.parameters():
        if id(p) not in own and p.numel() and p.layout == torch.strided:
            checksum = zlib.crc32(p.data.contiguous().view(-1).view(torch.uint8).numpy().data, checksum)
    return checksum
