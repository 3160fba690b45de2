"""Makes a decoder abort a request whose KV blocks are of other weights. The proxy's view of the versions can be late.

The prefiller puts the name of its version into a spare number of the transfer's metadata. That is 0 if the version has
no name, or if the prefiller lacks this feature.
"""

from __future__ import annotations

import functools
from http import HTTPStatus
from typing import Any

from _serry_plugin import versions

from .record import WEIGHTS

_SLOT = 15  # of the 16 counts of cached tokens, of which SGLang uses the first 7


def _stamp() -> int:
    return int(versions.name(WEIGHTS.version) or "0", 16) >> 33


def patch_buffers(module: Any) -> None:
    original = module.MetadataBuffers.set_buf

    @functools.wraps(original)
    def set_buf(self: Any, req: Any, *more: Any, **named: Any) -> None:
        self.cached_tokens[req.metadata_buffer_index][_SLOT] = _stamp()
        original(self, req, *more, **named)

    module.MetadataBuffers.set_buf = set_buf


def patch_decoder(module: Any) -> None:
    original = module.DecodeTransferQueue._commit_transfer_to_req

    @functools.wraps(original)
    def commit(self: Any, decode_req: Any) -> None:
        stamps = {_stamp(), int(self.metadata_buffers.cached_tokens[decode_req.metadata_buffer_index][_SLOT])}
        if len(stamps - {0}) < 2 or module._is_fake_transfer(decode_req.req):
            original(self, decode_req)
            return
        module.prepare_abort(decode_req.req, versions.MIXED, HTTPStatus.SERVICE_UNAVAILABLE)
        decode_req.kv_receiver.clear()
        decode_req.kv_receiver = None

    module.DecodeTransferQueue._commit_transfer_to_req = commit
