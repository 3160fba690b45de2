"""Translates the settings of Mooncake's master into the arguments of ``serry master``."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from ._gflags import LOG_FLAGS, LOG_REASON, LOG_SWITCHES, FlagError

# The settings that have an effect, with Mooncake's defaults. None leaves serry's default.
HONOURED: dict[str, tuple[str | None, str]] = {
    "rpc_port": ("0", "port for clients; 0 takes --port"),
    "port": ("50051", "the same; 0 picks a free port"),
    "rpc_address": ("0.0.0.0", "address to listen on"),
    "rpc_interface": ("", "interface to listen on, instead of the address"),
    "metrics_host": ("0.0.0.0", "address of the status page, metrics and admin routes"),
    "metrics_port": ("9003", "their port"),
    "enable_http_metadata_server": ("false", "also serve the names of transfer engines"),
    "http_metadata_server_host": ("0.0.0.0", "address of that server"),
    "http_metadata_server_port": ("8080", "its port"),
    "enable_ha": ("false", "elect a leader through etcd"),
    "ha_backend_type": ("etcd", "only etcd is supported"),
    "ha_backend_connstring": ("", "host:port of each etcd member, separated by ; or ,"),
    "etcd_endpoints": ("", "the same"),
    "cluster_id": ("mooncake_cluster", "name of the pool in etcd"),
    "eviction_high_watermark_ratio": (None, "share of all memory at which eviction begins"),
    "eviction_ratio": (None, "share of all memory that eviction then frees; 0 never evicts, so a full pool refuses puts"),
    "default_kv_lease_ttl": (None, "how long an object counts as leased after a lookup: milliseconds, or with ms, s, m or h"),
    "default_kv_soft_pin_ttl": (None, "how long a soft pin lasts after the last use, in the same form"),
    "allow_evict_soft_pinned_objects": ("true", "evict soft-pinned objects when nothing else is left"),
    "client_active_ttl_sec": (None, "seconds after which a silent client counts as dead"),
    "client_ttl": (None, "the same"),
    "allocation_strategy": ("prefix", "prefix keeps prompts together; random spreads them; local_first prefers the writer's host"),
    "offload_on_evict": ("false", "write objects to a disk when they are evicted, not as soon as they are put"),
    "promotion_on_hit": ("true", "bring objects that are read from a disk back into memory"),
    "promotion_admission_threshold": (None, "number of gets that does so"),
    "enable_multi_tenants": ("false", "admit only the tenants that have a quota"),
    "tenant_quota_connector_type": ("file", "only file is read"),
    "tenant_quota_connector_uri": ("", "YAML file with the quotas"),
    "enable_kv_events": ("false", "publish which keys the pool holds, over ZeroMQ"),
    "kv_events_bind_endpoint": ("", "where, such as tcp://0.0.0.0:5557"),
    "kv_events_backend_id": (None, "backend_id of each event"),
    "kv_events_model_name": (None, "its model_name"),
    "kv_events_block_size": (None, "its block_size"),
    "kv_events_additional_salt": (None, "its additional_salt"),
    "kv_events_lora_name": (None, "its lora_name"),
    "kv_events_dp_rank": (None, "its dp_rank"),
    "kv_events_emit_legacy_compat": ("true", "also send the fields that have vLLM's names"),
    "kv_events_emit_object_key": ("true", "false turns the events off, since they say nothing without keys"),
    "kv_events_queue_capacity": (None, "events that may wait for one subscriber"),
}

# The settings that are ignored with a warning, by reason. Those with `=` get none for that value, which is what serry does anyway.
_IGNORED = {
    "serry sizes its threads, queues and memory itself": """
        max_threads rpc_thread_num=0 handler_worker_thread_num=0 rpc_conn_timeout_seconds=0 rpc_enable_tcp_no_delay=true memory_allocator
        mmap_arena_pool_size use_mmap_arena_allocator=false promotion_queue_limit promotion_max_per_heartbeat""",
    "metrics are served on metrics_port, and are not logged": "enable_metric_reporting=false",
    "objects are offloaded to every disk that a client contributes": "enable_offload=true",
    "an object waits for its offload until a put has lacked space for 5 s": "offload_force_evict offloading_queue_limit offload_cap_ratio",
    "a put lasts as long as its client": "put_start_discard_timeout_sec put_start_release_timeout_sec",
    "a silent client is given up after client_active_ttl_sec, and its objects return with it": "client_suspicion_ttl_sec",
    "the name of an engine is removed when its own lease ends": "enable_metadata_cleanup_on_timeout=true",
    "tasks run in the client that has created them": """
        max_retry_attempts max_total_finished_tasks max_total_pending_tasks max_total_processing_tasks pending_task_timeout_sec
        processing_task_timeout_sec""",
    "a leader's lease lasts 5 s": "ha_leader_lease_ttl_sec=5",
    "clients find the leader through etcd": "pod_name= pod_namespace=",
    "no oplog or snapshot is needed: a master that restarts gets all objects back from their owners": """
        enable_oplog=false enable_oplog_snapshot=false oplog_poll_interval_ms oplog_batch_max_entries batch_oplog_retry_timeout_sec
        enable_snapshot=false enable_snapshot_restore=false snapshot_interval_seconds snapshot_child_timeout_seconds
        snapshot_retention_count snapshot_backup_dir= snapshot_object_store_type= snapshot_payload_backend_type=
        snapshot_payload_store_type= snapshot_catalog_backend_type= snapshot_catalog_store_type= snapshot_catalog_backend_connstring=
        snapshot_catalog_store_connstring= snapshot_chunk_object_count""",
    "a client with the protocol cxl contributes MC_CXL_DEV_PATH": "enable_cxl=true cxl_path cxl_size",
    "there is no shared file system tier; let clients contribute a disk (enable_ssd_offload)": "root_fs_dir= global_file_segment_size",
    "each client limits its own disk, with MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES": "quota_bytes=0",
    "a full disk evicts its least recently used objects that are not hard-pinned": """
        enable_disk_eviction=true nof_eviction_ratio nof_eviction_high_watermark_ratio""",
    "the owner of a block device watches it": "nof_heartbeat_interval_sec nof_heartbeat_probe_timeout_ms nof_heartbeat_failures_threshold",
    "a tenant's objects are evicted when a put would exceed its quota": "tenant_eviction_high_watermark_ratio",
    "objects keep the number of replicas that their put asked for": """
        dynamic_replication_mode=off dynamic_replication_admission_qps_threshold dynamic_replication_heat_window_seconds
        dynamic_replication_max_memory_replicas""",
    "mooncake.store limits the time of a soft pin to 7 days": "max_kv_soft_pin_ttl=604800000",
    "the master does not manage weights": "weight_import_idle_timeout_ms weight_management_oplog_capability_confirmed=false",
    "each event has the tenant of its object": "kv_events_tenant_id=default",
    LOG_REASON: " ".join(LOG_FLAGS) + " logtostderr=true alsologtostderr=true log_dir= v=0 vmodule= minloglevel=0",
}
# By name: the value that gets no warning, or None, and the reason.
_UNSUPPORTED = {
    name: (value if has_value else None, why)
    for why, words in _IGNORED.items()
    for name, has_value, value in (word.partition("=") for word in words.split())
}

NAMES = frozenset([*HONOURED, *_UNSUPPORTED])
SWITCHES = frozenset(name for name in NAMES if re.search(r"(^|_)(enable|allow|use|emit)_", name)) | LOG_SWITCHES | {
    "offload_on_evict", "offload_force_evict", "promotion_on_hit", "weight_management_oplog_capability_confirmed"}

_TRUTH = dict.fromkeys(["true", "t", "yes", "y", "on", "1"], "true") | dict.fromkeys(["false", "f", "no", "n", "off", "0"], "false")


def is_truth(text: str) -> bool:
    return text.strip().lower() in _TRUTH


class _Settings:
    def __init__(self, given: Mapping[str, str]) -> None:
        self.values = {name: default for name, (default, _) in HONOURED.items() if default is not None}
        for name, text in given.items():
            if name in SWITCHES and not is_truth(text):
                raise FlagError(f"{name} is {text!r}: want true or false")
            self.values[name] = _TRUTH[text.strip().lower()] if name in SWITCHES else text.strip()

    def on(self, name: str) -> bool:
        return self.values.get(name) == "true"

    def matching(self, name: str, pattern: str, want: str) -> str:
        if not re.fullmatch(pattern, self.values[name], re.ASCII | re.IGNORECASE):
            raise FlagError(f"{name} is {self.values[name]!r}: want {want}")
        return self.values[name]

    def port(self, name: str) -> int:
        if (port := int(self.matching(name, r"\d{1,9}", "a port from 0 to 65535"))) > 65535:
            raise FlagError(f"{name} is {port}: want a port from 0 to 65535")
        return port

    def duration(self, name: str, unit: str) -> str:
        text = self.matching(name, r"\d+(\.\d+)? *(ms|s|m|h)?", f"a number of {unit}, or a duration such as 500ms, 5s, 30m or 1h")
        # Mooncake's tests turn leases and pins off with 0, which serry master refuses.
        return "1ns" if not re.search("[1-9]", text) else text if text[-1].isalpha() else text + unit


def _address(host: str, port: int) -> str:
    host = host.strip("[]") or "0.0.0.0"
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _listeners(s: _Settings) -> list[str]:
    v = s.values
    args = [f"--listen={_address(v['rpc_interface'] or v['rpc_address'], s.port('rpc_port') or s.port('port'))}",
            f"--http={_address(v['metrics_host'], s.port('metrics_port'))}"]
    if s.on("enable_http_metadata_server"):
        args.append(f"--metadata={_address(v['http_metadata_server_host'], s.port('http_metadata_server_port'))}")
    return args


def _election(s: _Settings) -> list[str]:
    if not s.on("enable_ha"):
        return []
    s.matching("ha_backend_type", "etcd", "etcd, the only backend that serry supports")
    members = s.values["ha_backend_connstring"] or s.values["etcd_endpoints"]
    if not members:
        raise FlagError("enable_ha needs the members of an etcd in ha_backend_connstring or etcd_endpoints")
    scheme = "etcds" if members.startswith(("https://", "etcds://")) else "etcd"
    members = ",".join(member for member in re.split(r"[;,\s]+", re.sub(r"(etcds?|https?)://", "", members)) if member)
    return [f"--etcd={scheme}://{members}", f"--cluster={s.values['cluster_id']}"]


def _policy(s: _Settings, warn: Callable[[str], None]) -> list[str]:
    args = []
    for name, flag in [("eviction_high_watermark_ratio", "high-watermark"), ("eviction_ratio", "eviction-ratio")]:
        if name in s.values:
            share = float(s.matching(name, r"0?\.\d+|[01](\.0*)?|\d(\.\d+)?e-\d+", "a share from 0 to 1, such as 0.9"))
            args.append("--no-eviction" if name == "eviction_ratio" and share == 0 else f"--{flag}={max(share, 1e-9)}")
    for name, flag, unit in [("default_kv_lease_ttl", "lease-time", "ms"), ("default_kv_soft_pin_ttl", "soft-pin-time", "ms"),
                             ("client_active_ttl_sec" if "client_active_ttl_sec" in s.values else "client_ttl", "client-ttl", "s")]:
        if name in s.values:
            args.append(f"--{flag}={s.duration(name, unit)}")
    if not s.on("promotion_on_hit"):
        args.append("--promote-after=0")
    elif "promotion_admission_threshold" in s.values:
        args.append(f"--promote-after={max(1, int(s.matching('promotion_admission_threshold', '[0-9]{1,9}', 'a number')))}")
    strategy = s.matching("allocation_strategy", "prefix|random|(ssd_)?free_ratio_first|local_first|cxl", "prefix, random or local_first")
    strategy = strategy.lower()
    if strategy not in ("prefix", "random", "local_first"):
        warn("ignoring allocation_strategy: prompts are spread over all memory in proportion to its size")
    switches = {"--keep-soft-pinned": not s.on("allow_evict_soft_pinned_objects"), "--prefer-local": strategy == "local_first",
                "--offload-on-evict": s.on("offload_on_evict"), "--random-placement": strategy == "random"}
    return args + [flag for flag, on in switches.items() if on]


def _tenants(s: _Settings, load: Callable[[str], object], warn: Callable[[str], None]) -> list[str]:
    path = s.values["tenant_quota_connector_uri"]
    if not s.on("enable_multi_tenants"):
        if path:
            warn("ignoring tenant_quota_connector_uri, because enable_multi_tenants is off")
        return []
    if s.values["tenant_quota_connector_type"] != "file" or not path:
        warn("no quota file is read, so only tenants whose quota is set through /api/v1/tenant_quotas can put")
        return ["--strict-tenants"]
    policy = load(path.removeprefix("file://"))
    tenants = policy.get("tenants") or [] if isinstance(policy, dict) and str(policy.get("version", 1)) == "1" else None
    if not isinstance(tenants, list) or not all(isinstance(t, dict) and {"name", "quota"} <= t.keys() for t in tenants):
        raise FlagError(f"{path}: want `version: 1`, and under `tenants` a list of entries with `name` and `quota`")
    return ["--strict-tenants", *(f"--quota={t['name']}={t['quota']}" for t in tenants)]


def _events(s: _Settings, given: Mapping[str, str], warn: Callable[[str], None]) -> list[str]:
    if not s.on("enable_kv_events"):
        for name in given:
            if name.startswith("kv_events_") and name in HONOURED and s.values[name] not in ("", HONOURED[name][0]):
                warn(f"ignoring {name}, because enable_kv_events is off")
        return []
    if not s.values["kv_events_bind_endpoint"] or not s.on("kv_events_emit_object_key"):
        warn("ignoring enable_kv_events: it needs kv_events_bind_endpoint and kv_events_emit_object_key")
        return []
    endpoint = s.matching("kv_events_bind_endpoint", r"tcp://[^/]+:\d{1,5}", "a TCP endpoint, such as tcp://0.0.0.0:5557")
    args = [f"--kv-events={endpoint}"]
    for field in "backend_id", "model_name", "block_size", "additional_salt", "lora_name", "dp_rank":
        name = f"kv_events_{field}"
        if s.values.get(name):
            value = int(s.matching(name, r"\d{1,9}", "a number")) if field in ("block_size", "dp_rank") else s.values[name]
            args.append(f"--{name.replace('_', '-')}={value}")
    if "kv_events_queue_capacity" in s.values:
        asked = int(s.matching("kv_events_queue_capacity", r"\d{1,18}", "a number"))
        capacity = min(max(asked, 4096), 1 << 24) if asked else 1 << 24  # Mooncake's 0 has no limit
        if capacity != asked:
            warn(f"using {capacity} for kv_events_queue_capacity, which must be from 4096 to {1 << 24}")
        args.append(f"--kv-events-queue={capacity}")
    return args if s.on("kv_events_emit_legacy_compat") else [*args, "--kv-events-no-legacy"]


def translate(given: Mapping[str, str], load: Callable[[str], object], warn: Callable[[str], None]) -> list[str]:
    """Returns the arguments for the settings that the user has given. load reads a YAML file."""
    s = _Settings(given)
    for name in given:
        if name in _UNSUPPORTED and s.values[name] != _UNSUPPORTED[name][0]:
            warn(f"ignoring {name}: {_UNSUPPORTED[name][1]}")
    return _listeners(s) + _election(s) + _policy(s, warn) + _tenants(s, load, warn) + _events(s, given, warn)
