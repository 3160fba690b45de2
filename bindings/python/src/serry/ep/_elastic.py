"""The ElasticBuffer of DeepEP and of Mooncake, apart from their arguments."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from _serry_plugin import variables

from . import _abi, _checks, _tables, _worst_case
from ._buffer import Buffer
from ._handle import Handle


@dataclass(eq=False)
class EPHandle:
    """The routing of a dispatch.

    recv_src_metadata has a row for each received token. Column 0 is source rank * num_max_tokens_per_rank + token. With do_expand,
    column 2 + k is the received row of its k-th choice. The rest is -1.
    """

    do_expand: bool
    num_experts: int
    expert_alignment: int
    num_max_tokens_per_rank: int
    num_sms: int
    topk_idx: torch.Tensor
    num_recv_tokens: int
    num_expanded_tokens: int
    num_recv_tokens_per_expert_list: list[int]
    psum_num_recv_tokens_per_scaleup_rank: torch.Tensor
    psum_num_recv_tokens_per_expert: torch.Tensor
    num_unaligned_recv_tokens_per_expert: torch.Tensor
    recv_src_metadata: torch.Tensor
    dst_buffer_slot_idx: Any
    """Empty: rows have no slots in a buffer."""
    native: Handle
    recv_topk_idx: torch.Tensor | None
    token_metadata_at_forward: None = None
    channel_linked_list: None = None


class Elastic:
    """The base of both classes."""

    dispatch: Callable[..., tuple[Any, ...]]

    def __init__(self, group: Any, rank: int, ranks: int, num_bytes: int | None, max_tokens: int, hidden: int, fp8: bool) -> None:
        self.group, self.rank_idx, self.num_ranks, self.num_max_tokens_per_rank = group, rank, ranks, max_tokens
        self.num_bytes = num_bytes or self.get_buffer_size_hint(group, max_tokens, hidden, 0, fp8)
        self._fixed_shapes = variables.switch("SERRY_EP_FIXED_SHAPES")
        self.num_scaleout_ranks, self.scaleout_rank_idx, self.num_scaleup_ranks, self.scaleup_rank_idx = 1, 0, ranks, rank

    def _worst_rows(self, limit: int, top_k: int, local: int, align: int, expand: bool) -> int:
        """Returns the most rows that can arrive, if no token names an expert twice."""
        tokens = self.num_ranks * limit
        return tokens * min(top_k, local) + local * (align - 1) if expand else tokens

    def _fixed_rows(self, buffer: Buffer, ids: Any, experts: Any, limit: int, align: Any, expand: bool, cpu_sync: bool | None) -> int:
        """Returns the rows of a dispatch with fixed shapes, or 0 if it gives exactly those that arrive. It raises ValueError."""
        if cpu_sync or cpu_sync is None or not self._fixed_shapes:
            return 0
        limit = _checks.number("with do_cpu_sync=False, num_max_tokens_per_rank", limit, 1)
        align = _checks.number("expert_alignment", align, 1, 1 << 20)
        rows = max(self._worst_rows(limit, ids.shape[1], len(buffer.local_experts(experts)), align, expand), 1)
        return -(-rows // align) * align if expand else rows

    def _dispatch(
        self, buffer: Buffer, x: Any, ids: Any, weights: Any, experts: Any, limit: int, align: int, expand: bool, copy_ids: bool, fixed: int
    ) -> tuple[Any, torch.Tensor | None, EPHandle]:
        """Runs a dispatch with a new routing. It returns the rows, their weights and the handle. fixed comes from _fixed_rows."""
        received, local_ids, weights, _, native, _ = buffer.dispatch(
            x, topk_idx=ids, topk_weights=weights, expert_alignment=align, num_worst_tokens=fixed, num_experts=experts, do_expand=expand
        )
        counts = [-(-n // align) * align for n in native._counts]
        sources, metadata = _tables.source_metadata(native._step.origins(False), limit, ids.shape[1], expand)
        if fixed:
            metadata = torch.cat([metadata, metadata.new_full((self.num_ranks * limit - len(metadata), metadata.shape[1]), -1)])
        per_rank, per_expert, unaligned, metadata = _abi.upload(
            ids.device,
            _tables.rank_prefix(sources, self.num_ranks),
            _tables.expert_prefix(native._counts, align, expand),
            torch.tensor(native._counts, dtype=torch.int32, device="cpu"),
            metadata,
        )
        ids, no_slots = native.topk_idx if copy_ids else ids, torch.empty(0, dtype=torch.int32, device=ids.device)
        tables = counts, per_rank, per_expert, unaligned, metadata, no_slots
        sizes = len(metadata), fixed if fixed and expand else sum(counts)
        return received, weights, EPHandle(expand, experts, align, limit, 0, ids, *sizes, *tables, native, local_ids)

    def _capture(self, x: Any, ids: Any, weights: Any, experts: int, local: int, limit: int, align: int, expand: bool) -> tuple[Any, ...]:
        """Returns the results of a dispatch in a CUDA graph, on a rank with so many local experts."""
        facts: dict[str, Any] = {"num_experts": experts, "num_max_tokens_per_rank": limit, "expert_alignment": align, "do_expand": expand}
        tables = {"psum_num_recv_tokens_per_scaleup_rank": self.num_ranks, "psum_num_recv_tokens_per_expert": local}
        tables["num_unaligned_recv_tokens_per_expert"] = local
        worst = self._worst_rows(limit, _checks.topk_idx(ids, "tokens").shape[1], local, align, expand)
        return _worst_case.dispatch(functools.partial(self.dispatch, **facts), x, ids, weights, worst, expand, tables, **facts)

    def get_physical_domain_size(self) -> tuple[int, int]:
        """Returns (1, ranks): an exchange has one level, whatever the hosts."""
        return 1, self.num_ranks

    get_logical_domain_size = get_physical_domain_size

    def get_theoretical_num_sms(self, num_experts: int, num_topk: int, *args: Any, **kwargs: Any) -> int:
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
        """Returns the most bytes of received rows and results in a step without do_expand."""
        return int(group.size()) * num_max_tokens_per_rank * hidden * (3 if use_fp8_dispatch else 4)
