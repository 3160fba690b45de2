"""Mooncake's ElasticBuffer, which has the shapes of DeepEP V2.

As in Mooncake, it has no mask. The loss of a rank raises serry.RankLost in one combine on all survivors, and later steps go
without its experts.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import serry
import torch
from serry.ep import EventOverlap, _checks, _kernels

from ._group import Group

__all__ = ["EPHandle", "ElasticBuffer", "EventOverlap"]


@dataclass
class EPHandle:
    """The routing of a dispatch. Column 0 of recv_src_metadata is source rank * num_max_tokens_per_rank + token; the others are -1."""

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
        self._opened: serry.ep.Buffer | None = None
        if not isinstance(group, Group) or group.joined:
            self.update_ep_member()

    def update_ep_member(self) -> None:
        """Takes new and returned ranks into the buffer. All active ranks call it; for a newcomer the constructor does."""
        if self._opened is None:
            self._opened = serry.ep.Buffer(self.group)
            self._opened.set_timeout(self._timeout if self._timeout > 0 else None)
        self._opened.set_placement()
        self.num_ranks = self._opened.group_size

    @property
    def _buffer(self) -> serry.ep.Buffer:
        if self._opened is None:
            raise RuntimeError(f"mooncake.ep: rank {self.rank_idx} must call join_group and update_ep_member first")
        return self._opened

    def destroy(self) -> None:
        """Returns the memory. All active ranks call it together."""
        if self._opened is not None:
            self._opened.destroy()

    def barrier(self, use_comm_stream: bool = True, with_cpu_sync: bool = False) -> None:
        """Waits for all active ranks."""
        self._buffer._agree()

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
        """Returns (recv_x, recv_topk_idx, recv_topk_weights, handle, event), with exactly the rows that have arrived."""
        buffer = self._buffer
        if handle is not None:
            earlier: Any = getattr(handle, "native_handle", handle)
            received, *_, event = buffer.dispatch(x, earlier, topk_idx=topk_idx, topk_weights=topk_weights)
            return received, None, None, handle, event
        try:
            limit = _checks.number("num_max_tokens_per_rank", num_max_tokens_per_rank or self.num_max_tokens_per_rank, 1)
            if (tokens := len(_checks.topk_idx(topk_idx, "tokens"))) > limit:
                raise ValueError(f"x has too many tokens: {tokens}, but num_max_tokens_per_rank is {limit}")
        except ValueError as error:
            buffer._refuse(error)
        align = expert_alignment or 1
        received, ids, weights, counts, step, event = buffer.dispatch(
            x, topk_idx=topk_idx, topk_weights=topk_weights, expert_alignment=align, num_experts=num_experts, do_expand=do_expand
        )
        assert counts is not None and num_experts is not None
        origins = (step.source_rank * limit + step.source_token).clamp(min=-1)
        metadata = torch.full((len(origins), step.topk_idx.shape[1] + 2), -1, dtype=torch.int32, device=origins.device)
        metadata[:, 0] = origins
        by_rank = (origins[origins >= 0].unique() // limit).bincount(minlength=self.num_ranks).cumsum(0).int()
        by_expert = torch.tensor(counts, device=origins.device).cumsum(0).int()
        made = EPHandle(
            do_expand, num_experts, align, limit, 0, step.topk_idx, counts, by_rank, by_expert, metadata, step, int(by_rank[-1])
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
        step: Any = getattr(handle, "native_handle", handle)
        out, _, event = self._buffer.combine(x, step)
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
