"""The requests of a prefiller or a decoder that a pause cannot retract, because they take part in a KV transfer."""

from __future__ import annotations

from typing import Any

from sglang.srt.managers.io_struct import AbortReq

# Kinds of SGLang's lists of requests.
_RETRACTABLE = ("WAITING", "DECODING", "PREFILL_LAUNCHED", "PD_HELD")  # on a decoder
_BLOCKED = ("PD_BOOTSTRAP", "PD_ROOM_WAITERS", "PD_PREALLOC", "PD_RECEIVING", "PD_RETRACTED")


def unfinished(scheduler: Any, evict: bool) -> int:
    """Returns their number. With evict, it aborts those that wait for the other side or for memory."""
    lists = {kind.name: list(requests) for kind, requests in scheduler.request_lists().items()}
    for kind in _BLOCKED if evict else ():
        for req in lists.get(kind, ()):
            scheduler.abort_request(AbortReq(rid=req.rid, abort_message="The weights are being updated."))
    ignored = _RETRACTABLE if scheduler.disaggregation_mode.value == "decode" else ()
    return sum(len(requests) for kind, requests in lists.items() if kind not in ignored)
