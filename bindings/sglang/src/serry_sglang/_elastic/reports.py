"""Carries the news of a lost rank from the scheduler of rank 0 through the tokenizer manager to the controller."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from typing import Any

from sglang.srt.managers import io_struct
from sglang.srt.runtime_context import get_exec, get_parallel

from .assignments import Unfinished

_PRUNE_EVERY = 5.0  # seconds


def patch_scheduler(module: Any) -> None:
    """SGLang's ranks all report, and only after a forward pass.

    A late report would then undo a newer one, and a rank that the others have masked would report them as lost. And if the lost rank had
    the only requests, no forward pass follows. So rank 0 alone reports, and also when it is idle or paused.
    """
    scheduler = module.Scheduler

    def report_after_forward(self: Any) -> None:
        if _is_elastic(self):
            _report(self, idle=False)
            self._publish_pending_elastic_scale(self.tp_worker.model_runner)

    scheduler._maybe_report_active_ranks, scheduler.serry_reported = report_after_forward, None
    scheduler.on_idle = _reporting(scheduler.on_idle)
    scheduler._record_scheduler_state_for_paused_engine = _reporting(scheduler._record_scheduler_state_for_paused_engine)


def _reporting(original: Callable[[Any], None]) -> Callable[[Any], None]:
    @functools.wraps(original)
    def rest(self: Any) -> None:
        if _is_elastic(self):
            _report(self, idle=True)
        original(self)

    return rest


def _is_elastic(scheduler: Any) -> bool:
    return bool(scheduler.attn_dp_enabled) and get_exec().moe.elastic_ep_backend is not None


def _report(scheduler: Any, idle: bool) -> None:
    from sglang.srt.elastic_ep import elastic_ep, topology

    state = elastic_ep.ElasticEPStateManager.instance()
    if state is None or scheduler.tp_worker.model_runner._elastic_global_rank() != 0:
        return
    active, group = state.active_ranks_cpu.tolist(), get_parallel().tp_group
    # The collectives between two steps mask a rank before a dispatch does. Reading a GPU's mask would stall a busy scheduler.
    for mask in (group.active_ranks_cpu, group.active_ranks) if idle else (group.active_ranks_cpu,):
        for rank, present in enumerate(mask.tolist()):
            active[rank] &= present
    status = topology.collapse_physical_rank_status(active, topology.attn_replica_size())
    if not idle or status != (scheduler.serry_reported or [True] * len(status)):  # SGLang's health check takes any message for progress
        scheduler.serry_reported = status
        scheduler.ipc_channels.send_to_tokenizer.send_output(io_struct.ActiveRanksOutput(status=status))


def patch_manager(module: Any) -> None:
    manager = module.TokenizerManager
    original, original_disk = manager.update_active_ranks, manager._handle_update_weights_from_disk_req_output

    @functools.wraps(original)
    def update_active_ranks(self: Any, ranks: Any) -> None:
        changed, now = ranks.status != self.serry_active, time.monotonic()
        if changed or now > self.serry_pruned + _PRUNE_EVERY:
            self.serry_active, self.serry_pruned = ranks.status, now
            self._dispatch_to_scheduler(io_struct.wrap_as_pickle(Unfinished(list(self.rid_to_state))))
        if changed:  # routes such as /server_info and /flush_cache would wait for the lost rank's answer forever
            for communicator in self._control_communicator_by_type.values():
                communicator.set_fan_out(sum(ranks.status[: self.elastic_worker_count]), communicator._live_senders)
        original(self, ranks)

    @functools.wraps(original_disk)
    def count_disk_update(self: Any, reply: Any) -> None:
        """This route counts its answers by itself, and holds up all requests until it has them."""
        active = (self.serry_active or [])[: self.model_update_expected_workers]
        if all(active):
            original_disk(self, reply)
            return
        self.model_update_tmp.append(reply)
        if len(self.model_update_tmp) == sum(active):
            self.model_update_result.set_result(self.model_update_tmp)

    manager._handle_update_weights_from_disk_req_output = count_disk_update
    manager.update_active_ranks, manager.serry_active, manager.serry_pruned = update_active_ranks, None, 0.0
