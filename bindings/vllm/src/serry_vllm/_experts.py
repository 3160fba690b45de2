"""vLLM's routed experts, with serry.ep around its own CPU kernel, which knows nothing of experts on other ranks."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

import torch
from vllm.distributed import get_ep_group
from vllm.forward_context import get_forward_context
from vllm.logger import init_logger
from vllm.model_executor.custom_op import PluggableLayer
from vllm.model_executor.layers.fused_moe.modular_kernel import FusedMoEKernel
from vllm.model_executor.layers.fused_moe.prepare_finalize import make_moe_prepare_and_finalize_no_dp_ep
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.fused_moe.unquantized_fused_moe_method import UnquantizedFusedMoEMethod

from ._layer import Layer

if TYPE_CHECKING:
    import serry.ep

logger = init_logger("vllm.serry")  # vLLM shows only the loggers below its own

_layers: dict[str, SerryRoutedExperts] = {}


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


@PluggableLayer.register_oot(name="RoutedExperts")
class SerryRoutedExperts(RoutedExperts):  # type: ignore[misc]
    """RoutedExperts. It differs only if the experts are spread over data-parallel ranks."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        parallel = self.moe_config.moe_parallel_config
        self.uses_serry = bool(parallel.use_ep and parallel.dp_size > 1)
        if not self.uses_serry:
            return
        if not isinstance(self.quant_method, UnquantizedFusedMoEMethod):
            raise NotImplementedError(f"serry-vllm: {self.layer_name} is quantized; --enable-expert-parallel needs unquantized experts")
        if parallel.ep_size != parallel.dp_size:
            raise NotImplementedError("serry-vllm: --enable-expert-parallel with --data-parallel-size needs --tensor-parallel-size 1")
        self._serry_buffer = _buffer(self.global_num_experts, tuple((self.expert_map >= 0).nonzero()[:, 0].tolist()))
        self._serry_layer: Layer | None = None
        _layers[self.layer_name] = self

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
        if self._serry_layer is None:  # vLLM chooses its kernel after the weights are loaded
            self._serry_layer = self._make_layer()
        return self._serry_layer(x, weights.float(), ids)

    def _make_layer(self) -> Layer:
        kernel = FusedMoEKernel(make_moe_prepare_and_finalize_no_dp_ep(False), self.quant_method.moe_kernel.fused_experts)

        def apply(x: torch.Tensor, weights: torch.Tensor, ids: torch.Tensor) -> Any:
            return kernel.apply(
                hidden_states=x,
                w1=self.w13_weight,
                w2=self.w2_weight,
                topk_weights=weights,
                topk_ids=ids,
                activation=self.activation,
                global_num_experts=len(self.w2_weight),
                expert_map=None,
                apply_router_weight_on_input=False,
            )

        layer = Layer(self._serry_buffer, apply, self.w2_weight)
        if not layer.exact:
            logger.warning_once("serry-vllm does not know this vLLM's expert kernel: answers differ from a single instance's by rounding")
        return layer


# As an operator, the step is opaque to torch.compile, which cannot trace it.
_library = torch.library.Library("serry", "FRAGMENT")
_library.define("routed_experts(Tensor x, Tensor weights, Tensor ids, str layer) -> Tensor")
_library.impl("routed_experts", lambda x, weights, ids, layer: _layers[layer]._step(x, weights, ids), "CPU")
torch.library.register_fake("serry::routed_experts", lambda x, weights, ids, layer: x.new_empty(x.shape), lib=_library)
