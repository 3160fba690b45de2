"""Mooncake's ElasticBuffer, which has the shapes of DeepEP V2.

As in Mooncake, it has no mask. The loss of a rank raises serry.RankLost in one combine on all survivors, and later steps go
without its experts.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Any

import serry
import torch
from serry import _graphs
from serry.ep import EventOverlap, _checks, _kernels, _worst_case

from ._ep_pool import Pool
from ._ep_session import Session

__all__ = ["EPHandle", "ElasticBuffer", "EventOverlap"]


@dataclass
class EPHandle:
    """The routing of a dispatch.

    recv_src_metadata has a row for each received token. Column 0 is source rank * num_max_tokens_per_rank + token, and column 1 is -1.
    With do_expand the others hold the received row for each of the token's choices, or -1.
    """

    do_expand: bool
    num_experts: int
    expert_alignment: int
    num_max_tokens_per_rank: int
    num_sms: int
    topk_idx: torch.Tensor
    num_recv_tokens_per_expert_list: list[int]
    psum_num_recv_tokens_per_scaleup_rank: torch.Tensor
    psum_num_recv_tokens_per_expert: torch.Tensor
    recv_src_metadata: torch.Tensor
    native_handle: serry.ep.Handle
    num_recv_tokens: int
    _recv_topk_idx: torch.Tensor
    _session: Session
    dst_buffer_slot_idx: None = None
    token_metadata_at_forward: None = None
    channel_linked_list: None = None


class ElasticBuffer:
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
        self.group, self.rank_idx, self.num_ranks = group, int(group.rank()), int(group.size())
        self.num_bytes = num_bytes or self.get_buffer_size_hint(group, num_max_tokens_per_rank, hidden, num_topk, use_fp8_dispatch)
        self.num_max_tokens_per_rank, self._timeout = num_max_tokens_per_rank, num_gpu_timeout_secs
        self.num_scaleout_ranks, self.scaleout_rank_idx, self.scaleup_rank_idx = 1, 0, self.rank_idx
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

        In a CUDA graph they have room for the worst case, which needs num_experts and num_max_tokens_per_rank.
        """
        if _graphs.capturing(x):
            limit = num_max_tokens_per_rank or self.num_max_tokens_per_rank
            if handle is not None or do_cpu_sync or do_expand or not (num_experts and limit):
                raise RuntimeError(_graphs.NOT_A_BREAK)
            facts: dict[str, Any] = {"num_experts": num_experts, "num_max_tokens_per_rank": limit, "expert_alignment": expert_alignment}
            ranks, run = self.num_ranks, functools.partial(self.dispatch, **facts)
            tables = {"psum_num_recv_tokens_per_scaleup_rank": ranks, "psum_num_recv_tokens_per_expert": num_experts // ranks}
            return *_worst_case.dispatch(run, x, topk_idx, topk_weights, ranks * limit, False, tables, **facts), EventOverlap()
        session = self._session(handle)
        buffer = session.buffer
        if handle is not None:
            earlier: Any = getattr(handle, "native_handle", handle)
            received, *_, event = buffer.dispatch(x, earlier, topk_idx=topk_idx, topk_weights=topk_weights)
            return received, handle._recv_topk_idx, None, handle, event
        try:
            sent = _checks.topk_idx(topk_idx, "tokens").clone()  # the handle keeps them, and the caller may change its own
            limit = num_max_tokens_per_rank or self.num_max_tokens_per_rank or max(len(sent), 1)
            if len(sent) > _checks.number("num_max_tokens_per_rank", limit, 1):
                raise ValueError(f"x has too many tokens: {len(sent)}, but num_max_tokens_per_rank is {limit}")
            if num_experts is None and sent.numel():
                num_experts = int(sent.max()) + 1  # as in Mooncake; the step fails unless all ranks find the same
        except ValueError as error:
            buffer._refuse(error)
        align = expert_alignment or 1
        received, ids, weights, counts, step, event = buffer.dispatch(
            x, topk_idx=sent, topk_weights=topk_weights, expert_alignment=align, num_experts=num_experts, do_expand=do_expand
        )
        assert counts is not None and num_experts is not None
        by_expert = torch.tensor(counts, device=sent.device).cumsum(0).int()
        sources, ids, metadata = _received_tokens(step, ids, by_expert, limit)
        by_rank = sources.bincount(minlength=self.num_ranks).cumsum(0).int()
        listed = counts if do_cpu_sync or do_cpu_sync is None else []
        made = EPHandle(
            do_expand, num_experts, align, limit, 0, sent, listed, by_rank, by_expert, metadata, step, len(sources), ids, session
        )
        return received, ids, weights, made, _kernels.event_after(metadata)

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

    def get_physical_domain_size(self) -> tuple[int, int]:
        """Returns (1, ranks): the buffer has one level, whatever the hosts."""
        return 1, self.num_ranks

    get_logical_domain_size = get_physical_domain_size

    def get_theoretical_num_sms(self, num_experts: int, num_topk: int) -> int:
        """Returns 0: no kernel stays on the GPU."""
        return 0

    @staticmethod
    def get_buffer_size_hint(
        group: Any,
        num_max_tokens_per_rank: int,
        hidden: int,
        num_topk: int = 0,
        use_fp8_dispatch: bool = False,
        allow_hybrid_mode: bool = True,
        allow_multiple_reduction: bool = True,
    ) -> int:
        """Returns the most bytes of received rows and results in a step without do_expand. Nothing is allocated in advance."""
        return int(group.size()) * num_max_tokens_per_rank * hidden * (3 if use_fp8_dispatch else 4)


def _received_tokens(
    step: serry.ep.Handle, ids: torch.Tensor | None, by_expert: torch.Tensor, limit: int
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Returns the source rank, the local experts and the metadata of each received token. ids is None if the rows are expanded."""
    rank, token, top_k = step.source_rank.long(), step.source_token.long(), step.topk_idx.shape[1]
    rows = (rank >= 0).nonzero()[:, 0]  # without the padding
    origins, token_of_row = (rank[rows] << 32 | token[rows]).unique(return_inverse=True)
    metadata = torch.full((len(origins), top_k + 2), -1, dtype=torch.int32, device=rank.device)
    metadata[:, 0] = (origins >> 32) * limit + (origins & 0xFFFFFFFF)
    if ids is None:
        assert step._choice is not None
        choice = step._choice[rows].long()
        ids = torch.full((len(origins), top_k), -1, dtype=torch.int64, device=rank.device)
        ids[token_of_row, choice] = torch.searchsorted(by_expert.long(), rows, right=True)
        metadata[token_of_row, choice + 2] = rows.int()
    return origins >> 32, ids, metadata
