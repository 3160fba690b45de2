"""How a torch program finds its world: the world's name in the store, the route to the other ranks, and the scheme ``serry://``.

With ``init_method="serry://"`` the initial ranks meet as with ``env://``, and so does a restarted rank (SERRY_REJOIN, set by
``serry run``) while that store is alive. If the store has died, for example with rank 0, the rank joins the running world through the
invitations that its launcher passes in SERRY_PEERS. The scheme also reads the rank variables of Open MPI and Slurm.
"""

from __future__ import annotations

import socket
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from urllib.parse import parse_qsl, urlparse

import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout
from torch.distributed.rendezvous import register_rendezvous_handler, rendezvous

from _serry_plugin import variables
from _serry_plugin.variables import text as _getenv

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
        rejoin = not worlds and variables.is_on("SERRY_REJOIN")
    token = store.compare_set("serry/store", "", uuid.uuid4().hex).decode()
    # torch puts no run id into its keys, so two jobs on one store would otherwise share a world.
    run = _getenv("TORCHELASTIC_RUN_ID")
    name = f"{run}/{group}" if run else group
    key = token, name
    count = worlds.get(key, 0)
    latest = f"serry/latest/{name}"
    if rejoin:
        count = int(store.get(latest)) if store.check([latest]) else 0
    else:
        store.set(latest, str(count))
    peers = _getenv("SERRY_PEERS") if rejoin else ""
    if peers and is_private(store):
        return Place(None, f"{name}.{count}", rejoin, peers, route(store, host), "", key, count)
    return Place(store, f"{name}.{count}", rejoin, peers, route(store, host), _keep(store, token), key, count)


def route(store: dist.Store, host: str | None) -> str:
    """Returns serry_config.via, the "host:port" whose route selects the network interface. Empty: the library uses MASTER_ADDR."""
    if host and not _getenv("SERRY_SOCKET_IFNAME"):
        return _address(host, 0)  # port 0: the address of this process itself
    base = _base(store)
    return _address(base.host, base.port) if isinstance(base, dist.TCPStore) else ""


def port_of_rank_0(store: dist.Store) -> int:
    """Returns the port of a store that rank 0 probably serves, or 0."""
    base = _base(store)
    has_other_server = variables.is_on("TORCHELASTIC_USE_AGENT_STORE") or _getenv("SERRY_RENDEZVOUS")
    return int(base.port) if isinstance(base, dist.TCPStore) and not has_other_server else 0


def _keep(store: dist.Store, token: str) -> str:
    """Returns serry_config.keep, where this rank registers again after the store has been restarted.

    That applies only to a store that outlives the ranks. When rank 0 or torchrun serves it, a new store belongs to a new world.
    """
    base = _base(store)
    torchrun = _getenv("TORCHELASTIC_RESTART_COUNT") and not variables.is_on("SERRY_LAUNCHED")
    if torchrun or not variables.is_on("TORCHELASTIC_USE_AGENT_STORE") or not isinstance(base, dist.TCPStore) or not hasattr(base, "list_keys"):
        return ""
    marker = f"serry/marker/{token}"  # a PrefixStore does not reveal its prefix, but the full name of a key does
    store.set(marker, "")
    full = next((k for k in base.list_keys() if k.endswith(marker)), None)
    return "" if full is None else f"torch://{_address(base.host, base.port)}/{full.removesuffix(marker).removesuffix('/')}"


def _base(store: dist.Store) -> dist.Store:
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return store


def _address(host: str, port: int) -> str:
    host = host.strip().strip("[]")
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def entered(place: Place) -> None:
    """Records that this process has joined the world that :func:`locate` chose."""
    worlds[place.key] = place.count + 1


def register() -> None:
    """Makes torch.distributed know the scheme."""
    global _registered
    if not _registered:
        register_rendezvous_handler(_SCHEME, _handler)
        _registered = True


def _by_invitation(rank: int) -> bool:
    """Whether this process comes into a running world whose store has died."""
    if worlds or not variables.is_on("SERRY_REJOIN") or not _getenv("SERRY_PEERS"):
        return False
    if not variables.is_on("TORCHELASTIC_USE_AGENT_STORE") and rank == 0:
        return True  # it was that of this rank
    if not (host := _getenv("MASTER_ADDR")):
        return True
    try:
        with socket.create_connection((host, int(_getenv("MASTER_PORT"))), timeout=5):
            return False
    except (ValueError, OSError):
        return True


def is_private(store: dist.Store) -> bool:
    """Whether a store is that of this process alone, which the scheme gives where there is no other."""
    return isinstance(_base(store), dist.HashStore)


def _number(query: dict[str, str], argument: str, *names: str) -> int:
    """Returns an argument of init_process_group, which torch passes in the URL, or else the first of the variables that is set."""
    text = query.get(argument, "-1")
    if text == "-1":
        text = _getenv(*names)
    if not text.isdecimal():
        found = f"got {text!r}" if text else "none is set"
        raise ValueError(f"serry: serry:// needs {argument}= or a number in one of {', '.join(names)}; {found}")
    return int(text)


def _handler(url: str, timeout: timedelta = default_pg_timeout, **_: Any) -> Iterator[tuple[dist.Store, int, int]]:
    parts = urlparse(url)
    query = dict(parse_qsl(parts.query))
    if parts.netloc or parts.path or query.keys() - {"rank", "world_size"}:
        raise ValueError("serry: serry:// takes no address or options; set MASTER_ADDR and MASTER_PORT, or use tcp://host:port")
    rank = _number(query, "rank", "RANK", "OMPI_COMM_WORLD_RANK", "SLURM_PROCID")
    size = _number(query, "world_size", "WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS")
    server = urlparse(_getenv("SERRY_RENDEZVOUS"))
    if _by_invitation(rank):
        yield dist.HashStore(), rank, size
    elif not _getenv("MASTER_ADDR") and server.scheme in ("tcp", "torch") and server.hostname and server.port:
        yield dist.TCPStore(server.hostname, server.port, is_master=False, timeout=timeout), rank, size
    else:
        yield from rendezvous("env://", rank, size, timeout=timeout)
