"""Supplies, in plain torch, the CPU kernels with which SGLang speculates under its overlap scheduler.

The server needs --attention-backend intel_amx, and chains of drafts: --speculative-eagle-topk 1.
"""

import sys

import sitecustomize
import torch


def kernel(function):
    setattr(sys.modules["sgl_kernel"], function.__name__, function)
    setattr(torch.ops.sgl_kernel, function.__name__, function)
    return function


def attend(q, keys, values, slots, scale):
    """The rows of q are the last ones of the sequence."""
    slots = slots.long()
    visible = torch.ones(len(q), len(slots), dtype=torch.bool).tril(len(slots) - len(q))
    q, k, v = (t.transpose(0, 1)[None] for t in (q, keys[slots], values[slots]))
    return torch.nn.functional.scaled_dot_product_attention(q, k, v, visible, scale=scale, enable_gqa=True)[
        0
    ].transpose(0, 1)


@kernel
def extend_attention_cpu(
    q, k, v, out, keys, values, _k, _v, table, rows, lengths, counts, starts, _longest, scale, *_
):
    at = 0
    for row, length, count in zip(rows.tolist(), lengths.tolist(), counts.tolist(), strict=True):
        out[at : at + count] = attend(q[at : at + count], keys, values, table[row, :length], scale)
        at += count


@kernel
def decode_attention_cpu(
    q, keys, values, _k, _v, out, k, v, slots, _scratch, table, rows, lengths, scale, *_
):
    keys[slots], values[slots] = k.view(-1, *keys.shape[1:]), v.view(-1, *values.shape[1:])
    for i, (row, length) in enumerate(zip(rows.tolist(), lengths.tolist(), strict=True)):
        out[i : i + 1] = attend(q[i : i + 1], keys, values, table[row, :length], scale)


@kernel
def build_draft_decode_metadata_cpu(table, rows, *_):
    return table[rows]


@kernel
def assign_req_to_token_pool_cpu(rows, table, starts, ends, slots, *_):
    at = 0
    for row, start, end in zip(rows.tolist(), starts.tolist(), ends.tolist(), strict=True):
        table[row, start:end] = slots[at : at + end - start]
        at += end - start


@kernel
def assign_extend_cache_locs_cpu(rows, table, starts, ends, out, *_):
    slots = torch.cat(
        [
            table[row, start:end]
            for row, start, end in zip(rows.tolist(), starts.tolist(), ends.tolist(), strict=True)
        ]
    )
    out[: len(slots)] = slots


@kernel
def assign_draft_cache_locs_contiguous_cpu(rows, table, lengths, out, _width, topk, steps):
    assign_extend_cache_locs_cpu(rows, table, lengths, lengths + topk * steps, out)


@kernel
def copy_all_layer_kv_cache_cpu(_pointers, _strides, targets, sources, *_):
    assert torch.equal(targets, sources)  # a chain never moves


@kernel
def fill_bonus_tokens_cpu(tokens, counts, out, stride):
    out[:] = tokens.flatten()[torch.arange(len(counts)) * stride + counts - 1]


@kernel
def build_tree_kernel_efficient_cpu(
    _parents, _chosen, lengths, _mask, positions, index, child, _sibling, topk, _steps, width, _mode
):
    assert topk == 1
    positions[:] = (lengths[:, None] + torch.arange(width)).flatten()
    index[:] = torch.arange(index.numel()).view_as(index)
    child[:, :-1] = torch.arange(1, width)


@kernel
def verify_tree_greedy_cpu(
    predicts, accept_index, accept_token_num, candidates, retrive_index, target_predict, **_
):
    accept_token_num[:] = (candidates[:, 1:] == target_predict[:, :-1]).cumprod(1).sum(1)
    for i, n in enumerate(accept_token_num.tolist()):
        accept_index[i, : n + 1] = retrive_index[i, : n + 1]
        predicts[retrive_index[i, : n + 1]] = target_predict[i, : n + 1].to(predicts.dtype)


@sitecustomize.after("sglang.srt.arg_groups.overrides")
def keep_backend(module):
    module._attention_backend_platform_fallbacks.__code__ = (lambda view: {}).__code__


@sitecustomize.after("sglang.srt.arg_groups.speculative_hook")
def keep_overlap(module):
    module._disable_overlap_schedule_for_cpu = lambda server_args: None


@sitecustomize.after("sglang.srt.mem_cache.allocation")
def no_triton(module):
    module.get_last_loc = module.get_last_loc_torch


@sitecustomize.after("sglang.srt.managers.overlap_utils")
def gather(module):
    module.gather_spec_extras = lambda rows, *buffers: tuple(
        None if buffer is None else buffer[rows] for buffer in buffers
    )
