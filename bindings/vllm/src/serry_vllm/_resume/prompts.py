"""Names the parent of the blocks that vLLM saves, so that the store places them with it.

vLLM saves each generated block by itself. Its lookup of a new request already names the whole prompt.
"""

from __future__ import annotations

import functools
import logging
from typing import Any

from _serry_plugin import prompts

logger = logging.getLogger("vllm.serry")


def _keys(sender: Any, order: Any) -> list[str]:
    """Returns the keys of the last block that a request has saved, and then of those that it saves now."""
    unit = sender.coord.lcm_block_size
    start, end = sender._saved_offset.get(order.req_id, 0), order.token_len_chunk // unit * unit
    if end <= start:
        return []
    parents: list[str] = []
    new: list[str] = []
    for group, participates in zip(sender.token_databases, sender.group_participates, strict=True):
        if participates:
            layout = group.store_layout
            for _, stop, block in group.process_tokens(end, order.block_hashes, max(start - unit, 0)):
                keys = parents if stop <= start else new
                keys += [layout.key_for(shard, block) for shard in layout.local_shard_ids]
    return parents + new


def patch_sender(module: Any) -> None:
    original, advice = module.KVCacheStoreSendingThread._handle_request, prompts.Advice(logger)

    @functools.wraps(original)
    def handle_request(self: Any, req_meta: Any) -> Any:
        with advice:
            name = prompts.naming_call(self.store)
            if name and (keys := _keys(self, req_meta)):
                name(keys)
        return original(self, req_meta)

    module.KVCacheStoreSendingThread._handle_request = handle_request
