"""The features of the plugin, and the private parts of vLLM that each relies on."""

from __future__ import annotations

import pathlib

from _serry_plugin.features import Feature
from _serry_plugin.source import Hook

TESTED = "0.32 to 0.36"

_OUTPUTS = "v1/engine/output_processor.py"
_GRAMMARS = "v1/structured_output/__init__.py"
_MEDIA = "multimodal/media/connector.py"
_BUDGETS = "v1/sample/thinking_budget_state.py"
_CONNECTORS = "distributed/kv_transfer/kv_connector/v1"
_V1_RUNNER = "v1/worker/gpu_model_runner.py"

_REPORTS_HOOKS = (
    Hook("entrypoints/launchers/app.py", "build_app", uses="init_entrypoints_middleware"),
    Hook("entrypoints/serve/middleware/register.py", "init_entrypoints_middleware", "args app"),
)
REPORTS = Feature(
    "reports",
    "The proxy takes this instance for one without the plugin",
    {"vllm.entrypoints.launchers.app": "server.patch_app"},
    _REPORTS_HOOKS,
)

_HEALTH_HOOKS = (
    Hook("entrypoints/generate/api_router.py", "init_generate_state", "engine_client state"),
    Hook("v1/engine/async_llm.py", "AsyncLLM.__init__", uses="_client_count engine_core engine_ranks_managed"),
    Hook("v1/engine/core_client.py", "AsyncMPClient.call_utility_all_async", "self method"),
    Hook("v1/engine/core.py", "EngineCore.is_scheduler_paused", "self"),
    Hook(_OUTPUTS, "OutputProcessor.has_unfinished_requests", "self"),
    Hook("v1/engine/async_llm.py", "AsyncLLM.check_health", uses="errored"),
)
HEALTH = Feature(
    "health",
    "The proxy sees no pause, and finds a hang only by probes",
    {"vllm.entrypoints.generate.api_router": "health.patch_app_state"},
    _HEALTH_HOOKS,
    needs="reports",
)

_KV_WAITS_HOOKS = (
    Hook("v1/core/sched/scheduler.py", "Scheduler", uses="requests WAITING_FOR_REMOTE_KVS finished_recving_kv_req_ids"),
    Hook("v1/engine/core.py", "EngineCore.__init__", uses="scheduler"),
)
KV_WAITS = Feature(
    "kv_waits",
    "With a KV connector, heartbeats cannot tell a queue from a lost transfer",
    {"vllm.v1.engine.core": "waits.patch_core"},
    _KV_WAITS_HOOKS,
    needs="health",
)

_VERSIONS_HOOKS = (
    Hook("v1/engine/async_llm.py", "AsyncLLM.__init__", "self vllm_config"),
    Hook("v1/engine/async_llm.py", "AsyncLLM.add_lora", "self lora_request"),
    Hook(_OUTPUTS, "RequestState.track_weight_version", "self weight_version"),
    Hook("v1/engine/core.py", "EngineCore._attach_weight_version", "self outputs", "weight_version"),
    Hook("v1/engine/core.py", "EngineCore.set_weight_version", "self weight_version"),
    Hook("v1/engine/core.py", "EngineCore.collective_rpc", "self method"),
    Hook("v1/engine/core.py", "EngineCore.add_request"),
    Hook("v1/engine/core.py", "EngineCore.sleep", "self level"),
)
VERSIONS = Feature(
    "versions",
    "Updates of the weights go unnoticed, so a pair can mix two versions",
    {
        "vllm.v1.engine.async_llm": "identity.patch_llm",
        "vllm.v1.engine.output_processor": "versions.patch_output_processor",
        "vllm.v1.engine.core": "versions.patch_core",
    },
    _VERSIONS_HOOKS,
)

