"""Checks the fixed ports of a host's ranks before they start, because vLLM would find a conflict only after it has loaded the model."""

from __future__ import annotations

import itertools
import socket
from collections.abc import Mapping

from ._plan import Refused, WrongArguments

_LAST_PORT = 65535


def span(first: int, ranks: int) -> str:
    return f"port {first}" if ranks == 1 else f"ports {first} to {first + ranks - 1}"


def refuse_conflicts(first_ports: Mapping[str, int], ranks: int, host: str) -> None:
    """Raises Refused unless each rank can listen on a port of each range. first_ports has their starts, by flag or variable."""
    for (name, first), (other, second) in itertools.combinations(first_ports.items(), 2):
        if abs(first - second) < ranks:
            raise WrongArguments(f"{name} gives the ranks {span(first, ranks)}, and {other} {span(second, ranks)}: change one of them")
    for name, first in first_ports.items():
        if not 1 <= first <= _LAST_PORT - ranks + 1:
            raise WrongArguments(f"{name} is {first}, but {ranks} ranks need a first port from 1 to {_LAST_PORT - ranks + 1}")
        for port in range(first, first + ranks):
            try:
                reserve(host, port).close()
            except OSError as error:
                raise Refused(f"{name} gives the ranks {span(first, ranks)}, but {port} cannot be used: {error.strerror}") from None


def reserve(host: str, port: int) -> socket.socket:
    """Returns a socket that never listens. It keeps a port for vLLM, which can bind it too. Port 0 is a free one."""
    reserved = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((host, port))
    except OSError:
        reserved.close()
        raise
    return reserved


def all_interfaces() -> str:
    return "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
