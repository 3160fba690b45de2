"""Ends the requests of a lost rank, in the controller that hands requests to the data-parallel ranks."""

from __future__ import annotations

import functools
import itertools
import logging
from http import HTTPStatus
from typing import Any

import zmq
from sglang.srt.managers import io_struct
from sglang.srt.managers.utils import is_health_check_generate_req
from sglang.srt.runtime_context import get_exec

from .assignments import Assignments, Unfinished

logger = logging.getLogger("serry_sglang")

_REQUESTS = (io_struct.TokenizedGenerateReqInput, io_struct.TokenizedEmbeddingReqInput)


class _Sender:
    """Sends for one controller. It never blocks: SGLang's own send to a dead rank would stop the controller, and so all ranks."""

    def __init__(self, controller: Any) -> None:
        self._controller, self._turn = controller, itertools.count()
        self._assignments = Assignments()
        self._active: list[bool] = []

    def send(self, socket: Any, message: Any, flags: int = 0) -> None:
        """Takes the place of sock_send."""
        if socket not in self._controller.workers:
            io_struct.sock_send(socket, message, flags)
        elif isinstance(message, _REQUESTS):
            self._send_request(self._controller.workers.index(socket), message)
        else:
            _try_send(socket, message)

    def _send_request(self, chosen: int, request: Any) -> None:
        """Sends a request to the rank that SGLang has chosen. If that is lost and any rank would do, it takes another."""
        controller, ranks = self._controller, [chosen]
        is_check = is_health_check_generate_req(request)
        if is_check or request.routed_dp_rank is None and getattr(request, "bootstrap_room", None) is None:
            others = controller._routable_workers()
            first = next(self._turn) % max(len(others), 1)
            ranks += others[first:] + others[:first]
        for rank in ranks:
            if controller.status[rank] and _try_send(controller.workers[rank], request):
                self._assignments.add(request.rid, rank)
                return
        self.abort(request.rid, f"DP rank {chosen} is not active.")

    def abort(self, rid: str, message: str) -> None:
        reason = {"type": "abort", "status_code": HTTPStatus.SERVICE_UNAVAILABLE, "message": message}
        io_struct.sock_send(self._controller.send_to_tokenizer, io_struct.AbortReq(rid=rid, finished_reason=reason))

    def prune(self, unfinished: Unfinished) -> None:
        self._assignments.keep(unfinished.rids)

    def update_active_ranks(self, report: Any) -> None:
        self._controller.update_active_ranks(report)
        if self._active == self._controller.status:
            return
        self._active = list(self._controller.status)
        lost = self._assignments.take_lost(self._active)
        for rid, rank in lost.items():
            self.abort(rid, f"DP rank {rank} was lost.")
        if lost:
            logger.warning("ended %d requests of the lost DP ranks %s with status 503", len(lost), sorted(set(lost.values())))


def _try_send(socket: Any, message: Any) -> bool:
    """Returns False if no process is connected to a rank's socket. The socket's queue has no limit."""
    try:
        io_struct.sock_send(socket, message, zmq.NOBLOCK)
    except zmq.Again:
        return False
    return True


def patch_controller(module: Any) -> None:
    original = module.DataParallelController.init_dispatcher

    @functools.wraps(original)
    def init_dispatcher(self: Any) -> None:
        original(self)
        if get_exec().moe.elastic_ep_backend is None:
            return
        sender = _Sender(self)
        module.sock_send = sender.send  # a process has one controller
        self._abort_undispatchable = lambda request, message: sender.abort(request.rid, message)  # SGLang's abort looks like a success
        dispatcher = module.TypeBasedDispatcher([(io_struct.ActiveRanksOutput, sender.update_active_ranks), (Unfinished, sender.prune)])
        dispatcher.add_fallback_fn(self._request_dispatcher)
        self._request_dispatcher = dispatcher

    module.DataParallelController.init_dispatcher = init_dispatcher
