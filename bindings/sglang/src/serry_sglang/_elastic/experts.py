"""Keeps the weights of each rank's experts in line with SGLang's placement, through losses and recoveries."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Any

from sglang.srt.runtime_context import get_exec, get_parallel


@dataclass
class _Moves:
    unconfirmed: bool = False
    """Experts have moved since the last forward pass without a loss. A receive from a rank that dies ends without an error."""


_MOVES = _Moves()


def patch_updater(module: Any) -> None:
    original = module.update_expert_weights_single_layer

    @functools.wraps(original)
    def update_layer(*arguments: Any, **named: Any) -> Any:
        if get_exec().moe.elastic_ep_backend is not None and not arguments:
            _MOVES.unconfirmed = True
            ranks = len(named["old_physical_to_logical_map"]) // named["num_local_physical_experts"]
            if named["world_size"] < ranks:  # a group's size shrinks with the loss of its highest rank, and SGLang may then divide by 0
                is_flat = named["num_gpu_per_node"] == named["world_size"]
                named.update(world_size=ranks, num_gpu_per_node=ranks if is_flat else ranks // get_parallel().nnodes)
        return original(*arguments, **named)

    module.update_expert_weights_single_layer = update_layer


def patch_runner(module: Any) -> None:
    from sglang.srt.elastic_ep.elastic_ep import clear_expert_map_inbox
    from sglang.srt.elastic_ep.expert_map_repair import local_relabelled_logicals
    from sglang.srt.eplb.expert_location import get_global_expert_location_metadata as placement

    original_recover = module.ModelRunner.post_capture_elastic_ep_recover

    def reload(runner: Any, intact: Any) -> None:
        """Loads this rank's experts, except those that are in the same slot in the map intact."""
        now, rank = placement(), runner._elastic_global_rank()
        layers = local_relabelled_logicals(intact, now.physical_to_logical_map, num_local=now.num_local_physical_experts, ep_rank=rank)
        runner._reload_relabelled_expert_weights(layers)

    @functools.wraps(original_recover)
    def recover(self: Any) -> None:
        """SGLang's recovered rank adopts the survivors' placement, but keeps the weights that it has loaded for the initial one."""
        loaded = placement().physical_to_logical_map.clone()
        clear_expert_map_inbox(self._elastic_global_rank())  # a replacement that died while it joined has left an old placement there
        original_recover(self)
        reload(self, loaded)

    def repeat_after_losses(self: Any, output: Any, forward_batch: Any, pp_proxy_tensors: Any) -> Any:
        """Repeats a forward pass until no rank was lost in it. SGLang repeats it once, and would return an output that lacks experts."""
        while True:
            doubtful, _MOVES.unconfirmed = _MOVES.unconfirmed, False
            if not module.maybe_rebalance_after_rank_fault(eplb_manager=self.eplb_manager):
                return output
            if doubtful:
                reload(self, placement().physical_to_logical_map[:, :0])
            output = self._forward_raw(forward_batch, pp_proxy_tensors)

    module.ModelRunner.post_capture_elastic_ep_recover = recover
    module.ModelRunner._maybe_rebalance_after_rank_fault = repeat_after_losses
