"""What the tokenizer manager and the schedulers say to each other during an update."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

# The answers after which a step is tried again.
FETCHING = "the version is still being fetched"
NOT_BEGUN = "a rank has not fetched the version"
BUSY = "the prefix cache cannot be cleared, because requests still hold KV blocks"


@dataclass
class Step:
    """Travels as the payload of SGLang's PluginWeightUpdateReqInput."""

    name: Literal["fetch", "drain", "evict", "switch", "label"]
    """fetch begins a fetch or asks how it goes. label asks for the weight version that the server has started with.

    drain asks whether the KV transfers of a pair have ended. evict also aborts those that wait for the other side.
    """
    update: str = ""
    """Is the same in all steps of one update."""
    version: int = 0
    peers: list[str] = field(default_factory=list)
    timeout: float = 0
