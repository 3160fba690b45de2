"""The return codes of Mooncake's store that the Python side produces or tests. The library has the others."""

from __future__ import annotations

import logging

INTERNAL_ERROR = -1
SEGMENT_NOT_FOUND = -101
INVALID_PARAMS = -600
OBJECT_NOT_FOUND = -704
LEASE_EXPIRED = -707
RPC_FAIL = -900
FILE_NOT_FOUND = -1100
TASK_NOT_FOUND = -1400
TASK_PENDING_LIMIT_EXCEEDED = -1401
DFS_UNAVAILABLE = -1601

log = logging.getLogger("mooncake.store")


def failed(reason: object, code: int = INVALID_PARAMS) -> int:
    """Logs why a call fails, and returns its code."""
    log.error("mooncake.store: %s", reason)
    return code


def same_lengths(**lists: object) -> bool:
    """Reports whether the named lists are equally long, and logs it if they are not."""
    lengths = {name: len(value) for name, value in lists.items()}  # type: ignore[arg-type]
    if len(set(lengths.values())) > 1:
        failed("the lists of a batch must have one length, and it has " + ", ".join(f"{n} {name}" for name, n in lengths.items()))
        return False
    return True
