"""One of two ranks, in vLLM's environment: compares the plugin's layer with vLLM's kernel over all experts.

Arguments: store, rank, and "avx2" for vLLM's kernels without AVX-512, which add in another way.
"""

import functools
import sys
from datetime import timedelta

import serry.ep
import torch
import torch.distributed as dist
from serry_vllm import _scratchpad
from serry_vllm._layer import Layer

if "avx2" in sys.argv:
    torch.cpu._is_avx512_supported = torch.cpu._is_amx_tile_supported = lambda: False
from vllm import _custom_ops as ops  # noqa: E402

EXPERTS, HIDDEN, INNER = 32, 1024, 512  # Granite's


def kernel(isa, w13, w2, x, weights, ids):
    out = torch.empty_like(x)
    ops.cpu_fused_moe(out, x, w13, w2, None, None, weights, ids, "silu", isa)
    return out


def compare(buffer, dtype, exact):
    isa = "amx" if dtype == torch.bfloat16 and torch.cpu._is_amx_tile_supported() else "vec"
    torch.manual_seed(0)
    w13, w2 = (
        ops.cpu_prepack_moe_weight(torch.empty(EXPERTS, *shape, dtype=dtype).uniform_(-0.05, 0.05), isa)
        for shape in ((2 * INNER, HIDDEN), (HIDDEN, INNER))
    )
    held = buffer.local_experts()
    slots = torch.randperm(len(held)).tolist()  # as after a repair
    held = [held[slots.index(slot)] for slot in range(len(held))]
    unrounded = functools.partial(_scratchpad.last_results, w2=w2[held])
    layer = Layer(functools.partial(kernel, isa, w13[held], w2[held]), HIDDEN, 8, dtype, unrounded)
    assert layer.exact == exact
    torch.manual_seed(1 + buffer.rank)
    for tokens, top_k in ((1, 1), 8), ((3, 0), 8), ((67, 20), 8), ((5, 9), 2), ((1, 0), 1):
        x = torch.randn(tokens[buffer.rank], HIDDEN).to(dtype)
        logits, ids = torch.randn(len(x), EXPERTS).topk(top_k)
        weights, ids = logits.softmax(1), ids.int()
        torch.set_num_threads(1)
        got = layer.step(buffer, x, weights, ids, slots=slots)
        torch.set_num_threads(2)
        want = kernel(isa, w13, w2, x, weights, ids) if len(x) else x
        tolerance = 0 if exact else 0.01
        torch.testing.assert_close(got, want, rtol=tolerance, atol=tolerance / 5)


def main():
    dist.init_process_group("gloo", f"file://{sys.argv[1]}", timedelta(minutes=5), 2, int(sys.argv[2]))
    buffer = serry.ep.Buffer(num_experts=EXPERTS, strict=True)
    for dtype in torch.bfloat16, torch.float16, torch.float32:
        compare(buffer, dtype, exact=True)
    _scratchpad.KNOWN_VERSIONS = ()
    _scratchpad._manager.cache_clear()
    compare(buffer, torch.bfloat16, exact=False)
    buffer.destroy()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
