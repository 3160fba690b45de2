"""Dispatch and combine in plain torch, in one process, and the inputs of every rank, which any rank can generate."""

import sys
from dataclasses import dataclass

import torch


@dataclass
class Batch:
    x: torch.Tensor
    ids: torch.Tensor
    weights: torch.Tensor


def batch(rank, step=0, *, experts=12, top_k=3, hidden=256, dtype=torch.bfloat16, tokens=None, repeats=False):
    """Returns a rank's tokens. Their number differs between ranks and is sometimes 0, and some choices are -1."""
    random = torch.Generator().manual_seed(1000 * step + rank)
    tokens = (7 + 3 * rank + 5 * step) % 13 if tokens is None else tokens
    ids = torch.rand(tokens, experts, generator=random).topk(top_k).indices
    if repeats:
        ids[::3, -1] = ids[::3, 0]
    ids[torch.rand(tokens, top_k, generator=random) < 0.15] = -1
    return Batch(torch.randn(tokens, hidden, generator=random).to(dtype), ids, torch.rand(tokens, top_k, generator=random))


def contiguous(experts, ranks):
    """Returns the default placement: the experts of each rank."""
    return [[e for e in range(experts) if e * ranks // experts == rank] for rank in range(ranks)]


def expert(e, rows):
    """Each element depends on the expert and on that element alone. e is a number, or one for each row."""
    e = torch.as_tensor(e, dtype=torch.float32).reshape(-1, 1)
    return (rows.float() * (0.5 + e / 8) + e / 4).to(rows.dtype)


def experts_of(local):
    """Returns the function for Buffer.run."""
    return lambda rows, counts: expert(torch.tensor(local).repeat_interleave(torch.tensor(counts)), rows)


def cast_fp8(x, round_scale=False):
    """Returns the e4m3 rows and their scales. The hidden size is a multiple of 128."""
    groups = x.float().unflatten(1, (-1, 128))
    amax = groups.abs().amax(2, keepdim=True).clamp(min=1e-4)
    scales = torch.exp2(torch.ceil(torch.log2(amax.double() / 448))).float() if round_scale else amax / 448
    factor = 1 / scales if round_scale else torch.div(448.0, amax)
    return (groups * factor).flatten(1).to(torch.float8_e4m3fn), scales[:, :, 0]


def uncast_fp8(x, scales, dtype=torch.bfloat16):
    return (x.float().unflatten(1, (-1, 128)) * scales[:, :, None]).flatten(1).to(dtype)


def rows_of_expert(batches, e):
    """Returns an expert's rows, their ranks and their tokens, in the order (source, token, k). batches maps ranks to their Batch."""
    tokens = {rank: (b.ids == e).nonzero()[:, 0] for rank, b in batches.items()}
    ranks = torch.cat([torch.full_like(t, rank) for rank, t in tokens.items()])
    return torch.cat([batches[rank].x[t] for rank, t in tokens.items()]), ranks.int(), torch.cat(list(tokens.values())).int()


def among(ids, experts):
    return torch.isin(ids, torch.tensor(list(experts), dtype=ids.dtype))


def weighted_sum(x, ids, weights, dtype):
    """Adds the weighted results of the choices that are not -1, in float32 and in the order of k."""
    total = torch.zeros(x.shape, dtype=torch.float32)
    for k in range(ids.shape[1]):
        total = torch.where(ids[:, k, None] >= 0, total + weights[:, k, None] * expert(ids[:, k], x).float(), total)
    return total.to(dtype)


def ordered_sum(values):
    return sum(values.unbind(1), torch.zeros(len(values)))[:, None]


def combined(b, lost=(), renormalise=False):
    """Returns the output of a weighted combine without the lost experts, the missing experts, and their weight."""
    missing = among(b.ids, lost)
    ids, weights = b.ids.masked_fill(missing, -1), b.weights
    if renormalise:
        everything, live = ordered_sum(weights * (b.ids >= 0)), ordered_sum(weights * (ids >= 0))
        scaled = missing.any(1, keepdim=True) & (live != 0)
        weights = torch.where(scaled, weights * everything / live.where(scaled, 1), weights)
    return weighted_sum(b.x, ids, weights, b.x.dtype), b.ids.where(missing, -1).int(), ordered_sum(b.weights * missing)[:, 0]


def combined_by_rank(b, placement):
    """Returns the output if each rank adds its own experts first. Every expert is on at most one rank."""
    partial = (weighted_sum(b.x, b.ids.where(among(b.ids, local), -1), b.weights, b.x.dtype).float() for local in placement)
    return sum(partial, torch.zeros(b.x.shape)).to(b.x.dtype)


def padded_experts(local, received, counts, into=None):
    """Runs the experts on the blocks of a low-latency dispatch. The padding of a new result is NaN, so that reading it shows."""
    rows = received[0] if isinstance(received, tuple) else received
    dtype = torch.bfloat16 if isinstance(received, tuple) else rows.dtype
    y = torch.full(rows.shape, float("nan"), dtype=dtype) if into is None else into
    for i, (e, n) in enumerate(zip(local, counts.tolist(), strict=True)):
        y[i, :n] = expert(e, uncast_fp8(rows[i, :n], received[1][i, :n]) if isinstance(received, tuple) else rows[i, :n])
    return y


def rank_experts(local, rows, ids, weights):
    """Runs the experts on the rows of a dispatch with one row for each token."""
    return weighted_sum(rows, torch.tensor([*local, -1])[ids], weights, rows.dtype)


def equal(got, want):
    """Asserts torch.equal, and the same dtype."""
    __tracebackhide__ = True
    assert (got.dtype, got.shape) == (want.dtype, want.shape)
    if got.dtype.itemsize == 1:
        got, want = got.view(torch.uint8), want.view(torch.uint8)
    assert torch.equal(got, want), f"{(got != want).sum()} of {got.numel()} elements differ"


def python_calls(step):
    """Returns the Python functions that a step calls once it has run before, without the step itself."""
    names = []
    step()
    sys.setprofile(lambda frame, event, _: event == "call" and names.append(frame.f_code.co_qualname))
    step()
    sys.setprofile(None)
    return names[1:]
