"""The steps of an update in each scheduler. All ranks of an instance run a step together, and agree on its outcome."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import Any

import torch
from sglang.srt.managers.io_struct import PluginWeightUpdateReqOutput
from sglang.srt.runtime_context import get_exec, get_parallel, is_control_broadcast_local

from .._loaded.record import WEIGHTS
from . import options, transfers
from .rank import RANK
from .steps import BUSY, FETCHING, NOT_BEGUN, Step

logger = logging.getLogger("serry_sglang")

_FAILED, _NOT_BEGUN, _FETCHING, _BUSY = -1, -2, -3, -4  # what a rank says in place of its vote, which is positive
_MESSAGES = {_FAILED: "another rank has failed; its log says why", _NOT_BEGUN: NOT_BEGUN, _FETCHING: FETCHING, _BUSY: BUSY}


class _Steps:
    """Runs the steps for SGLang's SchedulerWeightUpdaterManager."""

    def __init__(self, updater: Any) -> None:
        self._updater = updater
        self._update = ""  # the id of the update that this rank has begun. A recovered rank may have missed its beginning.

    def run(self, request: Any) -> Any:
        step = Step(**request.payload)
        if step.name == "label":
            return PluginWeightUpdateReqOutput(rid=request.rid, success=True, message=WEIGHTS.label)
        if step.name in ("drain", "evict"):
            left = transfers.unfinished(self._updater.scheduler, evict=step.name == "evict")
            return PluginWeightUpdateReqOutput(rid=request.rid, success=not left, message=f"{left} requests wait for a KV transfer")
        if obstacle := self._obstacle():
            return PluginWeightUpdateReqOutput(rid=request.rid, success=False, message=obstacle)
        votes, message = self._vote(functools.partial(self._prepare, step))
        if not message and step.name == "switch":
            self._updater.scheduler.wait_for_launched_forward()
            RANK.switch(request.weight_version, votes)  # an exception ends the scheduler, whose model has only a part of the version
            self._updater.record_weight_version_after_update(WEIGHTS.label)
        return PluginWeightUpdateReqOutput(rid=request.rid, success=not message, message=message)

    def catch_up(self) -> None:
        """Gets the peers' current version before the server starts. If none has one, the server starts with its checkpoint."""
        import serry.weights

        def fetch() -> int:
            try:
                RANK.fetch(None)
                RANK.receiver.wait()
            except serry.weights.NoHolder as error:
                logger.warning("serving the weights of the checkpoint: %s", error)
                return _NOT_BEGUN
            return RANK.receiver.status.vote

        if obstacle := self._obstacle():
            raise ValueError(f"{options.VARIABLE} has peers, but {obstacle}")
        votes, message = self._vote(fetch)
        if not message:
            RANK.switch(None, votes)
            RANK.adopt_label()
        elif set(votes) != {_NOT_BEGUN}:
            raise RuntimeError(f"cannot start with the weights of the peers in {options.VARIABLE}: {message}")

    def _obstacle(self) -> str:
        """Says why the instance cannot take a version now. All its ranks say the same."""
        updater, scheduler = self._updater, self._updater.scheduler
        shares_cache = scheduler.enable_hicache_storage or scheduler.enable_lmcache or scheduler.enable_unified_cache_external_linker
        reasons = {
            "serry.weights does not support pipeline parallelism in SGLang": get_parallel().pp_size > 1,
            "the ranks would switch in different steps, because of --max-ep-size or local control broadcast": is_control_broadcast_local(),
            "the external KV cache would return blocks of the old weights": shares_cache,
            "the memory is released: call /resume_memory_occupation first": updater.offload_tags,
            "another update is open: call /end_weight_update first": updater._session is not None,
        }
        found = next((reason for reason, applies in reasons.items() if applies), "")
        return found or RANK.runner.weight_updater.load_rejection("plugin_weight_update") or ""

    def _prepare(self, step: Step) -> int:
        """Does this rank's part of a step, short of switching. It returns the rank's vote, or why it has none."""
        if self._update != step.update:
            if step.name == "switch":
                return _NOT_BEGUN
            RANK.fetch(step.version, step.peers, step.timeout)
            self._update = step.update
        if RANK.receiver.status.fetching:
            return _FETCHING
        RANK.receiver.wait()
        if step.name == "switch" and not self._updater.flush_cache(empty_cache=False):  # so no cache outlives its weights
            return _BUSY
        return RANK.receiver.status.vote

    def _vote(self, prepare: Callable[[], int]) -> tuple[list[int], str]:
        """Returns the votes of the live ranks, with this rank's first, and why they cannot switch, or ""."""
        try:
            mine, error = prepare(), ""
        except Exception as failure:
            logger.warning("cannot take the version: %s", failure)
            mine, error = _FAILED, f"{type(failure).__name__}: {failure}"
        parallel = get_parallel()
        table = torch.zeros(parallel.tp_size, 2, dtype=torch.int64, device="cpu")  # a lost rank's row stays 0
        table[parallel.tp_rank] = torch.tensor([1, mine], device="cpu")
        if parallel.tp_size > 1:
            torch.distributed.all_reduce(table, group=self._updater.tp_cpu_group)
        votes = [mine, *(vote for present, vote in table.tolist() if present)]
        message = next((message for code, message in _MESSAGES.items() if code in votes), "")
        return votes, error or message or ("" if len(set(votes)) == 1 else "the ranks have fetched different versions")


def patch_updater(module: Any) -> None:
    """Its wrappers are outside those of _loaded, which would take each step for an update by other means."""
    manager = module.SchedulerWeightUpdaterManager
    original_init, original_plugin = manager.__post_init__, manager.plugin_weight_update

    @functools.wraps(original_init)
    def init(self: Any) -> None:
        original_init(self)
        RANK.runner = self.tp_worker.model_runner
        steps = self._plugin_state[options.HANDLER] = _Steps(self)
        if options.has_peers() and get_exec().moe.ep_join_mode != "recover":  # a recovered rank has the version of its group
            steps.catch_up()

    @functools.wraps(original_plugin)
    def plugin_weight_update(self: Any, recv_req: Any) -> Any:
        if recv_req.handler == options.HANDLER:
            return self._plugin_state[options.HANDLER].run(recv_req)
        return original_plugin(self, recv_req)

    manager.__post_init__, manager.plugin_weight_update = init, plugin_weight_update
