"""The private parts of SGLang that the features for the store rely on."""

from _serry_plugin.features import Feature
from _serry_plugin.source import Hook

_SCHEDULER = "managers/scheduler.py"
_STORE = "mem_cache/storage/mooncake_store/mooncake_store.py"
_CONTROLLER = "mem_cache/hybrid_cache/hybrid_cache_controller.py"
_ATTACHMENT = "mem_cache/unified_cache/storage_attachment.py"

_STORE_KEYS_HOOKS = (
    Hook(_SCHEDULER, "Scheduler.init_model_config", "self", "model_config"),
    Hook(_SCHEDULER, "Scheduler.run_batch", "self batch"),
    Hook(_SCHEDULER, "Scheduler.flush_cache", "self", "tree_cache reset success"),
    Hook(_STORE, "MooncakeStore.__init__", "self storage_config", "extra_config config_prefix"),
    Hook(_STORE, "MooncakeStore.register_mem_host_pool_v2", "self host_pool host_pool_name"),
    Hook(_STORE, "MooncakeStore._tag_keys", "self keys", "config_prefix"),
    Hook(_STORE, "MooncakeStore.describe_l3_object_layout", "self", "config_prefix"),
    *(
        Hook(_STORE, f"MooncakeStore.{name}", uses="_tag_keys")
        for name in ("batch_exists", "batch_exists_v2", "batch_get_v1", "batch_set_v1", "_batch_io_v2")
    ),
    Hook("mem_cache/hicache_storage.py", "HiCacheStorageConfig", uses="tp_size pp_size attn_cp_size"),
    Hook("mem_cache/hicache_storage.py", "HiCacheStorageConfig", uses="is_mla_model tp_lcm_size"),
    Hook("mem_cache/hicache_storage.py", "HiCacheStorageConfig", uses="unified_suffixes"),
)
STORE_KEYS = Feature(
    "store_keys",
    "Give HiCache's store an extra_backend_tag for each model and version, or they answer wrongly",
    {
        "sglang.srt.managers.scheduler": "keys.patch_scheduler",
        "sglang.srt.mem_cache.storage.mooncake_store.mooncake_store": "keys.patch_store",
    },
    _STORE_KEYS_HOOKS,
    needs="versions",
)

_STORE_PROMPTS_HOOKS = (
    Hook(_ATTACHMENT, "StorageAttachment.apply_runtime_config", uses="storage_backend"),
    Hook(_ATTACHMENT, "StorageAttachment.apply_runtime_config", uses="hicache_storage_pass_prefix_keys"),
    Hook(_CONTROLLER, "HybridCacheController._page_backup", "self operation"),
    Hook(_CONTROLLER, "HybridCacheController", uses="storage_backend_type storage_backend backup_skip"),
    Hook(_CONTROLLER, "HybridCacheController", uses="prefix_keys hash_value storage_stop_event"),
    Hook(_STORE, "MooncakeStore.batch_exists", "self keys", "_batch_exist"),
    Hook(_STORE, "MooncakeStore.batch_set_v1", uses="mem_pool_host kv_buffer"),
    Hook(_STORE, "MooncakeStore._batch_exist", "self key_strs", "store batch_is_exist"),
)
STORE_PROMPTS = Feature(
    "store_prompts",
    "The store spreads a conversation over its owners, and may evict the start of a live one",
    {
        "sglang.srt.mem_cache.unified_cache.storage_attachment": "prompts.patch_attachment",
        "sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller": "prompts.patch_controller",
    },
    _STORE_PROMPTS_HOOKS,
)

STORE_START = Feature(
    "store_start",
    "The instance cannot start while the store's master is away",
    {"sglang.srt.mem_cache.storage.mooncake_store.mooncake_store": "start.patch_store"},
    (
        Hook(_STORE, "MooncakeStore.__init__", uses="store setup warmup"),
        Hook(_STORE, "MooncakeStore.warmup", "self", "store put"),
    ),
)

FEATURES = (STORE_KEYS, STORE_PROMPTS, STORE_START)
