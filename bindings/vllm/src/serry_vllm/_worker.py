"""The main loop of vLLM's worker process under serry-vllm serve: between the engine's calls, it computes for the other ranks.

All kernels run on this one thread, because they share their scratch memory and their OpenMP threads.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import multiprocessing
import os
import signal
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from datetime import timedelta
from multiprocessing import resource_tracker
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from vllm.distributed.device_communicators.shm_broadcast import SpinCondition
from vllm.v1.executor.multiproc_executor import WorkerProc
from vllm.v1.sample.sampler import Sampler

from . import _experts
from ._plan import Refused
from ._state import Coverage, Files, Report, Settings

if TYPE_CHECKING:
    from ._rounds import Rounds

_BEAT = 1.0

#: How long a rank with running requests keeps the others waiting for its next batch. Otherwise that would miss their round.
_BATCH_WAIT = 1.0


def install(settings: Settings) -> None:
    """Prepares one of the processes of a rank."""
    # The engine and the worker would spin while they wait for each other, on cores that all belong to the ranks' kernels.
    SpinCondition.__init__ = functools.partialmethod(SpinCondition.__init__, busy_loop_s=0)
    _record_shared_memory(settings.files)
    name = multiprocessing.current_process().name
    if name.startswith("EngineCore"):
        threading.Thread(target=_beat_forever, args=(settings,), daemon=True).start()
    elif name.startswith("VllmWorker"):
        worker = _Worker(settings)
        worker.report(stage="loading weights")
        WorkerProc.worker_busy_loop = lambda process: worker.loop(process)


def _record_shared_memory(files: Files) -> None:
    """Tells the launcher of each semaphore and each piece of shared memory that this process makes."""
    register = resource_tracker.register

    def record(name: Any, kind: str) -> None:
        files.record_shared_memory(("sem." if kind == "semaphore" else "") + name.lstrip("/"))
        register(name, kind)

    resource_tracker.register = record  # type: ignore[assignment]


def _beat_forever(settings: Settings) -> None:
    while True:
        settings.files.beat("engine")
        time.sleep(_BEAT)


class _Worker:
    def __init__(self, settings: Settings) -> None:
        self._settings, self._report = settings, Report(port=settings.port)
        self._world: Any = None
        self._beaten = 0.0

    def report(self, **changes: Any) -> None:
        self._report = dataclasses.replace(self._report, **changes)
        self._settings.files.write(self._report)

    def loop(self, process: Any) -> None:
        self.report(stage="warming up")
        queue, method = process.rpc_broadcast_mq, None
        # With weight transfer the engine makes one more call while it starts, and does not wait long for the answer.
        last = "supports_draft_weight_updates" if process.worker.weight_transfer_engine else "compile_or_warm_up_model"
        while method != last:
            call = queue.dequeue(indefinite=True)
            process._execute_worker_rpc(call)
            method = call[0]
        self._settings.files.unlink_shared_memory()  # all sides have opened it, and a killed launcher could not remove it
        try:
            with self._ending_rank_on_error():
                rounds = self._join(process.worker)
            self._serve(process, rounds)
        finally:
            if self._world is not None:  # so that the others need no majority to go on
                with contextlib.suppress(RuntimeError):
                    self._world.leave(timedelta(seconds=2))

    def _serve(self, process: Any, rounds: Rounds) -> None:
        from ._rounds import PAUSE

        wait, idle = 0.0, 0  # idle counts the empty rounds in a row, and so is the same on all ranks
        while True:
            if (call := _next_call(process.rpc_broadcast_mq, wait)) is None:
                with self._ending_rank_on_error():
                    idle = 0 if rounds.serve() else idle + 1
                wait = min(PAUSE, 0.002 * idle)
                continue
            process._execute_worker_rpc(call)
            if call[0] == "execute_model":  # a batch with tokens is always followed by another, if only to free its requests
                wait, idle = _BATCH_WAIT if call[1][0].total_num_scheduled_tokens else 0.0, 0

    @contextlib.contextmanager
    def _ending_rank_on_error(self) -> Iterator[None]:
        """Kills all processes of the rank after an error, so that the other ranks and the proxy notice at once."""
        try:
            with torch.inference_mode():
                yield
        except Exception as error:
            self.report(error=str(error) if isinstance(error, Refused) else f"{type(error).__name__}: {error}")
            os.killpg(self._settings.pid, signal.SIGKILL)

    def _join(self, worker: Any) -> Rounds:
        s, modules = self._settings, list(_experts.layers.values())
        if len({m.global_num_experts for m in modules}) != 1:
            raise Refused("this model is not supported: it needs layers of routed experts that all have the same number of experts")
        layers = [m.serry_layer for m in modules]
        _compile_early(worker)
        self.report(stage="waiting for the other ranks")
        os.environ.update(s.hidden)  # before libserry is loaded, which copies the environment

        from serry.ep import _world

        from ._instance import Instance
        from ._rounds import Rounds

        limit = timedelta(seconds=s.start_timeout)
        store, rank, size = next(dist.rendezvous("serry://", timeout=limit))
        backend = worker.weight_transfer_engine
        instance = backend and Instance(backend, store, s, self._beat)
        fingerprint, weights = _fingerprint(worker.get_model()), [m.serry_weights() for m in modules]
        for tensors in weights:  # the ranks compare the checksums of their experts, and with this also the rest of their models
            tensors.append(torch.full((len(tensors[0]),), fingerprint))
        self._world = _world.join(store, "vllm", rank, size, limit, rejoin=None)
        url = f"http://{self._host()}:{s.port}"
        try:
            timeout, experts = timedelta(seconds=s.rank_timeout), modules[0].global_num_experts
            identity = instance.identity if instance else 0
            rounds = Rounds(self._world, timeout, s.shares, experts, layers, weights, url, self._observe, identity)
            self.report(stage="starting its API server", url=url)
            rounds.serve()
        except ValueError as error:
            raise Refused(f"the ranks differ: give all hosts the same model, flags and kind of processor ({error})") from error
        for index, module in enumerate(modules):
            module.serry_route = functools.partial(self._route, rounds, index)
        if instance:
            reload = functools.partial(_reload, worker.get_model(), [tensors[-1] for tensors in weights])
            backend.switch = functools.partial(instance.switch, rounds, self._ending_rank_on_error, reload)
            instance.remember()
        return rounds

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
        if (now := time.monotonic()) > self._beaten + _BEAT:
            self._beaten = now
            self._settings.files.beat("worker")


def _next_call(queue: Any, timeout: float) -> Any:
    """Returns the engine's next call, or None if there is none in time."""
    before = queue.current_idx
    try:
        return queue.dequeue(timeout=timeout, indefinite=True)
    except TimeoutError:
        # A large call is announced in the queue and follows on a socket. Once it is announced, it must be read.
        return None if queue.current_idx == before else queue.recv(queue.local_socket, None)


