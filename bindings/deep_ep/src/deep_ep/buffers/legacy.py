"""DeepEP's first interface. serry.ep.Buffer has its steps; this adds handles that are tuples, and the masks."""

from __future__ import annotations

import inspect
import math
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import serry.ep
import torch
from serry import _graphs
from serry._native import load
from serry._tracing import public
from serry.ep import _abi, _checks, _kernels
from serry.ep._lane_steps import LaneHandle
from serry.ep._padded import Combined, Dispatched, PaddedHandle
from serry.ep._readmission import Readmission

#: The seconds after which DeepEP gives a rank up.
_TIMEOUT = 100.0

#: DeepEP takes so many consecutive ranks for a node, and uses its internode interface for a larger group.
_NODE_RANKS = 8


class Handle(tuple[Any, ...]):
    """DeepEP's handle of a dispatch, with what serry.ep needs for the combine."""

    native: serry.ep.Handle

    @classmethod
    def of(cls, native: serry.ep.Handle, is_token_in_rank: torch.Tensor | None, internode: bool) -> Handle:
        """The elements that describe the channels and queues of DeepEP's kernels are None."""
        matrix, _, _, source_token, _, _ = native[:]
        if internode:
            rank, source = native._step.channel.backend.rank(), native.source_rank
            meta = torch.stack([source // _NODE_RANKS, torch.full_like(source, 1 << rank % _NODE_RANKS)], 1).view(torch.uint8)
            handle = cls((is_token_in_rank, None, None, None, None, None, matrix[:, rank].contiguous(), meta, None, None))
        else:
            handle = cls((matrix, None, None, source_token, is_token_in_rank, None))
        handle.native = native
        return handle


class LowLatencyHandle(PaddedHandle):
    """That of a low-latency dispatch."""

    masked: torch.Tensor | None = None
    """bool [experts]: those that a mask kept out of it."""


def _native(handle: Any) -> Any:
    """Returns the handle of serry.ep. Anything else goes on as it is, to be refused on all ranks."""
    return handle.native if isinstance(handle, (Handle, LowLatencyHandle)) else handle


@public("deep_ep.Buffer")
class Buffer(serry.ep.Buffer):
    """Dispatch and combine over a process group. With enable_shrink, a lost rank is masked, and raises nothing."""

    _column_major_scales = True
    num_sms = 20

    def __init__(self, group: Any, *args: Any, use_fabric: bool | None = None, comm: Any = None, **kwargs: Any) -> None:
        if group is None and comm is not None:
            raise ValueError("deep_ep: comm, an MPI communicator, is not supported: pass a torch process group")
        super().__init__(group, *args, **kwargs)
        self._masked: set[int] = set()
        self._scratch: dict[bool, torch.Tensor] = {}
        self._readmission = Readmission()
        self.set_timeout(min(_TIMEOUT, self._channel.backend.info()["timeout"] / 1e9))

    @staticmethod
    def set_num_sms(new_num_sms: int) -> None:
        """Has no effect, except on num_sms."""
        Buffer.num_sms = new_num_sms

    @staticmethod
    def is_sm90_compiled() -> bool:
        """Returns True. Programs ask this to learn whether FP8 and the low-latency calls exist."""
        return True

    def get_local_buffer_tensor(
        self, dtype: torch.dtype, size: Sequence[int] | None = None, offset: int = 0, use_rdma_buffer: bool = False
    ) -> torch.Tensor:
        """Returns host memory of num_nvl_bytes or num_rdma_bytes, from an offset in elements. Steps do not use it."""
        if use_rdma_buffer not in self._scratch:
            nbytes = self.num_rdma_bytes if use_rdma_buffer else self.num_nvl_bytes
            self._scratch[use_rdma_buffer] = torch.empty(nbytes, dtype=torch.uint8, device="cpu")
        memory = self._scratch[use_rdma_buffer]
        elements = memory[: len(memory) // dtype.itemsize * dtype.itemsize].view(dtype)
        count = 0 if size is None else math.prod(size)
        if not 0 <= offset <= len(elements) - count:
            raise ValueError(f"deep_ep: the buffer has {len(elements)} elements of {dtype}, which is too few for {count} from {offset} on")
        return elements[offset:] if size is None else elements[offset : offset + count].view(size)

    def get_dispatch_layout(self, *args: Any, **kwargs: Any) -> Any:
        """Is serry.ep.Buffer.get_dispatch_layout, with num_tokens_per_rdma_rank if the group has several of DeepEP's nodes."""
        per_rank, _, per_expert, in_rank, event = super().get_dispatch_layout(*args, **kwargs)
        if self.group_size <= _NODE_RANKS:
            return per_rank, None, per_expert, in_rank, event
        per_node = torch.stack([node.any(1).sum() for node in in_rank.split(_NODE_RANKS, 1)]).int()
        return per_rank, per_node, per_expert, in_rank, _kernels.event_after(per_node)

    def dispatch(self, *args: Any, **kwargs: Any) -> Any:
        """Is serry.ep.Buffer.dispatch."""
        return self._dispatch(self.group_size > _NODE_RANKS, *args, **kwargs)

    def internode_dispatch(self, *args: Any, **kwargs: Any) -> Any:
        """Is dispatch, with the internode handle for a group of any size."""
        return self._dispatch(True, *args, **kwargs)

    def _dispatch(
        self,
        internode: bool,
        x: Any,
        handle: Any = None,
        num_tokens_per_rank: Any = None,
        num_tokens_per_rdma_rank: Any = None,
        is_token_in_rank: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        layout = num_tokens_per_rank, num_tokens_per_rdma_rank, is_token_in_rank
        if _graphs.capturing(x):
            return super().dispatch(x, handle, *layout, *args, **kwargs)
        self._readmit()
        *results, native, event = super().dispatch(x, _native(handle), *layout, *args, **kwargs)
        if handle is not None:
            return *results, handle, event
        handle = Handle.of(native, is_token_in_rank, internode)
        return *results, handle, _kernels.event_after(native[0])  # the handle's tensors are written after the rows

    def combine(self, x: Any, handle: Any, *args: Any, **kwargs: Any) -> Any:
        """Is serry.ep.Buffer.combine."""
        return super().combine(x, _native(handle), *args, **kwargs)

    internode_combine = combine

    # These two take their masks from the methods that follow. An override would pass all arguments through a second wrapper.
    low_latency_dispatch = inspect.unwrap(serry.ep.Buffer.low_latency_dispatch)
    low_latency_combine = inspect.unwrap(serry.ep.Buffer.low_latency_combine)

    def _is_plain(self) -> bool:
        return not (self._masked or self._readmission.due) and super()._is_plain()

    def _dispatch_blocks(
        self, x: Any, topk_idx: Any, limit: Any, num_experts: Any, options: tuple[Any, ...], return_recv_hook: bool, async_finish: bool
    ) -> Dispatched:
        """Leaves out the experts of masked ranks."""
        masked = None
        if (self._masked or self._readmission.due) and not load().capturing(x):
            self._readmit()
            masked = self._masked_experts(num_experts)
            topk_idx = _without(topk_idx, masked)
        received, counts, handle, event, hook = super()._dispatch_blocks(
            x, topk_idx, limit, num_experts, options, return_recv_hook, async_finish
        )
        if type(handle) is serry.ep.Handle:
            native, handle = handle, LowLatencyHandle(handle._step.fields(0, 0))
            handle.native = native
        if masked is not None:
            handle.masked = masked
        return received, counts, handle, event, hook

    def _renumbering(self, experts: int) -> bytes:
        masked = self._masked_experts(experts)
        return b"" if masked is None else _abi.renumbering([-1 if out else i for i, out in enumerate(masked.tolist())])

    def get_next_low_latency_combine_buffer(self, handle: Any) -> torch.Tensor:
        """Is serry.ep.Buffer.get_next_low_latency_combine_buffer."""
        return super().get_next_low_latency_combine_buffer(_native(handle))

    def _combine_blocks(self, arguments: tuple[Any, ...], async_finish: bool) -> Combined:
        """Leaves out the experts of ranks that are masked now, or were in the dispatch."""
        x, topk_idx, topk_weights, handle = arguments[:4]
        if type(handle) is not LaneHandle:
            if isinstance(handle, LowLatencyHandle) and (self._masked or handle.masked is not None):
                topk_idx = _without(_without(topk_idx, handle.masked), self._masked_experts(handle[4]))
            arguments = x, topk_idx, topk_weights, _native(handle), *arguments[4:]
        elif handle.masked is not None:  # the kernels apply the present mask
            arguments = x, _without(topk_idx, handle.masked), *arguments[2:]
        return super()._combine_blocks(arguments, async_finish)

    def clean_low_latency_buffer(self, num_max_dispatch_tokens_per_rank: int, hidden: int, num_experts: int) -> None:
        """Waits for all active ranks, as in DeepEP, where this call also detects a loss. Nothing needs cleaning."""
        self._readmit()
        self._barrier()

    def low_latency_update_mask_buffer(self, rank_to_mask: int, mask: bool = False) -> None:
        """Stops or resumes this rank's use of a rank's experts. A rank that masks itself sends no tokens. A lost rank stays masked."""
        rank = _checks.number("deep_ep: rank_to_mask", rank_to_mask, 0, self.group_size - 1)
        if self._lanes is not None:
            self._lanes.drain()
        self._masked = self._masked | {rank} if mask else self._masked - {rank}
        self._mask_lanes()

    def _mask_lanes(self) -> None:
        if self._lanes is not None:
            self._lanes.skip(255 if self.rank in self._masked else sum(1 << rank for rank in self._masked) & 255)
            self._publish_mask()

    def low_latency_clean_mask_buffer(self) -> None:
        """Unmasks all ranks that have not died. One that was evicted for being late returns in the next dispatch.

        That needs a process group of another backend than serry, from which the rank would be evicted too.
        With steps in kernels it returns in this call, because a replay runs no Python.
        """
        if self._lanes is not None:
            self._lanes.reset()
        self._masked = set()
        if self._channel.own_world and self._channel.derive is None:
            self._readmission.request(self._channel.backend, self._agreed_ranks)
        if self._lanes is not None:
            self._readmit()
        self._mask_lanes()

    def _readmit(self) -> None:
        """Brings back the late ranks that low_latency_clean_mask_buffer has unmasked."""
        if self._readmission.due:
            self._admit(self._readmission)

    def _admit(self, readmission: Readmission) -> None:
        timeout = timedelta(seconds=self._channel.timeout / 1e9 or _TIMEOUT)
        if readmission.evicted:
            self._reopen(lambda world: readmission.rejoin(world, timeout))
        self._channel.steps.drain()
        readmission.admit(self._channel.backend, set(range(self.group_size)) - self._masked, timeout)

    def low_latency_query_mask_buffer(self, mask_status: torch.Tensor) -> None:
        """Writes 1 into int32 [ranks] for each rank that is masked, or was missing from the newest dispatch, combine or join."""
        if not self._query_lanes(_checks.target("mask_status", mask_status, _checks.IDS, self.group_size)):
            masked = self._masked_ranks()
            mask = torch.tensor([masked >> rank & 1 for rank in range(self.group_size)], dtype=torch.int32, device="cpu")
            mask_status.copy_(mask, non_blocking=True)

    def _masked_ranks(self) -> int:
        """Returns the mask as far as the host knows it, as bits."""
        _, present = self._agreed_ranks()
        returning = range(self.group_size) if self._readmission.evicted else self._readmission.late
        masked = [rank in self._masked or not (present >> rank & 1 or rank in returning) for rank in range(self.group_size)]
        return sum(out << rank for rank, out in enumerate(masked))

    def _masked_experts(self, num_experts: Any) -> torch.Tensor | None:
        """Returns bool [experts], true for those that this rank would send to a masked one. None: no mask, or a bad num_experts."""
        if not self._masked:
            return None
        try:
            experts = self._experts(num_experts)
        except ValueError:
            return None
        in_rank = super().get_dispatch_layout(torch.arange(experts, device=self.device)[:, None], experts)[3]
        return in_rank[:, sorted(self._masked)].any(1) | (self.rank in self._masked)


def _without(topk_idx: Any, masked: torch.Tensor | None) -> Any:
    """Returns the ids with -1 for the masked experts. Bad input goes on as it is, to be refused on all ranks."""
    if masked is None or not isinstance(topk_idx, torch.Tensor) or topk_idx.dtype not in _checks.IDS:
        return topk_idx
    return topk_idx.masked_fill(torch.isin(topk_idx, masked.nonzero()[:, 0].to(topk_idx)), -1)
