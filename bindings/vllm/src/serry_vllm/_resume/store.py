"""Keeps the KV blocks of different models apart in the store of vLLM's MooncakeStoreConnector, whose keys name only a model's last folder.

What is fixed at the start goes into the connector's cache_prefix. What can change later, a weight update or the contents of an adapter,
goes before each block's hash. An instance whose user has set a cache_prefix keeps vLLM's keys as they are.
"""

from __future__ import annotations

import functools
import json
import logging
import os
import pathlib
import platform
from typing import Any

from _serry_plugin.identity import digest

from . import core, identity, versions

logger = logging.getLogger("vllm.serry")

_CONNECTOR = "MooncakeStoreConnector"


def _settings(connector: dict[str, Any]) -> dict[str, Any] | None:
    """Returns the extra configuration of the store's connector, which may be inside a MultiConnector."""
    extra: dict[str, Any] = connector.get("kv_connector_extra_config") or {}
    if connector.get("kv_connector") == _CONNECTOR:
        return extra
    return next((found for inner in extra.get("connectors", ()) if (found := _settings(inner)) is not None), None)


def _store_settings(vllm_config: Any) -> dict[str, Any] | None:
    return None if vllm_config.kv_transfer_config is None else _settings(vars(vllm_config.kv_transfer_config))


def _needs_prefix(vllm_config: Any) -> bool:
    settings = _store_settings(vllm_config)
    return settings is not None and not settings.get("cache_prefix")


def _shape(vllm_config: Any, settings: dict[str, Any], layout: object = None) -> list[object]:
    """Returns what decides the bytes of a block besides the model. vLLM's keys have that only if the user asks for a common layout."""
    parallel = vllm_config.parallel_config
    ranks: list[object] = [parallel.tensor_parallel_size, parallel.pipeline_parallel_size, layout]
    if settings.get("store_tp_size") or settings.get("enable_store_tp_lcm"):
        ranks = [settings.get("store_tp_size"), settings.get("prefill_tp_sizes")]
    context = [parallel.decode_context_parallel_size, parallel.prefill_context_parallel_size]
    return [vllm_config.device_config.device_type, vllm_config.cache_config.block_size, ranks, context]


def fingerprint(vllm_config: Any) -> str:
    """Returns a digest that is equal on instances which can load each other's blocks, or "" for an instance that loads none."""
    settings = _store_settings(vllm_config)
    if settings is None or not settings.get("enable_lookup", True):
        return ""
    folder = vllm_config.model_config.model.rstrip("/").rpartition("/")[2]
    hashes = vllm_config.cache_config.prefix_caching_hash_algo, os.environ.get("PYTHONHASHSEED")
    pool = _pool(os.environ.get("MOONCAKE_CONFIG_PATH", ""))
    keys = settings.get("cache_prefix") or "", folder, hashes
    return digest(pool, keys, identity.of_model(vllm_config), _shape(vllm_config, settings))


@functools.cache
def _pool(path: str) -> list[object]:
    """Returns the master and the tenant in Mooncake's configuration file, which an API server on a host without workers may lack."""
    try:
        config = json.loads(pathlib.Path(path).read_bytes())
    except (OSError, ValueError):
        return []
    return [config.get("master_server_address"), config.get("tenant_id")]


def patch_worker_base(module: Any) -> None:
    original = module.WorkerBase.__init__

    @functools.wraps(original)
    def init(self: Any, vllm_config: Any, *more: Any, **named: Any) -> None:
        if _needs_prefix(vllm_config):
            identity.before_load(vllm_config)
        original(self, vllm_config, *more, **named)

    module.WorkerBase.__init__ = init


def patch_worker(module: Any) -> None:
    import torch

    original = module.MooncakeStoreWorker.__init__

    @functools.wraps(original)
    def init(self: Any, vllm_config: Any, *more: Any, **named: Any) -> None:
        if not _needs_prefix(vllm_config):
            original(self, vllm_config, *more, **named)
            return
        settings = vllm_config.kv_transfer_config.kv_connector_extra_config
        shape = _shape(vllm_config, settings, vllm_config.cache_config.kv_cache_layout)
        if vllm_config.device_config.device_type == "cpu":  # there the attention kernel packs a block for its instruction set
            shape += [platform.machine(), getattr(torch.cpu, "_is_amx_tile_supported", bool)()]
        settings["cache_prefix"] = prefix = f"serry-{digest(identity.of_model(vllm_config), shape)}"
        logger.info("the cache_prefix of this model's KV blocks is %s", prefix)
        try:
            original(self, vllm_config, *more, **named)
        finally:
            del settings["cache_prefix"]  # the scheduler may share them, and would take it for the user's

    module.MooncakeStoreWorker.__init__ = init


