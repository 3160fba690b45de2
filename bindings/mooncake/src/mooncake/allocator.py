"""The allocators that vLLM and SGLang pass to torch.cuda.MemPool for a KV cache. This module has not run on a GPU.

Mooncake's allocate memory for multi-node NVLink or for Barex. serry has neither transport and moves ordinary CUDA memory, so these
select torch's own allocator.
"""

from __future__ import annotations

import enum
import logging
from typing import Self

__all__ = ["BarexAllocator", "MemoryBackend", "NVLinkAllocator"]


class MemoryBackend(enum.IntEnum):
    """How an allocator gets its memory."""

    USE_CUDAMALLOC = 0
    USE_CUMEMCREATE = 1
    UNKNOWN = -1
    UNSUPPORTED = -2


class _TorchAllocator:
    @classmethod
    def get_allocator(cls, device: object) -> Self:
        logging.getLogger(__name__).warning(
            "mooncake.allocator: serry's %s gives ordinary CUDA memory on %s; between hosts it travels by RDMA or TCP", cls.__name__, device
        )
        return cls()

    def allocator(self) -> None:
        """Returns the argument with which torch.cuda.MemPool uses its default allocator."""


class NVLinkAllocator(_TorchAllocator):
    """Stands in for the allocator of multi-node NVLink."""

    @classmethod
    def detect_mem_backend(cls) -> MemoryBackend:
        """Returns the answer for a host without fabric memory."""
        return MemoryBackend.USE_CUDAMALLOC


class BarexAllocator(_TorchAllocator):
    """Stands in for the allocator of Barex."""
