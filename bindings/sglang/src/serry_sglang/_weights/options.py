"""What users give: the settings of a server, and the payload of an update."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import Any

from _serry_plugin import variables

HANDLER = "serry"
VARIABLE = "SERRY_SGLANG_WEIGHTS"


def receiver_arguments(rank: int) -> dict[str, Any]:
    """Returns the arguments of a rank's serry.weights.Receiver. Each rank adds its number to the port."""
    text = variables.text(VARIABLE) or "{}"
    try:
        arguments = json.loads(text)
    except ValueError:
        arguments = None
    if not isinstance(arguments, dict):
        raise ValueError(f'{VARIABLE} must be a JSON object, such as {{"peers": ["HOST:PORT"]}}')
    if port := re.fullmatch(r"(.*):([1-9]\d*)", arguments.get("listen", "")):
        arguments["listen"] = f"{port[1]}:{int(port[2]) + rank}"
    return arguments


def has_peers() -> bool:
    """Says whether the server starts with the current version of its peers."""
    return bool(receiver_arguments(0).get("peers"))


@dataclass(frozen=True)
class Update:
    version: int
    peers: list[str]
    timeout: float

    @classmethod
    def parse(cls, payload: dict[str, Any]) -> Update:
        """Raises ValueError for a payload that is not an update."""
        if unknown := payload.keys() - {"version", "peers", "timeout"}:
            raise ValueError(f"the payload has the unknown key {min(unknown)!r}; it takes version, peers and timeout")
        version, peers, timeout = payload.get("version"), payload.get("peers", []), payload.get("timeout", 600)
        if type(version) is not int or not 0 < version < 1 << 63:
            raise ValueError(f"version must be a whole number from 1 on, but is {version!r}")
        if not isinstance(peers, list) or not all(isinstance(peer, str) for peer in peers):
            raise ValueError(f"peers must be a list of addresses, but is {peers!r}")
        if type(timeout) not in (int, float) or not 0 < timeout <= 1e9:
            raise ValueError(f"timeout must be a positive number of seconds, but is {timeout!r}")
        return cls(version, peers, timeout)
