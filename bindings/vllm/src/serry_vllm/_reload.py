"""Runs the weight loaders of a running vLLM model again: to check new weights, to put them in, or to read lost experts."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from huggingface_hub import snapshot_download
from vllm.config import set_current_vllm_config
from vllm.logger import init_logger
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.fused_moe.unquantized_fused_moe_method import UnquantizedFusedMoEMethod
from vllm.model_executor.layers.linear import LinearBase
from vllm.model_executor.layers.vocab_parallel_embedding import ParallelLMHead, UnquantizedEmbeddingMethod
from vllm.model_executor.model_loader import get_model_loader
from vllm.model_executor.model_loader.reload import layerwise, meta
from vllm.model_executor.models.utils import extract_layer_index
from vllm.platforms import current_platform
from vllm.transformers_utils.config import get_safetensors_params_metadata

from ._fused import FusedCopies
from ._kernel import Kernel
from ._reads import Reads

logger = init_logger("vllm.serry")

Named = Iterable[tuple[str, torch.Tensor]]


@contextlib.contextmanager
def _reloading(model: torch.nn.Module, config: Any) -> Iterator[None]:
    with torch.inference_mode(False), torch.no_grad(), set_current_vllm_config(config):
        layerwise.initialize_layerwise_reload(model)
        with FusedCopies(model.modules()):
            yield


@contextlib.contextmanager
def _rehearsing(model: Any, config: Any) -> Iterator[None]:
    """Lets load_weights run without changing the model."""
    with _reloading(model, config), mock.patch.object(layerwise, "_layerwise_process"):
        try:
            yield
        finally:
            for layer in model.modules():
                if (info := layerwise.get_layerwise_info(layer)).kernel_tensors is not None:
                    layerwise._place_kernel_tensors(layer, info)
                info.reset()
            model._do_torchao_reload = model._original_do_torchao_reload


def check(model: Any, config: Any, tensors: dict[str, torch.Tensor]) -> Reads:
    """Returns what this rank reads of tensors on the meta device, or raises ValueError if they are not a whole model of this kind."""
    source, reads = config.model_config, Reads(tensors)
    checkpoint = get_safetensors_params_metadata(source.model, revision=source.revision)
    for name, t in tensors.items():
        if name in checkpoint and list(t.shape) != (shape := list(checkpoint[name]["shape"])):  # vLLM would cut off what is too much
            raise ValueError(f"serry.weights: {name!r} is published with the shape {list(t.shape)}, but has {shape} in {source.model}")
        if name in checkpoint and t.is_floating_point() != ("F" in checkpoint[name]["dtype"]):
            raise ValueError(f"serry.weights: {name!r} is published as {t.dtype}, but is {checkpoint[name]['dtype']} in {source.model}")
    wanted = {name for name, _ in model.named_parameters()}
    with _rehearsing(model, config):
        try:
            with reads:
                missing = wanted - (model.load_weights(iter(tensors.items())) or wanted)
            for name, layer in model.named_modules():  # such as a query projection without the key's
                if isinstance(layer, LinearBase) and (info := layerwise.get_layerwise_info(layer)).load_numel < info.load_numel_total:
                    missing.add(name)
                if isinstance(layer, RoutedExperts) and not missing and not layerwise.get_layerwise_info(layer).load_numel:
                    raise ValueError(f"vLLM would not reload {name}: its experts are not published, or its loader cannot")
        except Exception as error:
            raise ValueError(f"serry.weights: the published tensors do not fit {source.model}: {error!s:.500}") from error
    if missing and not source.quantization:  # a quantized model has parameters that no checkpoint has
        raise ValueError(f"serry.weights: the published tensors lack all or a part of {min(missing)!r}: publish the whole model")
    return reads


def load(model: Any, config: Any, tensors: Named) -> None:
    """Replaces the model's weights, in the memory that they have."""
    for layer in model.modules() if current_platform.is_cpu() else ():
        if isinstance(layer, RoutedExperts) and isinstance(layer.quant_method, UnquantizedFusedMoEMethod):
            layer.quant_method.moe_kernel = None  # vLLM packs the experts for its CPU kernel only when it makes that kernel
    with _reloading(model, config):
        model.load_weights(tensors)
        layerwise.finalize_layerwise_reload(model, config.model_config)
        for layer in model.modules() if current_platform.is_cpu() else ():
            # An output layer that is tied to the embedding loads nothing, so vLLM would keep its packed copy of the old weights.
            if isinstance(layer, ParallelLMHead) and isinstance(layer.quant_method, UnquantizedEmbeddingMethod):
                layer.quant_method.process_weights_after_loading(layer)


def reach(model_config: Any) -> None:
    """Opens the files of a checkpoint, which hangs if their storage does. It leaves all errors to read_experts."""
    folder = Path(model_config.model)
    with contextlib.suppress(OSError, ValueError):
        if not folder.is_dir():
            folder = Path(snapshot_download(model_config.model, revision=model_config.revision, local_files_only=True))
        for file in folder.glob("*.safetensors"):
            with file.open("rb") as stream:
                stream.read(1)


def read_experts(model: Any, config: Any, module: Any, experts: list[int], receiver: Any, beat: Callable[[], None]) -> list[torch.Tensor]:
    """Returns new tensors like those of a module's kernel, with some experts in their first slots. The model stays as it is.

    It reads the version in a receiver, or else the checkpoint.
    """
    load_weights, process = model.load_weights, layerwise._layerwise_process
    number = f".{extract_layer_index(module.layer_name)}."
    logger.warning("reading the lost experts %s of %s again", experts, module.layer_name)

    def wanted(name: str) -> bool:
        beat()
        reaches_model = name.rpartition(".")[2] in meta.SKIP_TENSORS and ".experts." not in name
        return number in f".{name}" and not reaches_model

    def load_layer(weights: Named) -> None:
        load_weights((name, t) for name, t in weights if wanted(name))

    # vLLM keeps the kernel that it makes in these two objects.
    with mock.patch.dict(vars(module), serry_share=experts), mock.patch.dict(vars(module.quant_method)), _rehearsing(model, config):
        info = layerwise.get_layerwise_info(module)
        meta.materialize_layer(module, info)  # now, because some models copy into their parameters without a loader
        if receiver is not None:
            load_weights(receiver._copies("cpu", wanted))
        else:
            with mock.patch.object(model, "load_weights", load_layer), mock.patch.object(config.load_config, "use_tqdm_on_load", False):
                get_model_loader(config.load_config).load_weights(model, config.model_config)
        if unquantized := isinstance(module.quant_method, UnquantizedFusedMoEMethod):
            module.quant_method.moe_kernel = None  # see load
        process(module, dataclasses.replace(info, kernel_tensors=None))  # without those, it copies nothing into the model
        return Kernel(module, not unquantized).tensors
