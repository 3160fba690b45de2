"""The private parts of SGLang that the record of the weights relies on."""

from _serry_plugin.features import Feature
from _serry_plugin.source import Hook

_UPDATER = "managers/scheduler_components/weight_updater.py"
_COMMIT = "DecodeTransferQueue._commit_transfer_to_req"
_UPDATES = {
    "begin_weight_update": "_session",
    "update_weights_from_distributed": "_session",
    "update_weights_from_tensor": "_session",
    "plugin_weight_update": "_session",
    "end_weight_update": "_session",
    "update_weights_from_ipc": "",
    "update_weights_from_disk": "model_path load_format weight_version",
    "release_memory_occupation": "offload_tags",
    "check_weights": "action",
}

_VERSIONS_HOOKS = (
    *(Hook(_UPDATER, f"SchedulerWeightUpdaterManager.{name}", "self recv_req", uses) for name, uses in _UPDATES.items()),
    Hook(_UPDATER, "SchedulerWeightUpdaterManager.__post_init__", "self"),
    Hook(_UPDATER, "SchedulerWeightUpdaterManager", uses="tp_worker record_weight_version_change"),
    Hook("managers/scheduler.py", "Scheduler.record_weight_version_change", "self new_version", "get_serving weight_version"),
    Hook("model_executor/model_runner.py", "ModelRunner.update_model_fields", uses="load_config"),
)
VERSIONS = Feature(
    "versions",
    "Updates of the weights go unnoticed",
    {
        "sglang.srt.managers.scheduler": "updates.patch_scheduler",
        "sglang.srt.managers.scheduler_components.weight_updater": "updates.patch_updater",
    },
    _VERSIONS_HOOKS,
)

_PAIR_VERSIONS_HOOKS = (
    Hook("disaggregation/utils.py", "MetadataBuffers.set_buf", "self req", "cached_tokens metadata_buffer_index"),
    Hook("disaggregation/decode.py", _COMMIT, "self decode_req", "metadata_buffers metadata_buffer_index"),
    Hook("disaggregation/decode.py", _COMMIT, uses="_is_fake_transfer prepare_abort kv_receiver clear"),
)
PAIR_VERSIONS = Feature(
    "pair_versions",
    "During an update, a pair can answer from two versions of the weights",
    {
        "sglang.srt.disaggregation.utils": "pairs.patch_buffers",
        "sglang.srt.disaggregation.decode": "pairs.patch_decoder",
    },
    _PAIR_VERSIONS_HOOKS,
    needs="versions",
)

FEATURES = (VERSIONS, PAIR_VERSIONS)
