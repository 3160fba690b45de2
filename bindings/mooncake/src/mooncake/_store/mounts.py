"""What a client contributes besides ordinary memory: huge pages, mapped files and more memory."""

from __future__ import annotations

import mmap
import os
from collections.abc import Sequence
from typing import Any

from _serry_plugin import variables

from ..mooncake_config import parse_size
from . import codes
from .client import Client, word
from .codes import INTERNAL_ERROR
from .memory import address_of_map

SLAB = 16 << 20  # Mooncake rounds an allocated segment up to this
MAX_GRACE = 2**31 - 1
_MAP_HUGETLB, _MAP_HUGE_SHIFT = 0x40000, 26


def reserved_huge_pages(size: int) -> mmap.mmap | None:
    """Returns at least size bytes of the host's reserved huge pages, if MC_STORE_USE_HUGEPAGE asks for them and there are enough."""
    try:
        if not size or not variables.switch("MC_STORE_USE_HUGEPAGE"):
            return None
        page = parse_size(variables.text("MC_STORE_HUGEPAGE_SIZE") or "2MB")
        if page.bit_count() != 1:
            raise ValueError("MC_STORE_HUGEPAGE_SIZE is not a size of huge pages, such as 2MB or 1GB")
        memory = mmap.mmap(-1, size + -size % page, flags=mmap.MAP_PRIVATE | _MAP_HUGETLB | page.bit_length() - 1 << _MAP_HUGE_SHIFT)
    except (OSError, ValueError, OverflowError) as err:
        codes.log.warning("mooncake.store: ignoring MC_STORE_USE_HUGEPAGE for a segment of %d bytes: %s; see vm.nr_hugepages", size, err)
        return None
    for advice in mmap.MADV_DONTFORK, mmap.MADV_DONTDUMP:
        memory.madvise(advice)
    return memory


class Mounts:
    """Like Mooncake's, these calls return -1 for every failure."""

    def __init__(self, client: Client, mapped: dict[str, mmap.mmap | None]) -> None:
        """The client keeps mapped alive until it is closed."""
        self._client, self._mapped = client, mapped
        self._allocated: set[str] = set()

    def mount(self, path: str | os.PathLike[str] | int, size: int, offset: int, location: str) -> dict[str, Any]:
        memory = None
        try:
            if location.startswith(("cuda", "hip", "musa", "npu")) or word(size) == 0:
                raise ValueError("a segment must be host memory of at least one byte")
            if isinstance(path, int):
                address = word(path + offset)
            else:
                with open(path, "r+b", buffering=0) as file:
                    memory = mmap.mmap(file.fileno(), size, offset=word(offset))
                address = address_of_map(memory)
        except (OSError, ValueError, OverflowError) as err:
            return {"ret": codes.failed(f"cannot mount {size} bytes of {path!r} at {offset}: {err}", INTERNAL_ERROR), "segment_ids": []}
        code, segment = self._client.control("mount", address=address, size=word(size))
        if code:
            return {"ret": INTERNAL_ERROR, "segment_ids": []}
        self._mapped[segment] = memory
        return {"ret": 0, "segment_ids": [segment]}

    def mount_first(self, memory: mmap.mmap, size: int) -> int:
        """Contributes the memory of setup, and returns the library's code."""
        code, segment = self._client.control("mount", address=address_of_map(memory), size=size)
        self._mapped[segment] = memory
        return code

    def allocate(self, size: int) -> dict[str, Any]:
        size = -(-word(size) // SLAB) * SLAB
        code, segment = self._client.control("allocate", size=size)
        if code:
            return {"ret": INTERNAL_ERROR, "segment_ids": [], "allocated_size": 0}
        self._allocated.add(segment)
        return {"ret": 0, "segment_ids": [segment], "allocated_size": size}

    def _withdraw(self, segment: str, grace: int) -> int:
        return INTERNAL_ERROR if self._client.control("unmount", segment=segment, seconds=min(word(grace), MAX_GRACE))[0] else 0

    def unmount(self, segments: Sequence[str], grace: int, allocated: bool) -> int:
        result = 0
        for segment in segments:
            if segment not in (self._allocated if allocated else self._mapped):
                maker = "allocate_and_mount_segment" if allocated else "mount_segment"
                result = codes.failed(f"{segment!r} is not a segment of this store's {maker}", INTERNAL_ERROR)
            elif self._withdraw(segment, grace):
                result = INTERNAL_ERROR
            else:
                self._allocated.discard(segment)
                self._mapped.pop(segment, None)
        return result

    def unmount_disk(self, grace: int) -> int:
        code, state = self._client.control("describe")
        if code:
            return INTERNAL_ERROR
        return min((self._withdraw(s["id"], grace) for s in state["segments"] or () if s["disk"]), default=0)
