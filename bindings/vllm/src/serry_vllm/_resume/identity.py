"""Identifies a model by its configuration, weights and adapter, and not by its name or folder.

What cannot be established gets a random value, which no other process has. Its streams then stay, and its KV blocks are not shared.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import pathlib
import uuid
from dataclasses import dataclass
from typing import Any, NamedTuple

from _serry_plugin import checkpoint
from _serry_plugin.adapters import Adapters
from _serry_plugin.identity import UNREADABLE, digest, essential, local_path

logger = logging.getLogger("vllm.serry")

_FILE_FORMATS = ("auto", "hf", "safetensors", "mistral", "pt")


class Identity(NamedTuple):
    config: str
    weights: str
    """Of the checkpoint. Later updates show in the weight version."""


@dataclass
class _Model:
    owner: Any
    """vLLM's ModelConfig, which is kept so that its id stays unique."""
    config: str
    stamp: object = None
    """Of its files before they were loaded, if they were on this host by then."""
    weights: str = ""


_models: dict[int, _Model] = {}  # by the id of a ModelConfig
_adapters = Adapters(logger)


def before_load(vllm_config: Any) -> None:
    """Notes the configuration, which loading may change, and the files, so that of_model notices if they are replaced meanwhile."""
    model = vllm_config.model_config
    if id(model) not in _models:
        try:
            config = _config(vllm_config)
        except UNREADABLE as error:  # a model's own class may put anything into its configuration
            logger.warning("cannot identify the configuration of %s, so it shares no streams or KV blocks: %s", model.model, error)
            config = digest(uuid.uuid4().hex)
        _models[id(model)] = known = _Model(model, config)
        if os.path.exists(_source(vllm_config)):
            with contextlib.suppress(*UNREADABLE):  # vLLM reports that
                known.stamp = checkpoint.stamp(_weight_files(vllm_config))


def of_model(vllm_config: Any) -> Identity:
    """Returns the identity of the loaded model. The first call reads its files, so make that as soon as the model is loaded."""
    before_load(vllm_config)
    known = _models[id(vllm_config.model_config)]
    if not known.weights:
        try:
            known.weights = digest(_weights(vllm_config, known.stamp))
        except UNREADABLE as error:
            logger.warning("cannot identify the weights of %s, so they share no streams or KV blocks: %s", _source(vllm_config), error)
            known.weights = digest(uuid.uuid4().hex)
    return Identity(known.config, known.weights)


def _config(vllm_config: Any) -> str:
    model = vllm_config.model_config
    described = essential(model.hf_config.to_dict())
    # The limit on tokens is compared for each stream.
    sampling = {name: value for name, value in model.get_diff_sampling_param().items() if name != "max_tokens"}
    # With LongRoPE, vLLM scales all positions if max_model_len is above the length that the model was trained for.
    length = model.max_model_len if "longrope" in str(described) else None
    return digest(
        described,
        [model.dtype, model.quantization, model.quantization_config, vllm_config.cache_config.cache_dtype],
        [sampling, model.try_get_generation_config().get("eos_token_id"), model.logits_processors],
        [model.disable_sliding_window, length, model.multimodal_config and model.multimodal_config.mm_processor_kwargs or None],
    )


def _source(vllm_config: Any) -> str:
    """Returns the folder, file, URL or name on the hub from which the weights come."""
    model, load = vllm_config.model_config, vllm_config.load_config
    if load.load_format == "tensorizer":
        settings = load.model_loader_extra_config.get("tensorizer_config", load.model_loader_extra_config)
        return str(settings.get("tensorizer_uri") or settings.get("tensorizer_dir") or model.model)
    return str(model.model_weights or model.model)


def _weight_files(vllm_config: Any) -> list[pathlib.Path]:
    load = vllm_config.load_config
    path = local_path(_source(vllm_config), _revision(vllm_config), load.download_dir)
    return checkpoint.weight_files(path, load.load_format) if path else []


def _revision(vllm_config: Any) -> str | None:
    """Returns the commit that was loaded, if it is known, because a branch may move."""
    model = vllm_config.model_config
    revision: str | None = getattr(model.revision, "resolved", None) or getattr(model.hf_config, "_commit_hash", None) or model.revision
    return revision


def _weights(vllm_config: Any, stamp: object) -> object:
    source, load, parallel = _source(vllm_config), vllm_config.load_config, vllm_config.parallel_config
    if load.load_format == "dummy":  # each rank fills its own slices, with a fixed seed
        return ["dummy", parallel.tensor_parallel_size, parallel.pipeline_parallel_size]
    files = _weight_files(vllm_config)
    sampled = checkpoint.sampled_digest(files)
    if stamp not in (None, checkpoint.stamp(files)):
        raise ValueError("the files have changed while they were loaded")
    # Without files, the folder stands for the weights only if another host or another kind of loader has read them.
    if files or os.path.isdir(source) and load.load_format in _FILE_FORMATS and parallel.data_parallel_size_local:
        return sampled
    return [source, _revision(vllm_config)]  # the replicas of a deployment have the same address


def adapter_loaded(lora_request: Any) -> None:
    """Reads an adapter that has just been loaded."""
    _adapters.loaded(lora_request.lora_name, lora_request.lora_path)


def of_adapter(lora_request: Any) -> str:
    """Returns the digest of a request's adapter, or "" if it has none. It looks at the times of the adapter's files."""
    return "" if lora_request is None else _adapters.current(lora_request.lora_name, lora_request.lora_path)


def of_loaded_adapter(lora_request: Any) -> str:
    """Is like of_adapter, but looks at no file."""
    return "" if lora_request is None else _adapters.last(lora_request.lora_name, lora_request.lora_path)


def patch_llm(module: Any) -> None:
    """Makes the API server identify the model and each adapter when they are loaded, because their files may be replaced later."""
    original_init, original_add_lora = module.AsyncLLM.__init__, module.AsyncLLM.add_lora

    @functools.wraps(original_init)
    def init(self: Any, vllm_config: Any, *more: Any, **named: Any) -> None:
        before_load(vllm_config)
        original_init(self, vllm_config, *more, **named)
        of_model(vllm_config)

    @functools.wraps(original_add_lora)
    async def add_lora(self: Any, lora_request: Any) -> Any:
        added = await original_add_lora(self, lora_request)
        await asyncio.to_thread(adapter_loaded, lora_request)
        return added

    module.AsyncLLM.__init__, module.AsyncLLM.add_lora = init, add_lora
