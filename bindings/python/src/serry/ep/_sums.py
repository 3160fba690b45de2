"""Memory for the sums that a combine returns."""

from __future__ import annotations

import collections

import torch

from . import _abi

#: Below this size malloc reuses memory well. Above the other, memory that is kept would matter more than its page faults.
_LEAST_BYTES, _MOST_BYTES = 128 << 10, 64 << 20


class SumMemory:
    """Reuses the memory of sums that the caller has dropped.

    With torch.empty, large sums wander through the heap, so that a step writes to memory that is not cached or not even mapped.
    """

    def __init__(self) -> None:
        self._spare: collections.deque[tuple[int, int, torch.Tensor]] = collections.deque(maxlen=2)  # size, address, owner

    def empty(self, tokens: int, hidden: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Returns [tokens, hidden], not initialised."""
        need = tokens * hidden * dtype.itemsize
        if not _LEAST_BYTES <= need <= _MOST_BYTES or device != _abi.CPU:
            return torch.empty((tokens, hidden), dtype=dtype, device=device)
        block = self._spare.pop() if self._spare else None
        if block is None or not need <= block[0] <= 2 * need:
            memory = torch.empty(need, dtype=torch.uint8, device="cpu")
            block = need, memory.data_ptr(), memory
        return _abi.view(block[1], dtype, (tokens, hidden), _abi.Owned(block, self._spare.append))

    def clear(self) -> None:
        """Frees the spare memory."""
        self._spare.clear()
        self._spare = collections.deque(maxlen=0)  # sums that are still in use return to the old one, and are freed with it
