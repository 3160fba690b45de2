"""The trainer's side of weight updates for SGLang. It needs neither SGLang nor a GPU. See docs/guides/weights.md."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from ._weights.options import HANDLER

if TYPE_CHECKING:
    import serry.weights

__all__ = ["UpdateFailed", "update"]


class UpdateFailed(RuntimeError):
    """Some servers have not confirmed the switch. All others have switched."""

    def __init__(self, version: int, errors: dict[str, str]) -> None:
        super().__init__(f"version {version} has not reached " + "; ".join(f"{server}: {error}" for server, error in errors.items()))
        self.errors = errors
        """By URL."""


def update(publisher: serry.weights.Publisher, servers: str | Sequence[str], *, api_key: str | None = None, timeout: float = 600.0) -> None:
    """Has SGLang servers fetch the version that was published last, and returns when they have switched to it.

    Args:
        publisher: any one rank of the trainer. All ranks must have published the version.
        servers: the URLs of the servers themselves, and not of a proxy.
        api_key: the key that they require for updates of weights.
        timeout: the seconds for the fetch. A server has as long again for the switch.

    Raises:
        UpdateFailed: after the other servers have switched.
    """
    payload = {"version": publisher.version, "peers": [publisher.address], "timeout": timeout}
    body = json.dumps({"handler": HANDLER, "payload": payload}).encode()
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {api_key}"} if api_key else {})

    def send(url: str) -> str:
        """Returns the error, or ""."""
        try:
            request = urllib.request.Request(f"{url.rstrip('/')}/plugin_weight_update", body, headers)
            urllib.request.urlopen(request, timeout=2 * timeout).close()
        except urllib.error.HTTPError as error:
            return f"status {error.code}: {error.read().decode(errors='replace')}"
        except Exception as error:
            return f"{type(error).__name__}: {error}"
        return ""

    urls = [servers] if isinstance(servers, str) else servers
    with ThreadPoolExecutor(max(len(urls), 1)) as pool:
        errors = {url: error for url, error in zip(urls, pool.map(send, urls), strict=True) if error}
    if errors:
        raise UpdateFailed(publisher.version, errors)