class _Salts:
    """Gives the block hashes of a scheduler's requests a prefix for the weights and the adapter that compute them now.

    The end of a hash stays, because the proxy matches it with the engines' KV events.
    """

    def __init__(self, vllm_config: Any) -> None:
        self._weights = versions.of_engine(vllm_config)
        # Each request's LoRARequest, and what its first block was computed with, if that is known.
        self._begun: dict[str, tuple[Any, tuple[str, str] | None]] = {}
        self._warned = False

    def begin(self, request: Any, cached_tokens: int) -> None:
        """Call it whenever a request starts from no blocks of its own: at first, and after a preemption.

        cached_tokens come from vLLM's own prefix cache, which an update of the weights need not reset.
        """
        update = self._weights.update
        self._weights.cached.add(update)
        may_be_stale = cached_tokens > 0 and len(self._weights.cached) > 1
        if may_be_stale and not self._warned:
            self._warned = True
            logger.warning(
                "the weights or their version have changed without a reset of the prefix cache, "
                "so requests that hit it share no KV blocks until /reset_prefix_cache"
            )
        model = None if may_be_stale else (update, identity.of_adapter(request.lora_request))
        self._begun[request.request_id] = request.lora_request, model

    def end(self, request_id: str) -> None:
        self._begun.pop(request_id, None)

    def apply(self, request_id: str, hashes: list[bytes]) -> list[bytes]:
        lora_request, begun = self._begun.get(request_id, (None, None))
        now = self._weights.update, identity.of_loaded_adapter(lora_request)
        if now == begun == ("", ""):
            return hashes
        # Blocks that two models have computed are of no use to any other request.
        salt = bytes.fromhex(digest(now if now == begun else request_id))
        return [salt + block for block in hashes]


def patch_scheduler(module: Any) -> None:
    original = module.MooncakeStoreScheduler.__init__

    @functools.wraps(original)
    def init(self: Any, vllm_config: Any, *more: Any, **named: Any) -> None:
        original(self, vllm_config, *more, **named)
        _prefill_outputs(self)
        if _needs_prefix(vllm_config):
            _salt_keys(self, _Salts(vllm_config))

    module.MooncakeStoreScheduler.__init__ = init


def _prefill_outputs(scheduler: Any) -> None:
    """Tells the connector of a resumed request's output, which vLLM does only with the V2 model runner. Its KV events need the tokens."""
    build = scheduler.build_connector_meta

    def build_connector_meta(output: Any) -> Any:
        for new in output.scheduled_new_reqs:
            if new.prefill_token_ids is None and (tokens := core.output_of(new.sampling_params)):
                new.prefill_token_ids = [*new.prompt_token_ids, *tokens]
        return build(output)

    scheduler.build_connector_meta = build_connector_meta


def _salt_keys(scheduler: Any, salts: _Salts) -> None:
    """Salts the hashes on both of their ways from the scheduler to the workers: lookups, and the orders to load and to save."""
    match, lookup, build = scheduler.get_num_new_matched_tokens, scheduler.client.lookup, scheduler.build_connector_meta

    def get_num_new_matched_tokens(request: Any, num_computed_tokens: int, *more: Any, **named: Any) -> Any:
        salts.begin(request, num_computed_tokens)
        return match(request, num_computed_tokens, *more, **named)

    def salted_lookup(request_id: str, num_tokens: int, hashes: list[bytes], *more: Any, **named: Any) -> Any:
        return lookup(request_id, num_tokens, salts.apply(request_id, hashes), *more, **named)

    def build_connector_meta(output: Any) -> Any:
        meta = build(output)
        for order in meta.requests:
            order.block_hashes = salts.apply(order.req_id, order.block_hashes)
        for request_id in output.finished_req_ids:
            salts.end(request_id)
        return meta

    scheduler.get_num_new_matched_tokens, scheduler.client.lookup = get_num_new_matched_tokens, salted_lookup
    scheduler.build_connector_meta = build_connector_meta


def patch_prefix_cache(module: Any) -> None:
    original = module.Scheduler.reset_prefix_cache

    @functools.wraps(original)
    def reset_prefix_cache(self: Any, *more: Any, **named: Any) -> Any:
        done = original(self, *more, **named)
        if done:
            versions.of_engine(self.vllm_config).cached.clear()
        return done

    module.Scheduler.reset_prefix_cache = reset_prefix_cache


def patch_core(module: Any) -> None:
    original = module.EngineCore.add_lora

    @functools.wraps(original)
    def add_lora(self: Any, lora_request: Any) -> Any:
        added = original(self, lora_request)
        if _needs_prefix(self.vllm_config):
            identity.adapter_loaded(lora_request)
        return added

    module.EngineCore.add_lora = add_lora


def patch_multi_connector(module: Any) -> None:
    """vLLM dies of statistics from a connector without Prometheus metrics, such as the MooncakeConnector beside a decoder's store."""
    original = module.MultiKVConnectorPromMetrics.observe

    @functools.wraps(original)
    def observe(self: Any, transfer_stats_data: dict[str, Any], *more: Any, **named: Any) -> None:
        original(self, {name: data for name, data in transfer_stats_data.items() if name in self._prom_metrics}, *more, **named)

    module.MultiKVConnectorPromMetrics.observe = observe
