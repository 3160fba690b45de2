"""The message with which a rank tells the others that it deactivates itself.

To serry that looks like any other departure. Mooncake treats it as a change of the view: the mask changes at once, and no operation
fails because of it. The rank leaves only after its peers have the message, so every rank tells the two cases apart in the same way.
"""

from __future__ import annotations

import contextlib
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

TAG = 2**31 - 1  # reserved in Mooncake's groups


class Notices:
    """Sends and receives the notices of one group."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        self._sender = torch.zeros(1, dtype=torch.int32, device="cpu")
        self._posted: Any = None

    def send(self, peers: list[int], seconds: float) -> None:
        """Tells the peers, and waits at most seconds for all of them. A peer that is gone or does not answer is skipped."""
        end = time.monotonic() + seconds
        me = torch.tensor([self._backend.rank()], dtype=torch.int32, device="cpu")
        for work in [self._backend.send([me], peer, TAG) for peer in peers]:
            with contextlib.suppress(dist.DistBackendError):
                work.wait(timedelta(seconds=max(end - time.monotonic(), 0.001)))

    def received(self) -> int:
        """Returns, as bits, the ranks whose notices have arrived since the last call. It does not wait."""
        senders = 0
        with contextlib.suppress(dist.DistBackendError):  # no other rank is active, or this one was evicted
            while self._backend.open and self._backend.ranks > 1:
                self._posted = self._posted or self._backend.recv_anysource([self._sender], TAG)
                if not self._posted.is_completed():
                    break
                work, self._posted = self._posted, None
                work.wait()
                senders |= 1 << int(self._sender)
        return senders
