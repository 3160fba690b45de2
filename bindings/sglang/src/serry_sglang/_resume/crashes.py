"""Makes a crash look like a kill. SGLang's HTTP process first sleeps for up to 65 s, to wait for core dumps."""

from __future__ import annotations

import contextlib
import functools
import os
import socket
from typing import Any


def hang_up(port: int) -> None:
    """Shuts down this process's listener at a port, and the connections that it has accepted. It needs no event loop."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            found = socket.socket(fileno=descriptor)
            try:
                if found.family in (socket.AF_INET, socket.AF_INET6) and found.getsockname()[1] == port:
                    found.shutdown(socket.SHUT_RDWR)
            finally:
                found.detach()


def patch_manager(module: Any) -> None:
    original = module.TokenizerManager.dump_requests_before_crash

    @functools.wraps(original)
    def dump_requests_before_crash(self: Any, *more: Any, **named: Any) -> Any:
        if self.tokenizer_ipc_name is None:  # several workers share a listener, and SGLang kills them without a sleep
            hang_up(module.get_serving().port)
        return original(self, *more, **named)

    module.TokenizerManager.dump_requests_before_crash = dump_requests_before_crash