def _compile_early(worker: Any) -> None:
    """Runs what vLLM compiles on first use, even with --enforce-eager. In a round that would delay all ranks, or evict this one."""
    for tokens in 1, 2:
        worker.model_runner._dummy_run(tokens)
    Sampler.gather_logprobs(torch.zeros((2, worker.model_config.get_vocab_size())), 1, torch.zeros(2, dtype=torch.int64))


def _reload(model: torch.nn.Module, fingerprints: list[torch.Tensor], experts: list[list[int]], load: Callable[[], None]) -> None:
    """Loads new weights, with each expert in the slot to which repair has moved it."""
    for module, share in zip(_experts.layers.values(), experts, strict=True):
        module.serry_share = share
    load()
    for module in _experts.layers.values():
        module.serry_weights()
    fingerprint = _fingerprint(model)
    for tensor in fingerprints:
        tensor.fill_(fingerprint)


def _fingerprint(model: torch.nn.Module) -> int:
    """Returns a checksum of the parameters that are the same on all ranks, and that vLLM has not handed to a library."""
    own = {id(p) for module in _experts.layers.values() for p in module.parameters(recurse=False)}
    checksum = 0
    for p in model.parameters():
        if id(p) not in own and p.numel() and p.layout == torch.strided:
            checksum = zlib.crc32(p.data.contiguous().view(-1).view(torch.uint8).numpy().data, checksum)
    return checksum
