"""Host memory by address: Python buffers, the values of get_buffer, allocators and NUMA binding."""

from __future__ import annotations

import ctypes
import mmap
import os
import platform
from ctypes import c_int, c_ssize_t, c_void_p, py_object
from pathlib import Path
from typing import Any

from . import codes
from .client import address_of_bytes, word


def _python(name: str, result: Any, *arguments: Any) -> Any:
    return ctypes.PYFUNCTYPE(result, *arguments)((name, ctypes.pythonapi))


# new_bytes(None, n) is a bytes object that has not been filled yet, so that a get writes its value only once.
new_bytes = _python("PyBytes_FromStringAndSize", py_object, c_void_p, c_ssize_t)
_resize = _python("PyByteArray_Resize", c_int, py_object, c_ssize_t)
_bytearray_address = _python("PyByteArray_AsString", c_void_p, py_object)
_get_buffer = _python("PyObject_GetBuffer", c_int, py_object, c_void_p, c_int)
_release_buffer = _python("PyBuffer_Release", None, c_void_p)
_PyBuffer = c_void_p * 16  # larger than Py_buffer, whose first field is the address


def locate(value: Any) -> tuple[int, int, object]:
    """Returns the address and size of a bytes-like value, and an object that keeps them valid."""
    if type(value) is not bytes:
        view = memoryview(value)
        if view.c_contiguous:
            exported = _PyBuffer()
            _get_buffer(view, exported, 0)
            address = exported[0] or 0
            _release_buffer(exported)
            return address, view.nbytes, view
        value = view.tobytes()
    return address_of_bytes(value), len(value), value


class BufferHandle(bytearray):
    """A value that was read from the store. Its memory is freed with the last reference."""

    __slots__ = ()

    def ptr(self) -> int:
        return int(_bytearray_address(self))

    def size(self) -> int:
        return len(self)

    def __repr__(self) -> str:
        return f"<BufferHandle size={len(self)}>"


def new_handle(size: int) -> BufferHandle:
    """Returns a handle whose memory has not been filled yet."""
    handle = BufferHandle()
    _resize(handle, size)
    return handle


def address_of_map(memory: mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


class MooncakeHostMemAllocator:
    """Page-aligned host memory that stays allocated until free, also if the allocator is gone."""

    _allocated: dict[int, mmap.mmap] = {}

    def alloc(self, size: int, /) -> int:
        """Returns the address of size bytes, or raises RuntimeError."""
        try:
            memory = mmap.mmap(-1, word(size), flags=mmap.MAP_PRIVATE)
        except (OSError, OverflowError) as err:
            raise RuntimeError(f"cannot allocate {size} bytes: {err}") from None
        self._allocated[address := address_of_map(memory)] = memory
        return address

    def free(self, ptr: int, /) -> int:
        """Returns 0, or -1 if alloc has not returned this address. Unregister the memory first."""
        if (memory := self._allocated.pop(ptr, None)) is None:
            return codes.failed(f"{ptr:#x} is not the address of an allocation", codes.INTERNAL_ERROR)
        memory.close()
        return 0


def get_alloc_func_addr() -> int:
    """Returns the address of a C function ``void *(size_t)`` that allocates page-aligned memory."""
    return ctypes.cast(ctypes.CDLL(None).valloc, c_void_p).value or 0


def get_free_func_addr() -> int:
    """Returns the address of the C function ``void (void *)`` that frees such memory."""
    return ctypes.cast(ctypes.CDLL(None).free, c_void_p).value or 0


_SET_MEMPOLICY = {"x86_64": 238, "aarch64": 237}
_MPOL_PREFERRED = 1


def bind_to_numa_node(node: int) -> None:
    """Runs the calling thread on the cores of a NUMA node, and makes it prefer that node's memory. A failure is only logged."""
    try:
        spans = Path(f"/sys/devices/system/node/node{node:d}/cpulist").read_text().strip().split(",")
        if cores := [c for s in spans if s for c in range(int(s.partition("-")[0]), int(s.rpartition("-")[2]) + 1)]:
            os.sched_setaffinity(0, cores)
        mask = (ctypes.c_ulong * (node // 64 + 2))()
        mask[node // 64] = 1 << node % 64
        number = ctypes.c_long(_SET_MEMPOLICY[platform.machine()])
        if ctypes.CDLL(None, use_errno=True).syscall(number, ctypes.c_long(_MPOL_PREFERRED), mask, ctypes.c_ulong(64 * len(mask))):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    except (OSError, KeyError) as err:
        codes.log.warning("mooncake.store: cannot bind to NUMA node %d: %s", node, err)