_STORE_KEYS_HOOKS = (
    Hook("v1/engine/core.py", "EngineCore.add_lora", "self lora_request"),
    Hook("v1/core/sched/scheduler.py", "Scheduler.reset_prefix_cache", "self", "kv_cache_manager"),
    Hook("v1/core/sched/scheduler.py", "Scheduler.__init__", "self vllm_config"),
    Hook("v1/worker/worker_base.py", "WorkerBase.__init__", "self vllm_config"),
    Hook("config/cache.py", "CacheConfig", uses="kv_cache_layout prefix_caching_hash_algo"),
)
STORE_KEYS = Feature(
    "store_keys",
    "Give a MooncakeStoreConnector a cache_prefix for each model and version, or they answer wrongly",
    {
        "vllm.distributed.kv_transfer.kv_connector.v1.mooncake.store.scheduler": "store.patch_scheduler",
        "vllm.distributed.kv_transfer.kv_connector.v1.mooncake.store.worker": "store.patch_worker",
        "vllm.distributed.kv_transfer.kv_connector.v1.mooncake_store.scheduler": "store.patch_scheduler",
        "vllm.distributed.kv_transfer.kv_connector.v1.mooncake_store.worker": "store.patch_worker",
        "vllm.v1.core.sched.scheduler": "store.patch_prefix_cache",
        "vllm.v1.engine.core": "store.patch_core",
        "vllm.v1.worker.worker_base": "store.patch_worker_base",
    },
    _STORE_KEYS_HOOKS,
    needs="versions",
)

STORE_PROMPTS = Feature(
    "store_prompts",
    "With save_decode_cache, the store spreads a conversation over its owners",
    {
        "vllm.distributed.kv_transfer.kv_connector.v1.mooncake.store.worker": "prompts.patch_sender",
        "vllm.distributed.kv_transfer.kv_connector.v1.mooncake_store.worker": "prompts.patch_sender",
    },
    (),
)

STORE_START = Feature(
    "store_start",
    "The instance cannot start while the store's master is away",
    {
        "vllm.distributed.kv_transfer.kv_connector.v1.mooncake.store.worker": "connectors.patch_store_worker",
        "vllm.distributed.kv_transfer.kv_connector.v1.mooncake_store.worker": "connectors.patch_store_worker",
    },
    (),
)

CONNECTOR_EVENTS = Feature(
    "connector_events",
    "With KV events, a store inside a MultiConnector leaks memory for each block that it saves",
    {"vllm.distributed.kv_transfer.kv_connector.v1.multi_connector": "connectors.patch_multi_connector"},
    (
        Hook(f"{_CONNECTORS}/multi_connector.py", "MultiConnector.__init__", uses="_connectors"),
        Hook(f"{_CONNECTORS}/base.py", "KVConnectorBase_V1.get_kv_connector_kv_cache_events", "self"),
    ),
)

_CONNECTOR_METRICS_HOOKS = (
    Hook(f"{_CONNECTORS}/multi_connector.py", "MultiKVConnectorPromMetrics.observe", "self transfer_stats_data", "_prom_metrics"),
)
CONNECTOR_METRICS = Feature(
    "connector_metrics",
    "A MultiConnector may need --disable-log-stats",
    {"vllm.distributed.kv_transfer.kv_connector.v1.multi_connector": "store.patch_multi_connector"},
    _CONNECTOR_METRICS_HOOKS,
)

