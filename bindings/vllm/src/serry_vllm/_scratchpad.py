"""The experts' results in float32, which vLLM's CPU kernel leaves in its scratch memory and offers through no call."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
from pathlib import Path

import torch

#: The versions whose scratch memory has the layout below. No other version's is read.
KNOWN_VERSIONS = ("0.32.",)

_GETTER = "_ZN9cpu_utils17ScratchPadManager22get_scratchpad_managerEv"


class _Manager(ctypes.Structure):
    _fields_ = [("size", ctypes.c_size_t), ("data", ctypes.c_void_p)]


class _Memory(ctypes.Array[ctypes.c_char]):
    """Memory of any length. ctypes would make a class for each length."""

    _type_, _length_ = ctypes.c_char, 1 << 46


@functools.cache
def _manager() -> _Manager | None:
    import vllm

    if vllm.__version__.startswith(KNOWN_VERSIONS):
        for path in Path(vllm.__file__).parent.glob("_C*.so"):  # one for each instruction set, of which one is loaded
            with contextlib.suppress(OSError, AttributeError):
                getter = ctypes.CDLL(str(path), os.RTLD_NOLOAD)[_GETTER]
                getter.restype = ctypes.c_void_p
                return _Manager.from_address(getter())
    return None


def last_results(rows: int, w2: torch.Tensor) -> torch.Tensor | None:
    """Returns float32 [rows, hidden], grouped by slot, of the kernel's last call with w2, or None if they cannot be read.

    The tensor is valid until the next call of any of vLLM's kernels.
    """
    experts, hidden, inner = w2.shape
    # Before the results lie two tables of experts, two of rows, and the activations, each aligned to 64 bytes.
    offset = sum(-(-size // 64) * 64 for size in (4 * experts, 4 * (experts + 1), 4 * rows, 4 * rows, rows * inner * w2.element_size()))
    manager = _manager()
    if manager is None or offset + 4 * rows * hidden > manager.size:
        return None
    return torch.frombuffer(_Memory.from_address(manager.data + offset), dtype=torch.float32, count=rows * hidden).view(rows, hidden)
