"""Measures what bit_identical costs in serry.transformers: the CPU time of one layer of experts.

The layer has the size of IBM Granite 3.1 1B's, with random weights, on one rank and one thread. Calls with
and without padding alternate, and the figures are their medians.
"""

import argparse
import json
import statistics
import time

import serry
import torch
import torch.distributed as dist
import transformers

HIDDEN, EXPERTS, TOP_K = 1024, 32, 8


def layer(dtype: torch.dtype, bit_identical: bool) -> torch.nn.Module:
    sizes = {"hidden_size": HIDDEN, "intermediate_size": 512, "num_local_experts": EXPERTS, "vocab_size": 8}
    config = transformers.AutoConfig.for_model("granitemoe", num_hidden_layers=1, **sizes)
    model = transformers.AutoModel.from_config(config, dtype=dtype)
    serry.transformers.parallelize(model, bit_identical=bit_identical)
    return model.layers[0].block_sparse_moe.experts


def measure(layers: list[torch.nn.Module], dtype: torch.dtype, tokens: int, calls: int) -> list[float]:
    """Returns the milliseconds of a call of each layer."""
    times: list[list[float]] = [[] for _ in layers]
    for _ in range(1 + calls):
        x, (weights, ids) = torch.randn(tokens, HIDDEN, dtype=dtype), torch.rand(tokens, EXPERTS).topk(TOP_K)
        for experts, taken in zip(layers, times, strict=True):
            start = time.process_time()
            experts(x, ids, weights)
            taken.append(1000 * (time.process_time() - start))
    return [statistics.median(taken[1:]) for taken in times]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=30, help="of each layer, for each figure (default 30)")
    parser.add_argument("--json", action="store_true", help="print one object for each figure")
    args = parser.parse_args()
    if args.calls < 1:
        parser.error("--calls must be at least 1")
    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    dist.init_process_group("serry", store=dist.HashStore(), rank=0, world_size=1)
    for dtype in torch.float32, torch.bfloat16:
        layers = [layer(dtype, True), layer(dtype, False)]
        for tokens in 1, 64:
            padded, plain = measure(layers, dtype, tokens, args.calls)
            facts = {"dtype": str(dtype), "tokens": tokens, "padded_ms": padded, "unpadded_ms": plain}
            text = (
                f"{dtype}, {tokens} tokens: {padded:.1f} ms padded, {plain:.1f} ms not, {padded / plain:.1f}x"
            )
            print(json.dumps(facts) if args.json else text, flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