_STREAMS_HOOKS = (
    Hook("entrypoints/generate/api_router.py", "init_generate_state", "engine_client state", "openai_serving_responses"),
    Hook("entrypoints/openai/parser/harmony_utils.py", "get_system_message", uses="datetime now"),
    Hook("renderers/base.py", "_SwappableExecutor.submit"),
    Hook(_MEDIA, "MediaConnector.load_from_url", "self url media_io", "load_bytes _load_file_url"),
    Hook(_MEDIA, "MediaConnector.load_from_url_async", "self url media_io", "load_bytes _load_file_url"),
    Hook(_MEDIA, "MediaConnector._load_file_url", uses="load_file"),
    Hook("v1/engine/async_llm.py", "AsyncLLM._run_output_handler", uses="process_outputs weight_version"),
    Hook("outputs.py", "RequestOutput.add", "self next_output aggregate"),
    Hook(_OUTPUTS, "RequestOutputCollector.put", "self output", "ready add"),
    Hook("sampling_params.py", "SamplingParams", uses="logit_bias min_p structured_outputs thinking_token_budget watermarking"),
    Hook("entrypoints/openai/responses/serving.py", "OpenAIServingResponses.responses_full_generator", uses="response_store"),
    Hook("v1/engine/async_llm.py", "AsyncLLM.generate", "self prompt sampling_params request_id", "add_request get_nowait get"),
    Hook("v1/engine/async_llm.py", "AsyncLLM.generate", uses="GracefulHTTPError lora_request"),
    Hook("v1/engine/async_llm.py", "AsyncLLM._add_request", uses="output_processor add_request add_request_async"),
    Hook(_OUTPUTS, "OutputProcessor.add_request", "self request prompt parent_req request_index queue", "request_states external_req_id"),
    Hook(_OUTPUTS, "OutputProcessor.process_outputs", "self engine_core_outputs", "queue request_outputs is_prefilling tracing_enabled"),
    Hook(_OUTPUTS, "RequestState._new_completion_output", uses="logprobs_processor logprobs"),
    Hook("v1/engine/__init__.py", "EngineCoreRequest", uses="abort_immediately external_req_id sampling_params"),
    Hook("v1/engine/core.py", "EngineCore.preprocess_add_request", "self request", "from_engine_core_request"),
    Hook("v1/request.py", "Request.__init__", uses="max_tokens prefill_stats structured_output_request"),
    Hook("v1/request.py", "Request.from_engine_core_request", "cls request block_hasher"),
    Hook("v1/request.py", "Request.append_output_token_ids", "self token_ids", "update_block_hashes"),
    # The V2 model runner takes a new request's output from the scheduler, and derives its random numbers from the position.
    Hook("v1/worker/gpu/model_runner.py", "GPUModelRunner.add_requests", uses="prefill_token_ids prompt_len"),
    Hook("v1/worker/gpu/sample/gumbel.py", "gumbel_sample", uses="seed pos"),
    Hook(_OUTPUTS, "RequestState.track_weight_version", uses="weight_version_starts"),
)
STREAMS = Feature(
    "streams",
    "Only plain text survives this instance",
    {
        "transformers.utils.chat_template_utils": "rendering.patch_clock",
        "vllm.entrypoints.openai.parser.harmony_utils": "rendering.patch_clock",
        "vllm.entrypoints.openai.responses.serving": "responses.patch_status",
        "vllm.multimodal.media.connector": "rendering.patch_media",
        "vllm.renderers.base": "rendering.patch_executor",
        "vllm.v1.engine.async_llm": "frontend.patch_generate",
        "vllm.v1.engine.output_processor": "frontend.patch_output_processor steps.patch_versions",
        "vllm.v1.engine.core": "core.patch_core",
        "vllm.v1.worker.gpu_input_batch": "runner.patch_batch",
        "vllm.v1.worker.gpu_model_runner": "runner.patch_runner",
    },
    _STREAMS_HOOKS,
    needs="reports versions",
)

_GRAMMARS_HOOKS = (
    Hook("config/structured_outputs.py", "StructuredOutputsConfig", uses="disable_any_whitespace enable_in_reasoning"),
    Hook("config/structured_outputs.py", "StructuredOutputsConfig", uses="disable_additional_properties"),
    Hook(_GRAMMARS, "StructuredOutputManager.accept_tokens", "self request new_token_ids", "grammar reasoning_ended"),
    Hook("v1/structured_output/request.py", "StructuredOutputRequest", uses="_grammar reasoning_ended reasoner Future"),
    Hook("v1/engine/core.py", "EngineCore.preprocess_add_request", uses="grammar_init"),
)
GRAMMARS = Feature(
    "grammars",
    "Streams with structured output end with this instance",
    {},
    _GRAMMARS_HOOKS,
    needs="streams",
)

