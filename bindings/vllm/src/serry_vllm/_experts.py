"""vLLM's routed experts, with serry.ep around its own CPU kernel, which knows nothing of experts on other ranks."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from vllm.distributed import get_ep_group
from vllm.forward_context import get_forward_context
from vllm.logger import init_logger
from vllm.model_executor.custom_op import PluggableLayer
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.fused_moe.unquantized_fused_moe_method import UnquantizedFusedMoEMethod

from . import _hooks, _kernel
from ._layer import Layer
from ._plan import Refused
from ._state import Settings

if TYPE_CHECKING:
    import serry.ep

logger = init_logger("vllm.serry")  # vLLM shows only the loggers below its own

layers: dict[str, SerryRoutedExperts] = {}
"""Those that use serry, by name, in the order of the model."""

on_load: Callable[[], object] = bool
"""Is called for each tensor of experts that vLLM has read."""

Route = Callable[[torch.Tensor, torch.Tensor, torch.Tensor], torch.Tensor]
"""Runs a layer over all ranks: from tokens, weights and experts to the weighted sums."""


@functools.cache
def _buffer(num_experts: int, local_experts: tuple[int, ...]) -> serry.ep.Buffer:
    """Returns the buffer of all layers with this placement. The first call is collective."""
    import serry.ep

    group = get_ep_group().cpu_group
    placement: list[Any] = [None] * group.size()
    torch.distributed.all_gather_object(placement, list(local_experts), group=group)
    slots = max(map(len, placement))
    buffer = serry.ep.Buffer(group, num_experts=num_experts, placement=[row + [-1] * (slots - len(row)) for row in placement], strict=True)
    logger.info(
        "serry.ep routes the tokens: rank %d of %d has %d of %d experts", buffer.rank, group.size(), len(local_experts), num_experts
    )
    return buffer


def refuse_unsuitable_layers() -> None:
    """Raises Refused unless the ranks of serry-vllm serve can share the layers of the model that has just been constructed."""
    if not layers:
        raise Refused("this model is not supported, because vLLM computes its experts without its common layer RoutedExperts")
    if len(sizes := {layer.global_num_experts for layer in layers.values()}) > 1:
        raise Refused(f"this model is not supported, because its layers have different numbers of experts: {sorted(sizes)}")


@PluggableLayer.register_oot(name="RoutedExperts")
class SerryRoutedExperts(RoutedExperts):  # type: ignore[misc]
    """RoutedExperts. It differs only if the experts are spread over data-parallel ranks, or over the servers of serry-vllm serve."""

    serry_share: list[int] | None = None
    """The expert to load into each of the first slots, or -1, unless vLLM places them."""

    def __init__(self, layer_name: str, params_dtype: torch.dtype, moe_config: Any, *args: Any, **kwargs: Any) -> None:
        settings, parallel = Settings.inherited(), moe_config.moe_parallel_config
        if settings is not None:
            slots = settings.shares.slots(moe_config.num_experts)
            moe_config.num_local_experts = slots + (slots == moe_config.num_experts)  # see FusedCopies; the further slot takes no memory
        super().__init__(layer_name, params_dtype, moe_config, *args, **kwargs)
        self.uses_serry = settings is not None or bool(parallel.use_ep and parallel.dp_size > 1)
        if not self.uses_serry:
            return
        _kernel.refuse_unsuitable(self.layer_name, self.quant_method)
        self._serry_quantized = not isinstance(self.quant_method, UnquantizedFusedMoEMethod)
        self.serry_route: Route = lambda x, weights, ids: torch.zeros_like(x)  # a rank warms up alone, before it joins the others
        self.serry_loaded: set[int] = set()
        layers[self.layer_name] = self
        if settings is None:
            self._route_between_data_parallel_ranks()
        else:
            self.local_num_experts = moe_config.num_local_experts
            self.serry_share = settings.shares.of(settings.rank, self.global_num_experts)

    def _route_between_data_parallel_ranks(self) -> None:
        _hooks.check(_hooks.LAYER)
        parallel = self.moe_config.moe_parallel_config
        if parallel.ep_size != parallel.dp_size:
            raise NotImplementedError("serry-vllm: --enable-expert-parallel with --data-parallel-size needs --tensor-parallel-size 1")
        if self._serry_quantized:
            raise NotImplementedError(f"serry-vllm: {self.layer_name} is quantized, which needs serry-vllm serve for expert parallelism")
        held = tuple((self.expert_map >= 0).nonzero()[:, 0].tolist())
        buffer = _buffer(self.global_num_experts, held)
        number = list(layers).index(self.layer_name)
        self.serry_route = lambda x, weights, ids: self.serry_layer.step(buffer, x, weights, ids, number)

    def _map_global_expert_id_to_local_expert_id(self, expert_id: int) -> int:
        if self.serry_share is None:
            return int(super()._map_global_expert_id_to_local_expert_id(expert_id))
        self.serry_loaded.add(expert_id)
        return self.serry_share.index(expert_id) if expert_id in self.serry_share else -1

    @functools.wraps(RoutedExperts.weight_loader)  # vLLM reads its attributes and its signature
    def weight_loader(
        self, param: Any, loaded_weight: torch.Tensor, weight_name: str, shard_id: str, expert_id: int, *args: Any, **kwargs: Any
    ) -> Any:
        on_load()
        if self.serry_share is not None and loaded_weight.dim() == 3:
            expert_id = max(self.serry_share)  # all experts come at once, but vLLM skips them unless the one that it names is here
        return super().weight_loader(param, loaded_weight, weight_name, shard_id, expert_id, *args, **kwargs)

    def serry_parameters(self) -> list[torch.Tensor]:
        """Returns those that have a part for each slot."""
        return [p for p in self.parameters(recurse=False) if p.shape[:1] == (self.local_num_experts,)]

    def serry_finish_loading(self) -> None:
        """Checks that the share is loaded, and gives the memory of the spare slots back until a repair fills them."""
        assert self.serry_share is not None
        if not self.serry_loaded.issuperset(set(self.serry_share) - {-1}):
            raise Refused(f"vLLM has not loaded this rank's experts of {self.layer_name}: check the model's files and --load-format")
        for slot in range(self.local_num_experts):
            if slot >= len(self.serry_share) or self.serry_share[slot] < 0:
                self.serry_kernel.discard(slot)

    def forward_modular(self, x: torch.Tensor, topk_weights: torch.Tensor, topk_ids: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        if not self.uses_serry:
            return super().forward_modular(x, topk_weights, topk_ids, *args, **kwargs)
        return torch.ops.serry.routed_experts(x, topk_weights, topk_ids, self.layer_name)

    def _step(self, x: torch.Tensor, weights: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
        if self.apply_router_weight_on_input:  # models with one expert for each token
            x, weights = x * weights.to(x.dtype), torch.ones_like(weights)
        # A rank without requests runs a dummy batch, only so that its experts are there for the others.
        context = get_forward_context()
        if context.attn_metadata is None:
            ids = torch.full_like(ids, -1)
        elif (padding := getattr(context, "is_padding", None)) is not None:
            ids = ids.masked_fill(padding[: len(ids), None], -1)
        return self.serry_route(x, weights.float(), ids)

    @functools.cached_property
    def serry_kernel(self) -> _kernel.Kernel:
        """Is made late, because vLLM makes its kernel after the weights are loaded."""
        return _kernel.Kernel(self, self._serry_quantized)

    @functools.cached_property
    def serry_layer(self) -> Layer:
        layer = self.serry_kernel.layer()
        if not layer.exact:
            why = "the experts are quantized" if self._serry_quantized else "serry-vllm does not know this vLLM's expert kernel"
            logger.warning_once("%s: answers differ from a single instance's by rounding, but not after a failure", why)
        return layer


@functools.cache
def _with_serry(model_class: type) -> type:
    """Returns a model's own subclass of RoutedExperts, such as gpt-oss's, on top of SerryRoutedExperts."""
    if model_class is RoutedExperts or issubclass(model_class, SerryRoutedExperts):
        return model_class
    name = f"Serry{model_class.__name__}"
    combined = globals()[name] = type(name, (model_class, SerryRoutedExperts), {"__module__": __name__})  # torch.compile pickles it
    return combined


# register_oot replaces only the class of that name.
RoutedExperts.__new__ = staticmethod(lambda cls, *args, **kwargs: PluggableLayer.__new__(_with_serry(cls)))


# As an operator, the step is opaque to torch.compile, which cannot trace it.
_library = torch.library.Library("serry", "FRAGMENT")
_library.define("routed_experts(Tensor x, Tensor weights, Tensor ids, str layer) -> Tensor")
_library.impl("routed_experts", lambda x, weights, ids, layer: layers[layer]._step(x, weights, ids), "CPU")
torch.library.register_fake("serry::routed_experts", lambda x, weights, ids, layer: x.new_empty(x.shape), lib=_library)
