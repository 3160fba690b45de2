"""Identifies a model by its configuration, weights and adapter, and not by its name or folder.

What cannot be established gets a random value, which no other process has. Its streams then stay.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import http.client
import logging
import os
import pathlib
import uuid
from typing import Any

from _serry_plugin import checkpoint
from _serry_plugin.adapters import Adapters
from _serry_plugin.identity import UNREADABLE, digest, essential, local_path
from _serry_plugin.middleware import MODEL, REPORT, Headers
from _serry_plugin.state import Model

from .sampling import setting

logger = logging.getLogger("serry_sglang")

_INSTANCE_SETTINGS = ("context_len", "encoder_only", "language_only")
"""SGLang adds these to a model's configuration. The limit on tokens is compared for each stream."""

_LOADED = "x-serry-loaded"
"""In /health, a digest of the weights that an instance has now, for instances that copy them."""

_adapters = Adapters(logger)
_adapter_paths: dict[str, str] = {}  # by SGLang's id, which is new for each load


class Identity:
    """Of the model of one tokenizer manager or scheduler. Later updates of the weights show in the scheduler's version."""

    def __init__(self, config: Any) -> None:
        """Notes the configuration and the files while the scheduler loads them."""
        self._source, self._revision = str(config.model_path), config.revision
        described = essential(config.hf_config.to_dict() | dict.fromkeys(_INSTANCE_SETTINGS))
        self.config = digest("sglang", described, config.dtype, config.quantization, setting("kv_cache_dtype"))
        self._format, self._stamp = str(setting("load_format")), None
        if os.path.exists(self._source):
            with contextlib.suppress(*UNREADABLE):  # SGLang reports that
                self._stamp = checkpoint.stamp(self._files())
        self._weights: asyncio.Future[str] | None = None
        self._of_seed = self._ask_seed()

    def read(self) -> asyncio.Future[str]:
        """Begins to read the weights. Call it as soon as the model is loaded, because its files may be replaced later."""
        self._weights = self._weights or asyncio.ensure_future(asyncio.to_thread(self.read_now))
        return self._weights

    async def model(self, lora_id: str | None) -> Model:
        adapter = await asyncio.to_thread(_of_adapter, lora_id) if lora_id else ""
        return Model(self.config, await asyncio.shield(self.read()), adapter, None)

    def headers(self, updates: list[str]) -> Headers:
        """updates has the versions of those schedulers that no longer have the checkpoint."""
        if not (read := self.read()).done():
            return []
        loaded = digest(read.result(), updates) if updates else read.result()
        return [(_LOADED.encode(), loaded.encode()), (MODEL, f"{self.config} {read.result()}".encode())]

    def _ask_seed(self) -> str:
        """Returns the digest of the instance from which this one copies its weights, or "" if there is none that tells."""
        prefix = "remote_instance_weight_loader_seed_instance"
        if self._format != "remote_instance" or not setting(f"{prefix}_ip"):
            return ""
        try:
            with contextlib.closing(http.client.HTTPConnection(setting(f"{prefix}_ip"), setting(f"{prefix}_service_port"), 60)) as seed:
                seed.request("GET", "/health", headers={REPORT.decode(): "1"})
                return seed.getresponse().getheader(_LOADED, "")
        except (OSError, http.client.HTTPException):
            return digest(uuid.uuid4().hex)

    def _files(self) -> list[pathlib.Path]:
        path = local_path(self._source, self._revision, setting("download_dir"))
        return checkpoint.weight_files(path, self._format) if path else []

    def read_now(self) -> str:
        """Returns the digest of the weights. It blocks while it reads their files."""
        if self._format == "dummy":  # each rank fills its own slices, with a fixed seed
            return digest("dummy", setting("tp_size"), setting("pp_size"))
        try:
            if self._of_seed:
                if self._ask_seed() != self._of_seed:
                    raise ValueError("the instance from which they were copied has been updated meanwhile, or does not answer")
                return self._of_seed
            files = self._files()
            sampled = checkpoint.sampled_digest(files)
            if self._stamp not in (None, checkpoint.stamp(files)):
                raise ValueError("the files have changed while they were loaded")
        except UNREADABLE as error:
            logger.warning("cannot identify the weights of %s, so they share no streams or KV blocks: %s", self._source, error)
            return digest(uuid.uuid4().hex)
        return digest(sampled if files else [self._source, self._revision])  # the replicas of a deployment have the same address


def _of_adapter(lora_id: str) -> str:
    path = _adapter_paths.get(lora_id)
    return _adapters.current(lora_id, path) if path else digest(lora_id)  # one that was sent as tensors has no files


def _loaded(adapter: Any) -> None:
    if adapter.lora_path and local_path(adapter.lora_path):
        _adapters.loaded(adapter.lora_id, adapter.lora_path)
        _adapter_paths[adapter.lora_id] = adapter.lora_path


def patch_manager(module: Any) -> None:
    original = module.TokenizerManager.init_model_config

    @functools.wraps(original)
    def init_model_config(self: Any) -> None:
        original(self)
        self.serry_identity = Identity(self.model_config)

    module.TokenizerManager.init_model_config = init_model_config


def patch_registry(module: Any) -> None:
    original_init, original_register = module.LoRARegistry.__init__, module.LoRARegistry.register

    @functools.wraps(original_init)
    def init(self: Any, lora_paths: Any = None) -> None:
        original_init(self, lora_paths)
        for adapter in lora_paths or ():
            _loaded(adapter)

    @functools.wraps(original_register)
    async def register(self: Any, lora_ref: Any) -> Any:
        await asyncio.to_thread(_loaded, lora_ref)
        return await original_register(self, lora_ref)

    module.LoRARegistry.__init__, module.LoRARegistry.register = init, register
