"""Mooncake's ElasticBuffer, which has the shapes of DeepEP V2.

As in Mooncake, it has no mask. The loss of a rank raises serry.RankLost in one combine on all survivors, and later steps go
without its experts.
"""

from __future__ import annotations

from typing import Any

import serry
import torch
from serry import _graphs
from serry._tracing import public
from serry.ep import EventOverlap, _checks, _elastic, _kernels, _worst_case

from ._ep_pool import Pool
from ._ep_session import Session

__all__ = ["EPHandle", "ElasticBuffer", "EventOverlap"]


class EPHandle(_elastic.EPHandle):
    """The routing of a dispatch. With do_expand, psum_num_recv_tokens_per_expert has the ends of the aligned blocks."""

    native_handle: serry.ep.Handle
    _session: Session


@public("mooncake.ep.ElasticBuffer")
class ElasticBuffer(_elastic.Elastic):
    """Dispatch and combine with one row for each token and rank, or for each token and expert. Tuning arguments have no effect."""

    capture = staticmethod(_kernels.KernelSettings.capture)

    def __init__(
        self,
        group: Any,
        num_bytes: int | None = None,
        num_max_tokens_per_rank: int = 0,
        hidden: int = 0,
        num_topk: int = 0,
        use_fp8_dispatch: bool = False,
        deterministic: bool = False,
        allow_hybrid_mode: bool = True,
        allow_multiple_reduction: bool = True,
        prefer_overlap_with_compute: bool = True,
        sl_idx: int = 3,
        num_allocated_qps: int = 0,
        num_cpu_timeout_secs: int = 300,
        num_gpu_timeout_secs: int = 100,
        explicitly_destroy: bool = False,
        transport: str = "auto",
    ) -> None:
        super().__init__(group, int(group.rank()), int(group.size()), num_bytes, num_max_tokens_per_rank, hidden, use_fp8_dispatch)
        self._timeout = num_gpu_timeout_secs
        self._pool, self._destroyed = Pool.for_new_buffer(group, "fail"), False
        self.update_ep_member()

    def update_ep_member(self) -> None:
        """Takes new and returned ranks into the buffer. It does not wait for them, so they may make theirs at their first step."""
        self._connection = self._pool.connect(self.group)
        if self._pool.world is not None:
            self.num_ranks = self._pool.world.ranks
        self.num_scaleup_ranks = self.num_ranks

    def _session(self, handle: Any = None) -> Session:
        if self._destroyed:
            raise RuntimeError("mooncake.ep: the buffer was destroyed")
        if self._pool.follow(self.group) is None:
            raise RuntimeError(f"mooncake.ep: rank {self.rank_idx} must call join_group and update_ep_member first")
        session = handle._session if isinstance(handle, EPHandle) else self._pool.session(self._pool.connections - self._connection)
        session.buffer.set_timeout(self._timeout if self._timeout > 0 else None)
        return session

    def destroy(self) -> None:
        """Returns the memory. All active ranks call it together."""
        if not self._destroyed:
            self._destroyed = True
            self._pool.close(self._pool.connections - self._connection)

    def barrier(self, use_comm_stream: bool = True, with_cpu_sync: bool = False) -> None:
        """Waits for all active ranks."""
        self._session().buffer._agree()

    def dispatch(
        self,
        x: Any,
        topk_idx: torch.Tensor | None = None,
        topk_weights: torch.Tensor | None = None,
        num_experts: int | None = None,
        num_max_tokens_per_rank: int | None = None,
        expert_alignment: int | None = None,
        handle: EPHandle | None = None,
        do_expand: bool = False,
        do_cpu_sync: bool | None = None,
        num_sms: int | None = None,
        async_with_compute_stream: bool = False,
    ) -> tuple[Any, torch.Tensor | None, torch.Tensor | None, EPHandle, EventOverlap]:
        """Returns (recv_x, recv_topk_idx, recv_topk_weights, handle, event), with exactly the rows that have arrived.

        They have room for the worst case in a CUDA graph, and with do_cpu_sync=False if SERRY_EP_FIXED_SHAPES is on. That needs
        num_experts and num_max_tokens_per_rank.
        """
        limit, align = num_max_tokens_per_rank or self.num_max_tokens_per_rank, expert_alignment or 1
        if _graphs.capturing(x):
            if handle is not None or do_cpu_sync or do_expand or not (num_experts and limit):
                raise RuntimeError(_graphs.NOT_A_BREAK)
            return self._capture(x, topk_idx, topk_weights, num_experts, num_experts // self.num_ranks, limit, align, False)
        session = self._session(handle)
        buffer = session.buffer
        if handle is not None:
            earlier: Any = getattr(handle, "native_handle", handle)
            received, *_, event = buffer.dispatch(x, earlier, topk_idx=topk_idx, topk_weights=topk_weights)
            return received, handle.recv_topk_idx, None, handle, event
        try:
            sent = _checks.topk_idx(topk_idx, "tokens").clone()  # the handle keeps them, and the caller may change its own
            fixed = self._fixed_rows(buffer, sent, num_experts, limit, align, bool(do_expand), do_cpu_sync)
            limit = limit or max(len(sent), 1)
            if len(sent) > _checks.number("num_max_tokens_per_rank", limit, 1):
                raise ValueError(f"x has too many tokens: {len(sent)}, but num_max_tokens_per_rank is {limit}")
            if num_experts is None and sent.numel():
                num_experts = int(sent.max()) + 1  # as in Mooncake; the step fails unless all ranks find the same
        except ValueError as error:
            buffer._refuse(error)
        received, weights, shared = self._dispatch(buffer, x, sent, topk_weights, num_experts, limit, align, bool(do_expand), False, fixed)
        made, counts = EPHandle(**vars(shared)), shared.num_recv_tokens_per_expert_list
        made.native_handle, made._session, made.dst_buffer_slot_idx = made.native, session, None
        made.num_recv_tokens_per_expert_list = counts if do_cpu_sync or do_cpu_sync is None else []
        if do_expand:
            ends, rows = torch.tensor(counts, device=sent.device).cumsum(0), made.recv_src_metadata[:, 2:].long().contiguous()
            made.psum_num_recv_tokens_per_expert = ends.int()
            made.recv_topk_idx = torch.searchsorted(ends, rows, right=True).masked_fill(rows < 0, -1)
        return received, made.recv_topk_idx, weights, made, _kernels.event_after(sent)

    def combine(
        self,
        x: torch.Tensor,
        handle: EPHandle,
        topk_weights: torch.Tensor | None = None,
        num_sms: int | None = None,
        async_with_compute_stream: bool = False,
    ) -> tuple[torch.Tensor, None, EventOverlap]:
        """Adds the rows of each token at its source, and returns (combined_x, None, event). topk_weights is not used."""
        if _graphs.capturing(x):
            return _worst_case.combine(lambda rows, live, *_: self.combine(rows, live), x, handle, None, None)[0], None, EventOverlap()
        step: Any = getattr(handle, "native_handle", handle)
        out, _, event = self._session(handle).buffer.combine(x, step)
        return out, None, event
