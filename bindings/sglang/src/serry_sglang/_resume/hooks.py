"""The private parts of SGLang that the features for the proxy rely on."""

from _serry_plugin.features import Feature
from _serry_plugin.source import Hook

_RESPONSES = "entrypoints/openai/serving_responses.py"
_MANAGER = "managers/tokenizer_manager.py"
_REQUEST = "managers/req.py"
_STREAMER = "managers/scheduler_components/output_streamer.py"
_RESULTS = "managers/scheduler_components/batch_result_processor.py"
_UPDATER = "managers/scheduler_components/weight_updater.py"
_SCHEDULER = "managers/scheduler.py"
_DECODE = "disaggregation/decode.py"

_REPORTS_HOOKS = (
    Hook("entrypoints/http_server.py", "health_generate", uses="app"),
)
REPORTS = Feature(
    "reports",
    "The proxy takes this instance for one without the plugin",
    {"sglang.srt.entrypoints.http_server": "server.patch_app"},
    _REPORTS_HOOKS,
)

_HEALTH_HOOKS = (
    Hook("entrypoints/http_server.py", "lifespan", uses="openai_serving_completion"),
    Hook("entrypoints/http_server.py", "health_generate", uses="gracefully_exit server_status Starting"),
    Hook("managers/detokenizer_manager.py", "DetokenizerManager.__init__", "self server_args port_args"),
    Hook("managers/detokenizer_manager.py", "DetokenizerManager.event_loop", uses="_request_dispatcher"),
    Hook("server_args.py", "PortArgs", uses="instance_id"),
    Hook("utils/aio_rwlock.py", "RWLock", uses="_waiting_writers"),
    Hook(_MANAGER, "TokenizerManager.init_ipc_channels", "self port_args"),
    Hook(_MANAGER, "TokenizerManager.generate_request", uses="is_pause model_update_lock"),
    Hook(_SCHEDULER, "Scheduler.init_ipc_channels", "self port_args", "get_parallel"),
    Hook(_SCHEDULER, "Scheduler.event_loop_overlap", uses="ingest_requests pause_state paused"),
    Hook(_SCHEDULER, "Scheduler._process_input_request", "self recv_req"),
    Hook(_SCHEDULER, "Scheduler.init_weight_updater", uses="weight_updater"),
    Hook(_UPDATER, "SchedulerWeightUpdaterManager", uses="offload_tags"),
)
HEALTH = Feature(
    "health",
    "The proxy cannot tell a pause or a drain from a failure",
    {
        "sglang.srt.managers.detokenizer_manager": "health.patch_detokenizer",
        "sglang.srt.managers.scheduler": "health.patch_scheduler",
        "sglang.srt.managers.tokenizer_manager": "health.patch_manager",
    },
    _HEALTH_HOOKS,
    needs="reports",
)

_CRASHES_HOOKS = (
    Hook(_MANAGER, "TokenizerManager.dump_requests_before_crash", "self"),
    Hook(_MANAGER, "TokenizerManager", uses="tokenizer_ipc_name get_serving"),
)
CRASHES = Feature(
    "crashes",
    "After an exception in a rank, streams wait until SGLang has written its dumps",
    {"sglang.srt.managers.tokenizer_manager": "crashes.patch_manager"},
    _CRASHES_HOOKS,
)