_THINKING_BUDGETS_HOOKS = (
    Hook(_BUDGETS, "ThinkingBudgetStateHolder.sync_batch", "self batch_update", "added moved _state"),
    Hook(_BUDGETS, "ThinkingBudgetStateHolder._update_think_state", "self state", "scan_offset think_start_token_ids think_end_token_ids"),
)
THINKING_BUDGETS = Feature(
    "thinking_budgets",
    "Streams with a thinking budget end with this instance",
    {"vllm.v1.sample.thinking_budget_state": "runner.patch_thinking_budget"},
    _THINKING_BUDGETS_HOOKS,
    needs="streams",
)

_QUEUE_ORDER_HOOKS = (
    Hook("v1/core/sched/scheduler.py", "Scheduler.add_request", "self request"),
    Hook("v1/core/sched/scheduler.py", "Scheduler", uses="waiting prepend_request remove_requests num_preemptions arrival_time"),
)
QUEUE_ORDER = Feature(
    "queue_order",
    "A continuation waits behind new requests",
    {"vllm.v1.core.sched.scheduler": "queueing.patch_scheduler"},
    _QUEUE_ORDER_HOOKS,
    needs="streams",
)

_V1_HOOKS = (
    Hook(_V1_RUNNER, "GPUModelRunner._update_states", "self scheduler_output", "scheduled_new_reqs generator input_batch add_request"),
    Hook("v1/worker/gpu_input_batch.py", "InputBatch.add_request", "self request", "output_token_ids generators"),
    Hook("v1/sample/sampler.py", "Sampler.sample", uses="topk_topp_sampler generators"),
)


def _store_folder(root: pathlib.Path) -> str:
    """The connector's folder has been renamed since vLLM 0.32."""
    return f"{_CONNECTORS}/mooncake_store" if (root / _CONNECTORS / "mooncake_store").exists() else f"{_CONNECTORS}/mooncake/store"


def _prompts_hooks(folder: str) -> tuple[Hook, ...]:
    worker, save = f"{folder}/worker.py", "KVCacheStoreSendingThread._handle_request"
    return (
        Hook(worker, save, "self req_meta", "_saved_offset token_len_chunk lcm_block_size block_hashes"),
        Hook(worker, save, uses="token_databases group_participates process_tokens"),
        Hook(worker, save, uses="store_layout local_shard_ids key_for"),
        Hook(worker, "KVTransferThread.__init__", "self store"),
    )


def _store_hooks(folder: str) -> tuple[Hook, ...]:
    worker, scheduler = f"{folder}/worker.py", f"{folder}/scheduler.py"
    match = "MooncakeStoreScheduler.get_num_new_matched_tokens"
    return (
        Hook(worker, "MooncakeStoreWorker.__init__", "self vllm_config", "kv_connector_extra_config KeyMetadata"),
        Hook(worker, "LookupKeyClient.lookup", "self req_id num_tokens block_hashes"),
        Hook(scheduler, "MooncakeStoreScheduler.__init__", "self vllm_config", "client"),
        Hook(scheduler, match, "self request num_computed_tokens", "client lookup block_hashes"),
        Hook(scheduler, "MooncakeStoreScheduler.build_connector_meta", "self scheduler_output", "finished_req_ids block_hashes"),
    )


def features(root: pathlib.Path) -> list[Feature]:
    """Returns the features for the package vllm in a folder."""
    folder = _store_folder(root)
    store = [
        STORE_KEYS._replace(hooks=_STORE_KEYS_HOOKS + _store_hooks(folder)),
        STORE_PROMPTS._replace(hooks=_prompts_hooks(folder)),
        STORE_START._replace(hooks=[Hook(f"{folder}/worker.py", "MooncakeStoreWorker.__init__", "self", "store")]),
    ]
    streams = [STREAMS._replace(hooks=_STREAMS_HOOKS + _V1_HOOKS), THINKING_BUDGETS] if (root / _V1_RUNNER).exists() else [STREAMS]
    connectors = [CONNECTOR_METRICS, CONNECTOR_EVENTS]
    return [REPORTS, HEALTH, KV_WAITS, VERSIONS, *store, *connectors, *streams, GRAMMARS, QUEUE_ORDER]
