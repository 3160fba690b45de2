"""MooncakeConfig: the settings of a store client, from a JSON file or from the environment."""

from __future__ import annotations

import dataclasses
import difflib
import json
import logging
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from _serry_plugin import variables

DEFAULT_GLOBAL_SEGMENT_SIZE = 3355443200
DEFAULT_LOCAL_BUFFER_SIZE = 1073741824

_MAX_FILE = 1 << 20
_SIZE = re.compile(r"(\d{1,20}(?:\.\d{0,20})?(?:e\+?\d{1,2})?|\.\d{1,20})\s*(?:([kmgt])i?)?b?", re.ASCII)
# Either may lack its end, so that no match fails late, which would take quadratic time.
_STRING_OR_COMMENT = re.compile(r'"(?:[^"\\]|\\.?)*+"?|//[^\r\n]*|/\*.*?(?:\*/|\Z)', re.DOTALL)
_REQUIRED = "local_hostname", "metadata_server", "master_server_address"
_ALIASES = {"master_server_addr": "master_server_address", "rdma_devices": "device_name", "enable_offload": "enable_ssd_offload"}
_VARIABLES = {
    "local_hostname": "MOONCAKE_LOCAL_HOSTNAME",
    "metadata_server": "MOONCAKE_TE_META_DATA_SERVER",
    "global_segment_size": "MOONCAKE_GLOBAL_SEGMENT_SIZE",
    "local_buffer_size": "MOONCAKE_LOCAL_BUFFER_SIZE",
    "protocol": "MOONCAKE_PROTOCOL",
    "device_name": "MOONCAKE_DEVICE",
    "master_server_address": "MOONCAKE_MASTER",
    "enable_ssd_offload": "MOONCAKE_OFFLOAD_ENABLED",
    "ssd_offload_path": "MOONCAKE_OFFLOAD_FILE_STORAGE_PATH",
    "tenant_id": "MOONCAKE_TENANT_ID",
    "enable_client_http_server": "MOONCAKE_ENABLE_CLIENT_HTTP_SERVER",
    "client_http_port": "MOONCAKE_CLIENT_HTTP_PORT",
}


def parse_size(value: object) -> int:
    """Returns the bytes of a number, or of a text such as "4GB" or "16 MiB". As in Mooncake, all units are powers of 1024."""
    if (match := _SIZE.fullmatch(str(value).strip().lower())) is None:
        raise ValueError(f'{value!r:.100} is not a size; want a number of bytes, or a text such as "4GB"')
    size = int(Decimal(match[1]) * 1024 ** " kmgt".index(match[2] or " "))
    if size >= 2**63:
        raise ValueError(f"{value!r} is too large for a size")
    return size


def parse_bool(value: object) -> bool:
    if (result := variables.truth(str(value).strip() or "0")) is None:
        raise ValueError(f"{value!r:.100} is not a truth value; want true or false")
    return result


def parse_port(value: object) -> int:
    if not re.fullmatch(r"[0-9]{1,5}", text := str(value).strip()) or int(text) > 65535:
        raise ValueError(f"{value!r:.100} is not a port; want a number from 0 to 65535")
    return int(text)


def _parse_text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{value!r:.100} is not a text")
    return value.strip()


_PARSERS: dict[str, Any] = {
    "global_segment_size": parse_size,
    "local_buffer_size": parse_size,
    "enable_ssd_offload": parse_bool,
    "enable_client_http_server": parse_bool,
    "client_http_port": parse_port,
}


def parse_json(text: str) -> Any:
    """Is json.loads with // and /* */ comments, which Mooncake's parser accepts. Errors keep their line and column."""
    return json.loads(_STRING_OR_COMMENT.sub(lambda match: match[0] if match[0][0] == '"' else re.sub(r"[^\r\n]", " ", match[0]), text))


