"""Keeps the KV blocks of different models apart in the store. SGLang's keys have only the served name.

Each key gets a tag from the model's identity, the blocks' layout and the update of the weights. With
an extra_backend_tag of the user's, the keys stay as they are until the weights are updated.
"""

from __future__ import annotations

import copy
import functools
import logging
import os
import uuid
from collections.abc import Callable
from typing import Any

from _serry_plugin.adapters import Adapters
from _serry_plugin.identity import digest

from .._loaded.record import WEIGHTS, Loaded
from .._resume.identity import Identity
from .._resume.sampling import setting
from .tags import OwnCache, Tags

logger = logging.getLogger("serry_sglang")

_OWN_CACHE = OwnCache(WEIGHTS)


class _Checkpoint:
    """What this process's scheduler has loaded at its start."""

    def __init__(self) -> None:
        self.first_update = ""
        self._identity: Identity | None = None
        self._adapters: list[str] = []
        self._digest = ""

    def before_load(self, model_config: Any) -> None:
        """Notes the files. Their contents are read only if a store is attached."""
        self.first_update = Loaded(setting("weight_version") or WEIGHTS.label).update
        self._identity = Identity(model_config)

    def digest(self) -> str:
        if self._identity is None:
            raise LookupError("no scheduler has described the model")
        if not self._digest:
            # SGLang's keys name an adapter of --lora-paths by its name and path, and others at random.
            adapters = Adapters(logger)
            refs = setting("lora_paths") if setting("enable_lora") else ()
            contents = sorted(adapters.current(ref.lora_name, ref.lora_path) + ref.lora_id for ref in refs)
            scales = setting("quantization_param_path")
            self._digest = digest(self._identity.config, self._identity.read_now(), contents, scales)
        return self._digest


_CHECKPOINT = _Checkpoint()


def _layout(config: Any) -> list[object]:
    """Returns what decides the bytes of a block besides the model. SGLang's keys have only the ranks."""
    if config.unified_suffixes is not None:  # such keys describe their contents
        return []
    order = setting("hicache_mem_layout")
    heads = config.tp_lcm_size if config.tp_lcm_size and order == "page_head" else config.tp_size
    stages = config.pp_size, os.environ.get("SGLANG_PP_LAYER_PARTITION")
    return [setting("device"), order, None if config.is_mla_model else heads, stages, config.attn_cp_size]


def _or_random(describe: Callable[[], str]) -> str:
    """An unforeseen model or setting must neither stop the engine, nor let it share blocks."""
    try:
        return describe()
    except Exception as error:
        logger.warning("cannot identify the model, so it shares no KV blocks: %r", error)
        return digest(uuid.uuid4().hex)


def _tags(config: Any) -> Tags:
    if "extra_backend_tag" in (config.extra_config or {}):
        logger.warning("extra_backend_tag is set, so change it whenever you start other weights")
        return Tags(_OWN_CACHE, "", _CHECKPOINT.first_update)
    model = _or_random(lambda: digest(_CHECKPOINT.digest(), _layout(config)))
    logger.info("the identity of this model's KV blocks is %s", model)
    return Tags(_OWN_CACHE, model, _CHECKPOINT.first_update)


def patch_scheduler(module: Any) -> None:
    scheduler = module.Scheduler
    init, run, flush = scheduler.init_model_config, scheduler.run_batch, scheduler.flush_cache

    @functools.wraps(init)
    def init_model_config(self: Any) -> None:
        init(self)
        try:
            _CHECKPOINT.before_load(self.model_config)
        except Exception:
            logger.exception("cannot describe the model, so it will share no KV blocks")

    @functools.wraps(run)
    def run_batch(self: Any, *more: Any, **named: Any) -> Any:
        _OWN_CACHE.use()
        return run(self, *more, **named)

    @functools.wraps(flush)
    def flush_cache(self: Any, *more: Any, **named: Any) -> Any:
        flushed = flush(self, *more, **named)
        if flushed:
            _OWN_CACHE.flushed()
        return flushed

    scheduler.init_model_config, scheduler.run_batch = init_model_config, run_batch
    scheduler.flush_cache = flush_cache


def patch_store(module: Any) -> None:
    store = module.MooncakeStore
    init, tag, describe = store.__init__, store._tag_keys, store.describe_l3_object_layout
    register = store.register_mem_host_pool_v2

    @functools.wraps(init)
    def init_store(self: Any, storage_config: Any, *more: Any, **named: Any) -> None:
        self.serry_tags = _tags(storage_config)
        init(self, storage_config, *more, **named)

    @functools.wraps(register)
    def register_pool(self: Any, host_pool: Any, host_pool_name: Any) -> None:
        register(self, host_pool, host_pool_name)
        if host_pool_name == "mamba":  # the ranks divide this state even beside MLA
            self.serry_tags.add_to_model(self.storage_config.tp_size)

    @functools.wraps(tag)
    def tag_keys(self: Any, keys: list[str]) -> list[str]:
        ours = self.serry_tags.use()
        return [ours + key for key in tag(self, keys)]

    @functools.wraps(describe)
    def describe_l3_object_layout(self: Any, *more: Any, **named: Any) -> Any:
        shown = copy.copy(self)  # other threads use the store's own prefix meanwhile
        prefix = self.serry_tags.describe() + (self.config_prefix or "")
        shown.config_prefix = prefix if self.config_prefix else prefix.removesuffix("_") or None
        return describe(shown, *more, **named)

    store.__init__, store._tag_keys = init_store, tag_keys
    store.register_mem_host_pool_v2 = register_pool
    store.describe_l3_object_layout = describe_l3_object_layout
