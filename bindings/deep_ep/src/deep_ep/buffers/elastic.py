"""DeepEP's second interface, which has one dispatch and one combine. As in DeepEP it has no mask: a loss raises serry.RankLost."""

from __future__ import annotations

from typing import Any

import serry.ep
import torch
from serry import _graphs
from serry._tracing import public
from serry.ep import _abi, _checks, _kernels, _tables, _worst_case
from serry.ep._elastic import Elastic
from serry.ep._elastic import EPHandle as EPHandle
from serry.ep._kernels import EventHandle, EventOverlap


def get_physical_domain_size(group: Any) -> tuple[int, int]:
    """Returns (1, ranks): an exchange has one level, whatever the hosts."""
    return 1, int(group.size())


def get_logical_domain_size(group: Any, allow_hybrid_mode: bool = True) -> tuple[int, int]:
    """Returns (1, ranks), likewise."""
    return get_physical_domain_size(group)


@public("deep_ep.ElasticBuffer")
class ElasticBuffer(Elastic):
    """Dispatch and combine with one row for each token and rank, or for each token and expert.

    num_bytes, if it is given, reserves GPU memory. The other arguments that size memory, tune kernels or choose streams have no effect.
    The order of the rows is always deterministic.
    """

    def __init__(
        self,
        group: Any,
        num_bytes: int | None = None,
        num_cpu_bytes: int = 0,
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
    ) -> None:
        self._buffer = serry.ep.Buffer(group, num_bytes or 0, explicitly_destroy=explicitly_destroy)
        self._buffer.set_timeout(num_gpu_timeout_secs if num_gpu_timeout_secs > 0 else None)
        super().__init__(group, self._buffer.rank, self._buffer.group_size, num_bytes, num_max_tokens_per_rank, hidden, use_fp8_dispatch)
        self.num_allocated_qps = num_allocated_qps
        self.deterministic, self.explicitly_destroy = deterministic, explicitly_destroy
        self.allow_hybrid_mode, self.allow_multiple_reduction = allow_hybrid_mode, allow_multiple_reduction
        self.prefer_overlap_with_compute = prefer_overlap_with_compute
        self.num_rdma_ranks, self.num_nvlink_ranks = 1, self.num_ranks

    def destroy(self) -> None:
        """Returns the memory."""
        self._buffer.destroy()

    def barrier(self, use_comm_stream: bool = True, with_cpu_sync: bool = False, sequential: bool = True) -> None:
        """Waits for all active ranks."""
        self._buffer._barrier()

    def dispatch(
        self,
        x: Any,
        topk_idx: torch.Tensor | None = None,
        topk_weights: torch.Tensor | None = None,
        cumulative_local_expert_recv_stats: torch.Tensor | None = None,
        num_experts: int | None = None,
        num_max_tokens_per_rank: int | None = None,
        expert_alignment: int | None = None,
        num_sms: int = 0,
        num_qps: int = 0,
        previous_event: EventHandle | None = None,
        previous_event_before_epilogue: EventHandle | None = None,
        async_with_compute_stream: bool = False,
        allocate_on_comm_stream: bool = False,
        handle: EPHandle | None = None,
        do_handle_copy: bool = True,
        do_cpu_sync: bool | None = None,
        do_expand: bool = False,
        do_zero_padding: bool = False,
        use_tma_aligned_col_major_sf: bool = False,
    ) -> tuple[Any, torch.Tensor | None, torch.Tensor | None, EPHandle, EventOverlap]:
        """Returns (recv_x, recv_topk_idx, recv_topk_weights, handle, event).

        These have exactly the rows that have arrived, and padding is zero, whatever do_zero_padding says. They have room for the
        worst case in a CUDA graph, and with do_cpu_sync=False if SERRY_EP_FIXED_SHAPES is on.
        """
        buffer, stats = self._buffer, cumulative_local_expert_recv_stats
        _kernels.wait_for(previous_event)
        _kernels.wait_for(previous_event_before_epilogue)
        limit, expand = num_max_tokens_per_rank or self.num_max_tokens_per_rank, bool(do_expand)
        if _graphs.capturing(x):
            if handle is not None or do_cpu_sync or stats is not None:
                raise RuntimeError(_graphs.NOT_A_BREAK)
            experts = buffer._experts(num_experts)
            local = len(buffer.local_experts(experts))
            received, *rest = self._capture(x, topk_idx, topk_weights, experts, local, limit, expert_alignment or 1, expand)
            return _laid_out(received, use_tma_aligned_col_major_sf), *rest
        try:
            if handle is None:
                ids, experts = _checks.topk_idx(topk_idx, "tokens"), buffer._experts(num_experts)
                limit = _checks.token_limit(limit, len(ids), self.num_ranks)
                align = 1 if expert_alignment is None else expert_alignment
                fixed = self._fixed_rows(buffer, ids, experts, limit, align, expand, do_cpu_sync)
            else:
                _check_reuse(handle, do_expand, num_experts, expert_alignment, num_max_tokens_per_rank)
                ids, experts = handle.topk_idx, handle.num_experts
            if stats is not None:
                _checks.target("cumulative_local_expert_recv_stats", stats, _checks.IDS, len(buffer.local_experts(experts)), on=ids.device)
        except ValueError as error:
            buffer._refuse(error)
        if handle is None:
            routing = experts, limit, align, expand, do_handle_copy, fixed
            received, weights, handle = self._dispatch(buffer, x, topk_idx, topk_weights, *routing)
        else:
            received, _, weights, *_ = buffer.dispatch(x, handle.native, topk_idx=topk_idx, topk_weights=topk_weights)
        if stats is not None:
            stats.add_(handle.num_unaligned_recv_tokens_per_expert)
        local_ids = None if handle.recv_topk_idx is None else handle.recv_topk_idx.clone()
        return _laid_out(received, use_tma_aligned_col_major_sf), local_ids, weights, handle, _kernels.event_after(ids)

    def combine(
        self,
        x: torch.Tensor,
        handle: EPHandle,
        topk_weights: torch.Tensor | None = None,
        bias: torch.Tensor | tuple[torch.Tensor, torch.Tensor] | None = None,
        num_sms: int = 0,
        num_qps: int = 0,
        previous_event: EventHandle | None = None,
        previous_event_before_epilogue: EventHandle | None = None,
        async_with_compute_stream: bool = False,
        allocate_on_comm_stream: bool = False,
    ) -> tuple[torch.Tensor, torch.Tensor | None, EventOverlap]:
        """Adds the rows of each token at its source, and returns (combined_x, combined_topk_weights, event)."""
        _kernels.wait_for(previous_event)
        _kernels.wait_for(previous_event_before_epilogue)
        if _graphs.capturing(x):
            return *_worst_case.combine(self.combine, x, handle, topk_weights, bias), EventOverlap()
        if not isinstance(handle, EPHandle):
            return self._buffer.combine(x, handle)  # which refuses it on all ranks
        if handle.do_expand and self.allow_multiple_reduction:
            x = _reduced_on_this_rank(x, handle)
        return self._buffer.combine(x, handle.native, topk_weights, bias)

    @staticmethod
    def capture() -> EventHandle:
        """Returns an event for the work on the current stream."""
        return EventHandle()

    def get_comm_stream(self) -> Any:
        """Returns the current stream, which the steps follow."""
        return self._buffer.get_comm_stream()

    def get_theoretical_num_qps(self, num_sms: int) -> int:
        """Returns 0: the caller does not choose the number of queue pairs."""
        return 0


