"""The private parts of SGLang that the repairs of elastic expert parallelism rely on."""

from _serry_plugin.features import Feature
from _serry_plugin.source import Hook

_CONTROLLER = "managers/data_parallel_controller.py"
_TRANSFERS = "disaggregation/common/conn.py"
_RUNNER = "model_executor/model_runner.py"
_UPDATER = "eplb/expert_location_updater.py"

_ELASTIC_REQUESTS_HOOKS = (
    Hook(_CONTROLLER, "DataParallelController.init_dispatcher", "self", "_request_dispatcher update_active_ranks"),
    Hook(_CONTROLLER, "DataParallelController.update_active_ranks", "self ranks", "status"),
    Hook(_CONTROLLER, "DataParallelController.maybe_external_dp_rank_routing", "self req", "sock_send workers routed_dp_rank"),
    Hook(_CONTROLLER, "DataParallelController.round_robin_scheduler", "self req", "sock_send workers _routable_workers"),
    Hook(_CONTROLLER, "DataParallelController._abort_undispatchable", "self recv_req message", "send_to_tokenizer AbortReq"),
    Hook("managers/communicator.py", "FanOutCommunicator.set_fan_out", "self fan_out live_senders", "_live_senders"),
    Hook("managers/tokenizer_control_mixin.py", "TokenizerControlMixin.init_communicators", uses="_control_communicator_by_type"),
    Hook("managers/tokenizer_manager.py", "TokenizerManager.update_active_ranks", "self ranks", "_dispatch_to_scheduler"),
    Hook("managers/tokenizer_manager.py", "TokenizerManager._handle_abort_req", uses="rid_to_state finished_reason"),
    Hook("managers/tokenizer_manager.py", "TokenizerManager._validate_routed_dp_rank", uses="elastic_worker_count"),
    Hook(
        "managers/tokenizer_manager.py",
        "TokenizerManager._handle_update_weights_from_disk_req_output",
        "self recv_obj",
        "model_update_expected_workers model_update_tmp model_update_result",
    ),
    Hook("managers/scheduler.py", "Scheduler.on_idle", "self"),
    Hook("managers/scheduler.py", "Scheduler._record_scheduler_state_for_paused_engine", "self"),
    Hook(
        "managers/scheduler.py",
        "Scheduler._maybe_report_active_ranks",
        "self",
        "attn_dp_enabled active_ranks_cpu collapse_physical_rank_status attn_replica_size ipc_channels _publish_pending_elastic_scale",
    ),
    Hook(_RUNNER, "ModelRunner._elastic_global_rank", "self"),
)
ELASTIC_REQUESTS = Feature(
    "elastic_requests",
    "With elastic expert parallelism, the requests of a lost rank hang",
    {
        "sglang.srt.managers.data_parallel_controller": "controller.patch_controller",
        "sglang.srt.managers.scheduler": "reports.patch_scheduler",
        "sglang.srt.managers.tokenizer_manager": "reports.patch_manager",
    },
    _ELASTIC_REQUESTS_HOOKS,
)

_ELASTIC_EXPERTS_HOOKS = (
    Hook("elastic_ep/elastic_ep.py", "clear_expert_map_inbox", "group_rank"),
    Hook("elastic_ep/expert_map_repair.py", "local_relabelled_logicals", "old_p2l new_p2l", "num_local ep_rank"),
    Hook(_RUNNER, "ModelRunner.post_capture_elastic_ep_recover", "self", "broadcast_global_expert_location_metadata"),
    Hook(_RUNNER, "ModelRunner._reload_relabelled_expert_weights", "self layers"),
    Hook(_RUNNER, "ModelRunner._elastic_global_rank", "self"),
    Hook(
        _RUNNER,
        "ModelRunner._maybe_rebalance_after_rank_fault",
        "self output forward_batch pp_proxy_tensors",
        "maybe_rebalance_after_rank_fault eplb_manager _forward_raw",
    ),
    Hook(_UPDATER, "_update_expert_weights_raw", uses="update_expert_weights_single_layer get_world_size"),
    Hook(_UPDATER, "update_expert_weights_single_layer", uses="num_gpu_per_node world_size"),
)
ELASTIC_EXPERTS = Feature(
    "elastic_experts",
    "No rank may be recovered, and two losses in one step can give wrong answers",
    {
        "sglang.srt.eplb.expert_location_updater": "experts.patch_updater",
        "sglang.srt.model_executor.model_runner": "experts.patch_runner",
    },
    _ELASTIC_EXPERTS_HOOKS,
)

_ELASTIC_PAIRS_HOOKS = (
    Hook(_TRANSFERS, "CommonKVManager._sync_bootstrap_port_across_nodes", "self local_port"),
    Hook(_TRANSFERS, "CommonKVReceiver._check_waiting_timeout", "self", "init_time waiting_timeout invalidate_cached_bootstrap_infos"),
    Hook(_TRANSFERS, "CommonKVReceiver._get_bootstrap_info_from_server", "self prefill_dp_rank prefill_cp_rank target_tp_rank"),
    Hook(_TRANSFERS, "CommonKVReceiver", uses="bootstrap_infos conclude_state target_cp_ranks target_tp_ranks target_pp_ranks"),
)
ELASTIC_PAIRS = Feature(
    "elastic_pairs",
    "The replacement of a prefiller's rank stops its group",
    {"sglang.srt.disaggregation.common.conn": "replacements.patch_transfers"},
    _ELASTIC_PAIRS_HOOKS,
)

_ELASTIC_HOST_CACHE_HOOKS = (
    Hook("mem_cache/hicache_auto_size.py", "auto_size_hicache", uses="contextmanager distributed barrier all_reduce"),
)
ELASTIC_HOST_CACHE = Feature(
    "elastic_host_cache",
    "A replacement with HiCache, or in a decoder, stops its group",
    {"sglang.srt.mem_cache.hicache_auto_size": "replacements.patch_host_cache"},
    _ELASTIC_HOST_CACHE_HOOKS,
)

FEATURES = (ELASTIC_REQUESTS, ELASTIC_EXPERTS, ELASTIC_PAIRS, ELASTIC_HOST_CACHE)
