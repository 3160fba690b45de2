"""Lets the replacement of a rank serve in a prefiller or a decoder, and with a KV cache in host memory."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

from sglang.srt.runtime_context import get_exec

_FIRST_LOOKUP = 2.0  # seconds after a decoder has asked for KV blocks; the time doubles with each lookup
_LOOKUPS = ThreadPoolExecutor(1, "serry-lookup")


def _recovers() -> bool:
    """A replacement must leave out the collectives of the start, which the other ranks have passed long ago."""
    return bool(get_exec().moe.ep_join_mode == "recover")


def patch_host_cache(module: Any) -> None:
    original = module.auto_size_hicache

    @contextlib.contextmanager
    def auto_size_hicache(*arguments: Any, **named: Any) -> Iterator[None]:
        alone = mock.patch.multiple("torch.distributed", barrier=mock.DEFAULT, all_reduce=mock.DEFAULT)
        with contextlib.ExitStack() as scope:
            with alone if _recovers() else contextlib.nullcontext():
                scope.enter_context(original(*arguments, **named))
            yield

    module.auto_size_hicache = auto_size_hicache


def patch_transfers(module: Any) -> None:
    manager, receiver = module.CommonKVManager, module.CommonKVReceiver
    sync_port, check_timeout = manager._sync_bootstrap_port_across_nodes, receiver._check_waiting_timeout

    @functools.wraps(sync_port)
    def sync_bootstrap_port(self: Any, local_port: int) -> Any:
        return local_port if _recovers() else sync_port(self, local_port)

    @functools.wraps(check_timeout)
    def check_waiting_timeout(self: Any) -> Any:
        """A decoder keeps the address of a prefiller's rank until a transfer times out, after 300 s."""
        if self.serry_moved:
            self.init_time = time.time() - self.kv_mgr.waiting_timeout - 1
        elif self.init_time is not None and time.time() > self.init_time + self.serry_patience:
            self.serry_patience *= 2
            _LOOKUPS.submit(_look_up, self)
        return check_timeout(self)

    manager._sync_bootstrap_port_across_nodes, receiver._check_waiting_timeout = sync_bootstrap_port, check_waiting_timeout
    receiver.serry_moved, receiver.serry_patience = False, _FIRST_LOOKUP


def _look_up(receiver: Any) -> None:
    """Finds out whether a rank from which a receiver expects KV blocks has been replaced."""
    known = {(info["rank_ip"], info["rank_port"]) for info in receiver.bootstrap_infos}
    for rank in receiver.target_tp_ranks if receiver.conclude_state is None else ():
        place = receiver.prefill_dp_rank, receiver.target_cp_ranks[0], rank, receiver.target_pp_ranks[0]
        info = receiver._get_bootstrap_info_from_server(*place)
        if info and (info["rank_ip"], info["rank_port"]) not in known:
            receiver.serry_moved = True