def _check_reuse(handle: Any, do_expand: bool, num_experts: Any, expert_alignment: Any, limit: Any) -> None:
    """Checks that the arguments of a dispatch with a handle do not contradict it."""
    if not isinstance(handle, EPHandle):
        raise ValueError(f"handle must come from a dispatch, but is a {type(handle).__name__}")
    given = {"do_expand": do_expand, "num_experts": num_experts, "expert_alignment": expert_alignment, "num_max_tokens_per_rank": limit}
    for name, value in given.items():
        if value is not None and value != getattr(handle, name):
            raise ValueError(f"{name} is {value}, but handle was made with {getattr(handle, name)}")


def _laid_out(received: Any, column_major: bool) -> Any:
    """With column_major, it copies the scales so that their columns are contiguous, and start at multiples of 16 bytes."""
    if not (column_major and isinstance(received, tuple) and received[1].dim() == 2):
        return received
    rows, scales = received
    step = max(1, 16 // scales.dtype.itemsize)
    return rows, scales.new_empty((scales.shape[1], -(-len(scales) // step) * step)).t()[: len(scales)].copy_(scales)


def _reduced_on_this_rank(x: Any, handle: EPHandle) -> Any:
    """Rounds as DeepEP does with allow_multiple_reduction: a token's last row gets the sum of its rows here, and the others zero."""
    try:
        rows = _checks.results(
            "x", x, (worst,) if (worst := handle.native._worst_rows) else handle.native._step.row_shape, handle.topk_idx.device
        )
    except ValueError:
        return x  # to be refused on all ranks
    # The indexes are made on the host, because each search on a GPU would wait for its stream.
    origins, top_k = handle.native._step.origins(False), handle.topk_idx.shape[1]
    slots = _tables.source_metadata(origins, handle.num_max_tokens_per_rank, top_k, expanded=True)[1][:, 2:].long()
    last = slots[:, 0]
    indexes: list[torch.Tensor] = []
    for column in slots.unbind(1):
        tokens = (column >= 0).nonzero()[:, 0]
        indexes += tokens, column[tokens]
        last = column.where(column >= 0, last)
    last, *indexes = _abi.upload(rows.device, last, *indexes)
    sums = rows.new_zeros((len(slots), rows.shape[1]), dtype=torch.float32)
    for tokens, chosen in zip(indexes[::2], indexes[1::2], strict=True):
        sums.index_add_(0, tokens, rows[chosen].float())
    return torch.zeros_like(rows).index_copy_(0, last, sums.to(rows.dtype))
