"""The rendezvous scheme ``serry://``: ``init_process_group("serry", init_method="serry://")``.

Founders meet as with ``env://``. So does a process that is started again (SERRY_REJOIN, set by ``serry run``), if that store lives. If it
has died, with rank 0 say, it comes into the running world by what its launcher knows of the members (SERRY_PEERS).
"""

from __future__ import annotations

import os
import socket
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout
from torch.distributed.rendezvous import register_rendezvous_handler, rendezvous

_SCHEME = "serry"
_registered = False

worlds: dict[tuple[str, str], int] = {}
"""How many worlds this process has been in, by store and name. That it is a replacement, as its environment says, is so in the first."""


@dataclass(frozen=True)
class Place:
    """Where a process finds its world. The first six fields go to serry_config unchanged; an empty string is NULL."""

    store: dist.Store | None
    name: str
    rejoin: bool
    peers: str
    via: str
    keep: str
    key: tuple[str, str]
    """The entry of ``worlds`` that counts this world."""
    count: int
    """How many worlds of this group came before it in the store."""


def locate(store: dist.Store, group: str, rank: int, size: int, *, rejoin: bool | None = None, host: str | None = None) -> Place:
    """Decides which world this process joins, and how it reaches the other ranks.

    Args:
        store: the store that torch made for the group.
        group: torch's name of the group. A second init_process_group in a process gets the same name, and under torchrun the same store.
        rank: the rank of this process in the group.
        size: the initial size of the group.
        rejoin: whether to take a rank's place in a running world. None: SERRY_REJOIN decides, for the first world of a process.
        host: the address at which other hosts reach this process, if the program has chosen one.
    """
    if rejoin is None:
        rejoin = not worlds and os.environ.get("SERRY_REJOIN", "0") != "0"
    key = store.compare_set("serry/store", "", uuid.uuid4().hex).decode(), group
    count = worlds.get(key, 0)
    latest = f"serry/latest/{group}"
    if rejoin:
        count = int(store.get(latest)) if store.check([latest]) else 0
    else:
        store.set(latest, str(count))
    peers = os.environ.get("SERRY_PEERS", "") if rejoin else ""
    return Place(None if peers and is_private(store) else store, f"{group}.{count}", rejoin, peers, route(store, host), "", key, count)


def route(store: dist.Store, host: str | None) -> str:
    """Returns serry_config.via, the "host:port" whose route selects the network interface. Empty: the library uses MASTER_ADDR."""
    return ""


def entered(place: Place) -> None:
    """Records that this process has joined the world that :func:`locate` chose."""
    worlds[place.key] = place.count + 1


def register() -> None:
    """Makes torch.distributed know the scheme."""
    global _registered
    if not _registered:
        register_rendezvous_handler(_SCHEME, _handler)
        _registered = True


def _by_invitation() -> bool:
    """Whether this process comes into a running world whose store has died."""
    env = os.environ
    if worlds or env.get("SERRY_REJOIN", "0") == "0" or not env.get("SERRY_PEERS"):
        return False
    if env.get("TORCHELASTIC_USE_AGENT_STORE") != "True" and env.get("RANK") == "0":
        return True  # it was that of this rank
    try:
        with socket.create_connection((env["MASTER_ADDR"], int(env["MASTER_PORT"])), timeout=5):
            return False
    except (KeyError, ValueError, OSError):
        return True


def is_private(store: dist.Store) -> bool:
    """Whether a store is that of this process alone, which the scheme gives where there is no other."""
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return isinstance(store, dist.HashStore)


def _handler(url: str, timeout: timedelta = default_pg_timeout, **_: Any) -> Iterator[tuple[dist.Store, int, int]]:
    if url.removeprefix("serry://"):
        raise ValueError(f"serry: {url} says too much: ranks find each other by their environment, so it is serry:// alone")
    if not _by_invitation():
        yield from rendezvous("env://", timeout=timeout)
        return
    missing = [name for name in ("RANK", "WORLD_SIZE") if name not in os.environ]
    if missing:
        raise ValueError(f"serry: serry:// needs {' and '.join(missing)} in the environment")
    yield dist.HashStore(), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
