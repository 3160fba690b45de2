"""Gives each rank a KV connector of its own, so that a group can be the prefillers or the decoders of another proxy.

All ranks get the same --kv-transfer-config, and vLLM takes each of them for the only instance of its host.
"""

from __future__ import annotations

import logging
import os
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from ._plan import Refused

_MOONCAKE, _NIXL = "MooncakeConnector", "NixlConnector"
_BOOTSTRAP, _SIDE_CHANNEL = "VLLM_MOONCAKE_BOOTSTRAP_PORT", "VLLM_NIXL_SIDE_CHANNEL_PORT"


def _connectors(config: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yields the settings of a connector, or of each one within a MultiConnector."""
    if config.get("kv_connector") != "MultiConnector":
        yield config
        return
    for inner in (config.get("kv_connector_extra_config") or {}).get("connectors", []):
        yield from _connectors(inner)


def pairing(config: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Returns the connectors that move KV blocks from a prefiller to a decoder. config has the fields of --kv-transfer-config."""
    return [connector for connector in _connectors(config) if connector.get("kv_connector") in (_MOONCAKE, _NIXL)]


def refuse_shared_names(config: Mapping[str, Any]) -> None:
    """Raises Refused if a decoder could not tell the ranks apart. config has an engine_id only if the user has given one.

    A decoder remembers the address of each engine id for good, so a rank's replacement needs a new id too.
    """
    for connector in pairing(config):
        if config.get("engine_id") or connector.get("engine_id"):
            raise Refused("--kv-transfer-config must not have an engine_id: each start of a rank needs its own, which vLLM chooses")
        if (connector.get("kv_connector_extra_config") or {}).get("bootstrap_server_address"):
            raise Refused(f"--kv-transfer-config must not have a bootstrap_server_address: each rank has its own server, at {_BOOTSTRAP}")


def port_variables(config: Mapping[str, Any]) -> list[str]:
    """Returns vLLM's variables for the fixed ports on which the connectors listen."""
    names = []
    for connector in pairing(config):
        if connector["kv_connector"] == _NIXL:
            names.append(_SIDE_CHANNEL)
        elif connector.get("kv_role") != "kv_consumer":
            names.append(_BOOTSTRAP)
    return names


def environment(first_ports: Mapping[str, int], local_rank: int) -> dict[str, str]:
    """Returns the variables that keep a rank's connectors apart from those of the other ranks of its host."""
    # The store's connector has a socket with a fixed name in this folder.
    sockets = Path(os.environ.get("VLLM_RPC_BASE_PATH") or tempfile.gettempdir(), str(local_rank))
    sockets.mkdir(exist_ok=True)
    return {name: str(port + local_rank) for name, port in first_ports.items()} | {"VLLM_RPC_BASE_PATH": str(sockets)}


def prepare_worker() -> None:
    """Adapts a worker's process to MooncakeConnector, before vLLM makes that."""
    import torch

    if not torch.accelerator.is_available():  # the connector asks for the current one, which would raise
        torch.accelerator.current_device_index = lambda: 0
    # The bootstrap server would log each health check of each proxy, whatever vLLM's logging level is.
    logging.getLogger("uvicorn.access").addFilter(lambda record: "GET /query " not in record.getMessage())
