"""Mooncake's environment variables: which of them serry obeys, and a warning for each of the others."""

from __future__ import annotations

import logging
import re

from _serry_plugin import variables

# Those that work as in Mooncake. bindings/c/transfer_engine/transfer_engine.c repeats the ones of the engine.
ENGINE = frozenset(
    """
MC_CUSTOM_TOPO_JSON MC_FORCE_TCP MC_GID_INDEX MC_HANDSHAKE_PORT MC_IB_PCI_RELAXED_ORDERING MC_IB_PORT MC_IB_SL MC_IB_TC
MC_LEGACY_RPC_PORT_BINDING MC_LOG_LEVEL MC_MAX_MR_SIZE MC_MAX_PRC_PORT MC_MAX_RPC_PORT MC_METADATA_CLUSTER_ID MC_MIN_PRC_PORT
MC_MIN_RPC_PORT MC_MTU MC_NUM_QP_PER_EP MC_PKEY_INDEX MC_TCP_BIND_ADDRESS MC_TCP_LANES_PER_PEER MC_TCP_MAX_CONNECTIONS_PER_PEER
MC_TCP_PROTO MC_TE_FILTERS MC_TE_FILTERS_EXCLUDE MC_TRANSFER_TIMEOUT MC_USE_IPV6
""".split()
)
DISK_LIMITS = (
    "MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES", "MOONCAKE_OFFLOAD_BUCKET_MAX_TOTAL_SIZE", "MOONCAKE_OFFLOAD_BUCKET_MAX_PHYSICAL_BYTES",
    "MOONCAKE_BUCKET_MAX_TOTAL_SIZE",
)  # fmt: skip
OBEYED = ENGINE.union(
    DISK_LIMITS,
    """
MC_CXL_DEV_PATH MC_CXL_DEV_SIZE MC_MS_FILTERS MC_RPC_TIMEOUT_MS MC_STORE_CLIENT_MAX_PORT MC_STORE_CLIENT_MIN_PORT MC_STORE_CLUSTER_ID
MC_STORE_HUGEPAGE_SIZE MC_STORE_USE_HUGEPAGE MOONCAKE_CLIENT_HTTP_PORT MOONCAKE_CONFIG_PATH MOONCAKE_DEVICE
MOONCAKE_ENABLE_CLIENT_HTTP_SERVER MOONCAKE_GLOBAL_SEGMENT_SIZE MOONCAKE_LOCAL_BUFFER_SIZE MOONCAKE_LOCAL_HOSTNAME MOONCAKE_MASTER
MOONCAKE_OFFLOAD_ENABLED MOONCAKE_OFFLOAD_FILE_STORAGE_PATH MOONCAKE_PG_AUTO_DEACTIVATE_ON_FAILURE MOONCAKE_PG_AUTO_SYNC_ON_FAILURE
MOONCAKE_PROTOCOL MOONCAKE_TENANT_ID MOONCAKE_TE_META_DATA_SERVER
""".split(),
)

# What serry does in place of each family of the others. The first match counts. Inference engines and Kubernetes have MOONCAKE_
# variables of their own, and Midnight Commander and MinIO have MC_ variables, so no pattern matches those.
_IGNORED = {
    r"MC_METADATA_HTTP_TOKEN": "metadata servers are used and served WITHOUT authentication",
    r"MOONCAKE_STORE_CHECKSUM": "every get is verified",
    r"MOONCAKE_ENABLE_EMBEDDED_MASTER": "pass enable_embedded_master to setup",
    r"MOONCAKE_(DFS|DISTRIBUTED|KVCS|NVME_KV|OSS|S3)_.*|MOONCAKE_ENABLE_DFS": "serry has no such tier; use enable_ssd_offload",
    r"MOONCAKE_(OFFLOAD|OFFSET|BUCKET|DISK_EVICTION|SCANMETA)_.*|MOONCAKE_USE_URING": (
        f"the SSD holds up to {DISK_LIMITS[0]}, and then evicts its least recently used objects"
    ),
    r"MOONCAKE_SNAPSHOT_.*": "a master that restarts gets all objects back from their owners",
    r"MOONCAKE_(P2P|PG|EP)_.*|MOONCAKE_(HOST_ID|STORE_BACKEND)|MC_(?!SID$|TMPDIR$|HOST_|CONFIG_DIR$).*": (
        "serry has no such setting; `serry env` lists its own"
    ),
}
# Values that ask for what serry does anyway.
_MET = {"MOONCAKE_STORE_CHECKSUM": ("1", "true", "on"), "MOONCAKE_STORE_BACKEND": ("cpp",)}

_warned: set[str] = set()


def why_ignored(name: str) -> str | None:
    """Returns None if serry obeys a variable, or if it is not Mooncake's."""
    if name in OBEYED or not name.startswith(("MC_", "MOONCAKE_")):
        return None
    return next((why for pattern, why in _IGNORED.items() if re.fullmatch(pattern, name)), None)


def warn_once(setting: str, why: str) -> None:
    """Warns once in a process that a variable or an argument is not obeyed."""
    if setting not in _warned:
        _warned.add(setting)
        logging.getLogger("mooncake").warning("mooncake: ignoring %s: %s", setting, why)


def warn_of_ignored() -> None:
    """Warns of each variable that is set and not obeyed. Values may be secrets, and are not shown."""
    for name in variables.names():
        if (why := why_ignored(name)) and variables.text(name).lower() not in _MET.get(name, ()):
            warn_once(f"the variable {name}", why)