_STREAMS_HOOKS = (
    Hook("entrypoints/http_server.py", "lifespan", uses="openai_serving_responses"),
    Hook("entrypoints/openai/serving_base.py", "OpenAIServingBase.handle_request", uses="_convert_to_internal_request"),
    Hook(_RESPONSES, "OpenAIServingResponses.__init__", uses="response_store"),
    Hook(_RESPONSES, "OpenAIServingResponses._is_response_id_active", "self response_id", "_active_stream_owners"),
    Hook("lora/lora_registry.py", "LoRARegistry.register", "self lora_ref"),
    Hook("lora/lora_registry.py", "LoRARegistry.__init__", "self lora_paths"),
    Hook(_MANAGER, "TokenizerManager.init_model_config", "self", "model_config"),
    Hook(_MANAGER, "TokenizerManager.generate_request", "self obj request", "_send_one_request _handle_batch_request"),
    Hook(_MANAGER, "TokenizerManager._send_one_request", "self tokenized_obj", "_skip_dispatch_if_aborted"),
    Hook(_MANAGER, "TokenizerManager._send_batch_request", "self tokenized_objs", "_drop_aborted_before_dispatch"),
    Hook(_MANAGER, "TokenizerManager._skip_dispatch_if_aborted", uses="abort_sent rid_to_state"),
    Hook(_MANAGER, "TokenizerManager._coalesce_streaming_chunks", "self out_list rid"),
    Hook(_MANAGER, "TokenizerManager._stream_one_response", uses="incremental_streaming_output"),
    Hook(_MANAGER, "TokenizerManager._handle_batch_output", uses="update_request_stats update_request_meta_info append_text output_ids"),
    Hook(_MANAGER, "TokenizerManager.update_request_meta_info", "self meta_info state customized_info index"),
    Hook(_MANAGER, "ReqState", uses="output_token_logprobs output_top_logprobs output_token_ids_logprobs"),
    Hook(_MANAGER, "ReqState", uses="input_token_logprobs input_top_logprobs input_token_ids_logprobs"),
    Hook(_MANAGER, "ReqState.get_text", "self"),
    Hook("managers/io_struct.py", "TokenizedGenerateReqInput", uses="custom_logit_processor input_embeds positional_embed_overrides"),
    Hook("managers/io_struct.py", "TokenizedGenerateReqInput", uses="session_params return_hidden_states return_routed_experts lora_id"),
    Hook("managers/io_struct.py", "TokenizedGenerateReqInput", uses="return_indexer_topk return_sampling_mask require_reasoning"),
    Hook("managers/io_struct.py", "TokenizedGenerateReqInput", uses="return_flat_raw_top_logprobs mm_inputs bidir_prefix_len"),
    Hook("managers/scheduler.py", "Scheduler._add_request_to_queue", "self req", "disagg_decode_prealloc_queue disaggregation_mode"),
    Hook("managers/scheduler.py", "Scheduler._finish_generate_request", uses="process_req_with_grammar _add_request_to_queue"),
    Hook("managers/scheduler.py", "Scheduler._handle_generate_request", uses="init_req_max_new_tokens max_req_input_len"),
    Hook(_REQUEST, "Req.__init__", uses="origin_input_ids_unpadded output_ids send_token_offset input_logprob_sent to_finish"),
    Hook(_REQUEST, "Req.reset_for_retract", uses="is_retracted retracted_stain"),
    Hook(_REQUEST, "Req.set_finish_with_abort", "self error_msg"),
    Hook(_RESULTS, "SchedulerBatchResultProcessor._maybe_update_reasoning_tokens", "self req next_token_id"),
    Hook(_STREAMER, "_GenerationStreamAccumulator.accept", "self", "customized_info output_reqs send_token_offset"),
    Hook("sampling/penalties.py", "PenaltyStatePool.reset_history", uses="output_ids"),
    Hook("sampling/sampling_params.py", "SamplingParams", uses="custom_params beam_width sampling_seed structural_tag"),
    Hook(_REQUEST, "Req._check_token_based_finish", "self new_accepted_tokens", "ignore_eos ignored_stop_token_len"),
    Hook("utils/weight_versions.py", "record_weight_version_events", uses="weight_version_events WeightVersionEvent"),
    Hook("utils/weight_versions.py", "compute_weight_version_spans", "events current_version num_output_tokens", "old_version"),
)
STREAMS = Feature(
    "streams",
    "The streams of this instance end with it",
    {
        "sglang.srt.entrypoints.harmony_utils": "server.patch_clock",
        "sglang.srt.entrypoints.openai.serving_base": "server.patch_rendering",
        "sglang.srt.entrypoints.openai.serving_responses": "server.patch_responses",
        "sglang.srt.lora.lora_registry": "identity.patch_registry",
        "sglang.srt.managers.scheduler": "scheduler.patch_scheduler",
        "sglang.srt.managers.scheduler_components.output_streamer": "scheduler.patch_streamer",
        "sglang.srt.managers.tokenizer_manager": "frontend.patch_manager identity.patch_manager",
        "transformers.utils.chat_template_utils": "server.patch_clock",
    },
    _STREAMS_HOOKS,
    needs="reports versions",
)

_PAIR_STREAMS_HOOKS = (
    Hook(_REQUEST, "Req.build_rebootstrap_payload", uses="origin_input_ids output_ids"),
    Hook(_DECODE, "DecodePreallocQueue.add", "self req is_retracted is_rebootstrap"),
    Hook(_DECODE, "DecodePreallocQueue._submit_prefill_recompute", "self decode_req"),
    Hook("disaggregation/decode_schedule_batch_mixin.py", "ScheduleBatchDisaggregationDecodeMixin.process_prebuilt", uses="current_token"),
)
PAIR_STREAMS = Feature(
    "pair_streams",
    "The streams of a decoder end with it",
    {
        "sglang.srt.disaggregation.decode": "scheduler.patch_decode_queue",
        "sglang.srt.disaggregation.decode_schedule_batch_mixin": "scheduler.patch_prebuilt",
    },
    _PAIR_STREAMS_HOOKS,
    needs="streams",
)

_QUEUE_ORDER_HOOKS = (
    Hook("managers/schedule_policies/planner.py", "SchedulePlanner.calc_priority", "self waiting"),
    Hook(_SCHEDULER, "Scheduler.request_lists", uses="disagg_prefill_bootstrap_queue disagg_decode_prealloc_queue"),
    Hook(_DECODE, "SchedulerDisaggregationDecodeMixin._get_new_prebuilt_batch", uses="waiting_queue reorder"),
    Hook(_DECODE, "DecodePreallocQueue.move_preallocated", uses="queue items reorder"),
    Hook("managers/scheduler_components/request_list.py", "IndexedReqList.req_of", "self item"),
)
QUEUE_ORDER = Feature(
    "queue_order",
    "A continuation waits behind new requests",
    {
        "sglang.srt.managers.schedule_policies.planner": "queueing.patch_planner",
        "sglang.srt.managers.scheduler": "queueing.patch_scheduler",
    },
    _QUEUE_ORDER_HOOKS,
    needs="streams",
)

FEATURES = (REPORTS, HEALTH, CRASHES, STREAMS, PAIR_STREAMS, QUEUE_ORDER)
