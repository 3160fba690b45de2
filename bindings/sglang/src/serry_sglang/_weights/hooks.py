"""The private parts of SGLang that weight updates rely on."""

from _serry_plugin.features import Feature
from _serry_plugin.source import Hook

_CONTROL = "managers/tokenizer_control_mixin.py"
_EPLB = "eplb/eplb_manager.py"
_LOADER = "model_loader/loader.py"
_MANAGER = "managers/tokenizer_manager.py"
_RUNNER_UPDATER = "model_executor/model_runner_components/weight_updater.py"
_UPDATER = "managers/scheduler_components/weight_updater.py"

_WEIGHT_UPDATES_HOOKS = (
    Hook(_CONTROL, "TokenizerControlMixin.plugin_weight_update", "self obj request", "plugin_weight_update_communicator mm_processor"),
    Hook(_CONTROL, "TokenizerControlMixin._update_weight_version_if_provided", "self weight_version"),
    Hook(_MANAGER, "TokenizerManager.auto_create_handle_loop", "self", "event_loop asyncio_tasks"),
    Hook(_MANAGER, "TokenizerManager.pause_generation", "self obj", "is_pause"),
    Hook(_MANAGER, "TokenizerManager.continue_generation", "self obj"),
    Hook(_UPDATER, "SchedulerWeightUpdaterManager", uses="tp_worker scheduler flush_cache offload_tags _session _plugin_state"),
    Hook(_UPDATER, "SchedulerWeightUpdaterManager.__post_init__", "self", "tp_cpu_group"),
    Hook(
        _UPDATER,
        "SchedulerWeightUpdaterManager.plugin_weight_update",
        "self recv_req",
        "handler payload load_rejection wait_for_launched_forward record_weight_version_after_update",
    ),
    Hook(_RUNNER_UPDATER, "WeightUpdater", uses="weight_scope device model_config get_model"),
    Hook(_RUNNER_UPDATER, "WeightUpdater.begin_weight_update", "self", "restore_weights_before_loading"),
    Hook(_RUNNER_UPDATER, "WeightUpdater.end_weight_update", "self", "run_post_load postprocess_weights"),
    Hook(_RUNNER_UPDATER, "WeightUpdater.update_weights_from_disk", "self model_path load_format", "set_default_torch_dtype"),
    Hook(_LOADER, "DefaultModelLoader.load_weights_only", "model weights target_device", "validate_complete"),
    Hook("managers/scheduler.py", "Scheduler.__init__", uses="enable_hicache_storage enable_lmcache enable_unified_cache_external_linker"),
    Hook("runtime_context.py", "is_control_broadcast_local"),
)
WEIGHT_UPDATES = Feature(
    "weight_updates",
    "This instance takes no versions from serry.weights",
    {
        "sglang.srt.managers.scheduler_components.weight_updater": "scheduler.patch_updater",
        "sglang.srt.managers.tokenizer_manager": "frontend.patch_manager",
    },
    _WEIGHT_UPDATES_HOOKS,
    needs="versions",
)

_PAIR_UPDATES_HOOKS = (
    Hook(_MANAGER, "TokenizerManager.pause_generation", uses="tokenizer_ipc_name _pause_continue_through_router"),
    Hook("managers/scheduler.py", "Scheduler.abort_request", "self recv_req", "request_lists abort_message"),
    Hook("managers/scheduler_components/request_list.py", "ListKind", uses="WAITING DECODING PREFILL_LAUNCHED PD_HELD"),
    Hook("managers/scheduler_components/request_list.py", "ListKind", uses="PD_BOOTSTRAP PD_PREALLOC PD_RECEIVING"),
)
PAIR_UPDATES = Feature(
    "pair_updates",
    "A prefiller or a decoder takes a version only while it has no KV transfers",
    {},
    _PAIR_UPDATES_HOOKS,
    needs="weight_updates",
)

_ELASTIC_WEIGHTS_HOOKS = (
    Hook(_EPLB, "reload_missing_expert_weights", "missing_logical_experts", "expert_backup_client update_weights_from_disk_callable"),
    Hook(_EPLB, "update_expert_location_with_recovery", uses="reload_missing_expert_weights"),
    Hook("model_executor/model_runner.py", "ModelRunner.post_capture_elastic_ep_recover", "self"),
    Hook("model_executor/model_runner.py", "ModelRunner._initialize_elastic_ep_joiner", "self", "is_ep_offset_joiner"),
    Hook("model_executor/model_runner.py", "ModelRunner._elastic_global_rank", "self"),
    Hook("model_executor/model_runner.py", "ModelRunner._reload_relabelled_expert_weights", uses="reload_missing_expert_weights"),
    Hook("distributed/utils.py", "get_global_tcp_store"),
    Hook(_RUNNER_UPDATER, "WeightUpdater.update_weights_from_disk", "self model_path load_format"),
)
ELASTIC_WEIGHTS = Feature(
    "elastic_weights",
    "No rank may be recovered, and after an update an elastic group can load old experts",
    {
        "sglang.srt.eplb.eplb_manager": "elastic.patch_reload",
        "sglang.srt.model_executor.model_runner": "elastic.patch_runner",
    },
    _ELASTIC_WEIGHTS_HOOKS,
    needs="versions",
)

FEATURES = (WEIGHT_UPDATES, PAIR_UPDATES, ELASTIC_WEIGHTS)