def read_file(path: str | os.PathLike[str]) -> dict[str, Any]:
    """Returns the JSON object in a file, which may be in UTF-8 or UTF-16, with or without a byte order mark."""
    with open(path, "rb") as file:
        data = file.read(_MAX_FILE + 1)
    try:
        if len(data) > _MAX_FILE:
            raise ValueError(f"it has more than {_MAX_FILE} bytes")
        if not isinstance(values := parse_json(data.decode(json.detect_encoding(data))), dict):
            raise ValueError("it must hold one JSON object")
    except RecursionError:
        raise ValueError(f"{path} is not a configuration file: it is nested too deeply") from None
    except ValueError as err:
        raise ValueError(f"{path} is not a configuration file: {err}") from None
    return values


@dataclass
class MooncakeConfig:
    """The arguments of MooncakeDistributedStore.setup."""

    local_hostname: str
    metadata_server: str
    global_segment_size: int
    local_buffer_size: int
    protocol: str
    device_name: str | None
    master_server_address: str
    enable_ssd_offload: bool = False
    ssd_offload_path: str = ""
    tenant_id: str = "default"
    enable_client_http_server: bool = False
    client_http_port: int = 9300

    @staticmethod
    def from_dict(values: Mapping[str, Any], source: str = "the configuration", **defaults: Any) -> MooncakeConfig:
        """Ignores unknown keys, which other programs keep in the same file, but warns of those that look misspelled. Raises ValueError
        for a missing or invalid one."""
        fields = {"global_segment_size": DEFAULT_GLOBAL_SEGMENT_SIZE, "local_buffer_size": DEFAULT_LOCAL_BUFFER_SIZE}
        parsed: dict[str, Any] = {**fields, "protocol": "tcp", "device_name": "", **defaults}
        for key, value in values.items():
            if (name := _ALIASES.get(key, key)) in _VARIABLES and value is not None and (value != "" or name not in parsed):
                try:
                    parsed[name] = _PARSERS.get(name, _parse_text)(value)
                except ValueError as err:
                    raise ValueError(f"{source}: {key}: {err}") from None
            elif name not in _VARIABLES and (meant := difflib.get_close_matches(str(key), [*_VARIABLES, *_ALIASES], 1, 0.8)):
                logging.getLogger("mooncake.store").warning("%s: ignoring unknown key %r; did you mean %r?", source, key, meant[0])
        if missing := [name for name in _REQUIRED if not parsed.get(name)]:
            raise ValueError(f"{source} lacks {' and '.join(missing)}")
        return MooncakeConfig(**parsed)

    @staticmethod
    def from_file(file_path: str) -> MooncakeConfig:
        return MooncakeConfig.from_dict(read_file(file_path), str(file_path))

    @staticmethod
    def load_from_env() -> MooncakeConfig:
        """Reads the file at MOONCAKE_CONFIG_PATH, or else MOONCAKE_MASTER and the other MOONCAKE_ variables."""
        if path := variables.path("MOONCAKE_CONFIG_PATH"):
            return MooncakeConfig.from_file(path)
        if not variables.text("MOONCAKE_MASTER"):
            raise ValueError("set MOONCAKE_CONFIG_PATH to a configuration file, or MOONCAKE_MASTER to the master's host:port")
        values = {name: variables.text(variable) or None for name, variable in _VARIABLES.items()}
        return MooncakeConfig.from_dict(values, "the MOONCAKE_ variables", local_hostname="localhost", metadata_server="P2PHANDSHAKE")

    def updated(self, values: Mapping[str, Any], source: str) -> MooncakeConfig:
        """Returns a copy in which values replace these settings. Raises ValueError for an unknown key."""
        if unknown := [key for key in values if _ALIASES.get(key, key) not in _VARIABLES]:
            raise ValueError(f"{source}: unknown setting {unknown[0]!r}; want one of {', '.join(_VARIABLES)}")
        return MooncakeConfig.from_dict(values, source, **dataclasses.asdict(self))
