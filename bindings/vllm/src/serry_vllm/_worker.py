"""The --worker-cls of the ranks of serry-vllm serve: between the engine's calls, it computes for the other ranks.

All kernels run on the worker's main thread, because they share their scratch memory and their OpenMP threads.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import pkgutil
import platform
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import torch
from vllm.distributed.device_communicators.shm_broadcast import MessageQueue
from vllm.logger import init_logger
from vllm.model_executor.model_loader import get_model_loader
from vllm.v1.executor.multiproc_executor import WorkerProc
from vllm.v1.worker import cpu_worker

from . import _connector, _experts, _hooks, _host
from ._fused import FusedCopies
from ._member import Member
from ._plan import Refused
from ._state import Settings

logger = init_logger("vllm.serry")

#: How long a rank with running requests keeps the others waiting for its next batch. Otherwise that would miss their round.
_BATCH_WAIT = 1.0


def _settings() -> Settings:
    if (settings := Settings.inherited()) is None:
        raise Refused("this worker is a part of serry-vllm serve; run that instead")
    return settings


class Worker(pkgutil.resolve_name(_settings().worker)):  # type: ignore[misc]
    """Extends the worker that vLLM would have used."""

    _serry_started = _serry_loading = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        if _settings().unbound:
            _leave_memory_unbound()
        super().__init__(*args, **kwargs)

    def load_model(self, *args: Any, **kwargs: Any) -> None:
        self._serry_member = member = Member(_settings())
        member.report(stage="loading weights")
        try:
            with self._serry_checked_loading(), mock.patch.object(_experts, "on_load", member.progress.note):
                super().load_model(*args, **kwargs)
        except Refused as error:
            member.end(error)
        except Exception as error:
            if self._serry_loading:
                raise
            logger.exception("cannot build the model")
            member.end(Refused(f"vLLM cannot run this model here: {error!s:.500}{_quantization_advice(self.model_config)}"))
        if self.vllm_config.kv_transfer_config is not None:  # vLLM makes the connector next, and that may load libserry
            member.restore_environment()
            _connector.prepare_worker()
        member.report(stage="warming up")
        self._serry_take_idle_time()

    @contextlib.contextmanager
    def _serry_checked_loading(self) -> Iterator[None]:
        """Examines the model between its construction and the first weight."""
        loader = type(get_model_loader(self.load_config))
        load_weights = loader.load_weights

        def checked(this: Any, model: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
            _experts.refuse_unsuitable_layers()
            self._serry_loading = True
            with FusedCopies(model.modules()):
                return load_weights(this, model, *args, **kwargs)

        with mock.patch.object(loader, "load_weights", checked):
            yield

    def _serry_take_idle_time(self) -> None:
        """vLLM has no hook for an idle worker. Its loop stays, but serves the other ranks where it waits for the engine's next call."""
        loop, receive = WorkerProc.worker_busy_loop, MessageQueue.recv

        def serving_loop(process: Any) -> None:
            queue = process.rpc_broadcast_mq
            dequeue = functools.partial(queue.dequeue, indefinite=True)
            queue.dequeue = lambda *_, **__: self._serry_next_call(dequeue)
            try:
                loop(process)
            finally:
                self._serry_member.leave()

        WorkerProc.worker_busy_loop = serving_loop
        # A large call is announced in the queue and follows on a socket. Once it is announced, it must be read.
        MessageQueue.recv = staticmethod(lambda socket, timeout: receive(socket, None))

    def _serry_next_call(self, dequeue: Callable[..., Any]) -> Any:
        member = self._serry_member
        if not self._serry_started:
            return dequeue()
        if not member.joined:
            member.join(self, functools.partial(_compile_early, self))
        while True:
            with contextlib.suppress(TimeoutError):
                return dequeue(timeout=member.patience)
            member.serve()

    # The rank joins after the engine's last call of its start. With weight transfer there is one more, which has a short timeout.

    def compile_or_warm_up_model(self, *args: Any, **kwargs: Any) -> Any:
        if self.model_config.enforce_eager:  # that turns the warm-up of vLLM's JIT kernels off, and they would compile in a round
            self.vllm_config.kernel_config.enable_jit_warmup = True
        times = super().compile_or_warm_up_model(*args, **kwargs)
        self._serry_started = self.weight_transfer_engine is None
        return times

    def supports_draft_weight_updates(self, *args: Any, **kwargs: Any) -> Any:
        self._serry_started = True
        return super().supports_draft_weight_updates(*args, **kwargs)

    def execute_model(self, scheduler_output: Any, *args: Any, **kwargs: Any) -> Any:
        # A batch with tokens is always followed by another, if only to free its requests.
        self._serry_member.expect_call(_BATCH_WAIT if scheduler_output.total_num_scheduled_tokens else 0.0)
        return super().execute_model(scheduler_output, *args, **kwargs)


def _leave_memory_unbound() -> None:
    """vLLM would bind all memory to one NUMA node, and refuse a KV cache for which that node has no room."""
    of_node = cpu_worker.get_memory_node_info

    def of_host(node: int) -> Any:
        return dataclasses.replace(of_node(node), available_memory=_host.available_memory())

    cpu_worker.get_memory_node_info = of_host
    torch.ops._C.init_cpu_memory_env = lambda nodes: None


def _quantization_advice(model_config: Any) -> str:
    if model_config.quantization and platform.machine() == "x86_64" and not torch.cpu._is_amx_tile_supported():
        return " (on x86, vLLM's kernels for quantized experts need AMX, which this processor lacks: use an unquantized checkpoint)"
    return ""


def _compile_early(worker: Any) -> None:
    """Runs what vLLM compiles on first use, even with --enforce-eager. In a round that would delay all ranks."""
    if dummy_run := getattr(worker.model_runner, "_dummy_run", None):
        for tokens in 1, 2:
            dummy_run(tokens)
    if _hooks.holds(_hooks.LOGPROBS):
        gather = pkgutil.resolve_name(_hooks.LOGPROBS.name)
        gather(torch.zeros((2, worker.model_config.get_vocab_size())), 1, torch.zeros(2, dtype=torch.int64))
