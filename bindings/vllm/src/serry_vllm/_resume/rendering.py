"""Covers what a prompt depends on besides its request: the clock, which is replayed, and the media behind URLs, which are compared."""

from __future__ import annotations

import contextvars
import copy
import functools
import hashlib
import pathlib
from collections.abc import Callable
from typing import Any

from _serry_plugin import clock, session

patch_clock = clock.patch


def patch_executor(module: Any) -> None:
    """Lets the threads that render templates see the request's session."""
    original = module._SwappableExecutor.submit

    @functools.wraps(original)
    def submit(self: Any, function: Any, /, *arguments: Any, **named: Any) -> Any:
        return original(self, contextvars.copy_context().run, function, *arguments, **named)

    module._SwappableExecutor.submit = submit


def patch_media(module: Any) -> None:
    """Hashes what a URL has given. vLLM's own hashes include the model's folder, and without caches they are mere counters."""
    for name in "load_from_url", "load_from_url_async":
        setattr(module.MediaConnector, name, _hashing_load(getattr(module.MediaConnector, name)))


def _hashing_load(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def load(self: Any, url: str, media_io: Any, *more: Any, **named: Any) -> Any:
        current = session.current.get()
        if current is not None and current.keeps_state and url[:5].lower() != "data:":
            media_io = _hashing_decoder(media_io, url, current.media)
        return original(self, url, media_io, *more, **named)

    return load


def _hashing_decoder(media_io: Any, url: str, media: set[tuple[str, str]]) -> Any:
    def load_bytes(data: bytes) -> Any:
        media.add((url, hashlib.sha256(data).hexdigest()))
        return media_io.load_bytes(data)

    def load_file(path: pathlib.Path) -> Any:
        with path.open("rb") as file:
            media.add((url, hashlib.file_digest(file, "sha256").hexdigest()))
        return media_io.load_file(path)

    hashing = copy.copy(media_io)
    hashing.load_bytes, hashing.load_file = load_bytes, load_file
    return hashing
