"""serry.ep without failures, bit for bit against ep_reference."""

import gc
import itertools
import json
import subprocess
import sys

import ep_reference as ref
import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from ep_reference import equal

pytestmark = pytest.mark.serry

E, N = 12, 16


def everyone(size, step=0, **shape):
    return {rank: ref.batch(rank, step, **shape) for rank in range(size)}


def normal(buffer, rank, size, step=0, experts=E, **shape):
    batches, placement = everyone(size, step, experts=experts, **shape), ref.contiguous(experts, size)
    mine, local = batches[rank], placement[rank]
    per_rank, _, per_expert, in_rank, _ = buffer.get_dispatch_layout(mine.ids, experts)
    equal(in_rank, torch.stack([ref.among(mine.ids, held).any(1) for held in placement], 1))
    equal(per_rank, in_rank.sum(0).int())
    equal(per_expert, mine.ids[mine.ids >= 0].bincount(minlength=experts).int())
    layout = {"num_tokens_per_rank": per_rank, "is_token_in_rank": in_rank, "num_tokens_per_expert": per_expert}
    x, ids, weights, counts, handle, event = buffer.dispatch(
        mine.x, topk_idx=mine.ids, topk_weights=mine.weights, expert_alignment=4, **layout
    )
    event.current_stream_wait()
    all_x, all_ids, all_weights = (torch.cat([getattr(b, name) for b in batches.values()]) for name in ("x", "ids", "weights"))
    here = ref.among(all_ids, local)
    arrived = here.any(1)
    equal(x, all_x[arrived])
    equal(ids, (all_ids - local[0]).where(here, -1)[arrived])
    equal(weights, all_weights.where(here, 0)[arrived])
    assert counts == [-(-int((all_ids == e).sum()) // 4) * 4 for e in local]
    out, summed_weights, _ = buffer.combine(ref.rank_experts(local, x, ids, weights), handle, topk_weights=weights)
    equal(out, ref.combined_by_rank(mine, placement))
    equal(summed_weights, mine.weights.where(mine.ids >= 0, 0))
    return handle, layout, all_x[arrived]


def cached(buffer, rank, size):
    handle, layout, rows = normal(buffer, rank, size)
    mine = ref.batch(rank)
    copies = layout["is_token_in_rank"].sum(1, keepdim=True)
    for _ in range(6):  # more dispatches without a combine than the library has steps
        equal(buffer.dispatch(mine.x[:, :100].float(), handle=handle)[0], rows[:, :100].float())
    (x, scales), *_ = buffer.dispatch(ref.cast_fp8(mine.x), handle=handle)
    equal(x, ref.cast_fp8(rows)[0])
    equal(scales, ref.cast_fp8(rows)[1])
    for _ in range(2):
        equal(buffer.combine(rows, handle, bias=mine.x)[0], (mine.x.float() * (copies + 1)).bfloat16())
    x, ids, weights, counts, handle, _ = buffer.dispatch(mine.x, num_worst_tokens=N * size, **layout)
    equal(x[: len(rows)], rows)
    assert (len(x), ids, weights, counts) == (N * size, None, None, [])
    equal(buffer.combine(x, handle)[0], (mine.x.float() * copies).bfloat16())


def without_ids(buffer, rank, size):
    """The layout alone sends the rows, and gives the counts."""
    batches, local = everyone(size, 3), ref.contiguous(E, size)[rank]
    _, _, per_expert, in_rank, _ = buffer.get_dispatch_layout(batches[rank].ids, E)
    x, ids = (torch.cat([getattr(b, name) for b in batches.values()]) for name in ("x", "ids"))
    rows, _, _, counts, handle, _ = buffer.dispatch(
        batches[rank].x, is_token_in_rank=in_rank, num_tokens_per_expert=per_expert, expert_alignment=2
    )
    equal(rows, x[ref.among(ids, local).any(1)])
    assert counts == [-(-int((ids == e).sum()) // 2) * 2 for e in local]
    equal(handle[0][:, rank], torch.tensor([ref.among(b.ids, local).any(1).sum() for b in batches.values()]).cumsum(0).int())
    assert buffer.dispatch(batches[rank].x, is_token_in_rank=in_rank, num_experts=E)[3] is None


def quantised(buffer, rank, size):
    """Rows of one byte arrive bit for bit with any scales, in both layouts and with a handle."""
    batches, local = everyone(size, hidden=37), ref.contiguous(E, size)[rank]
    x, ids = (torch.cat([getattr(b, name) for b in batches.values()]) for name in ("x", "ids"))
    formats = [
        lambda x: x.to(torch.float8_e5m2),
        lambda x: (x.to(torch.float8_e4m3fn), x[:, :1].float()),
        lambda x: (x.to(torch.int8), (x[:, :3] * 100).int().t().contiguous().t()),
        lambda x: (x.abs().to(torch.uint8), (x[:, :5] * 9).abs().to(torch.uint8)),
        lambda x: (x.to(torch.int8), x[:, 0]),
    ]
    padded = torch.cat([torch.cat([r, r.new_zeros(-len(r) % 4, 37)]) for r in (ref.rows_of_expert(batches, e)[0] for e in local)])
    for cast, (want, options) in itertools.product(formats, [(x[ref.among(ids, local).any(1)], {}), (padded, {"do_expand": True})]):
        mine = batches[rank]
        first, *_, handle, _ = buffer.dispatch(cast(mine.x), topk_idx=mine.ids, num_experts=E, expert_alignment=4, **options)
        for got in first, buffer.dispatch(cast(mine.x), handle)[0]:
            for a, b in zip(*((t if isinstance(t, tuple) else (t,)) for t in (got, cast(want))), strict=True):
                equal(a, b)
    buffer.synchronize()


def own_results(buffer, rank, size):
    """Each combine has the width and the type of its own x, and weights may have 16 bits."""
    mine, placement = ref.batch(rank, 2), ref.contiguous(E, size)
    local = placement[rank]
    for dtype, width, weight_type in (torch.float32, 300, torch.bfloat16), (torch.float16, 5, torch.float16):

        def other(x):
            return torch.cat([x, x], -1)[..., :width].to(dtype)  # noqa: B023

        weights = mine.weights.to(weight_type)
        b = ref.Batch(other(mine.x), mine.ids, weights.float())
        rows, ids, row_weights, _, handle, _ = buffer.dispatch(mine.x, topk_idx=b.ids, topk_weights=weights, num_experts=E)
        out, summed, _ = buffer.combine(ref.rank_experts(local, other(rows), ids, row_weights), handle, row_weights[:, :2].to(weight_type))
        equal(out, ref.combined_by_rank(b, placement))
        equal(summed, b.weights.where(b.ids >= 0, 0)[:, :2])
        rows, counts, handle, *_ = buffer.low_latency_dispatch(mine.x, b.ids, N, E, use_fp8=False)
        buffer.get_next_low_latency_combine_buffer(handle)  # which has the old width
        equal(buffer.low_latency_combine(ref.padded_experts(local, other(rows), counts), b.ids, weights, handle)[0], ref.combined(b)[0])
        out, _ = buffer.run(mine.x, b.ids, weights, lambda rows, counts: ref.experts_of(local)(other(rows), counts), E)
        equal(out, ref.combined(b)[0])


def ids_of_the_combine(buffer, rank, size):
    """The ids of a combine count, whether they were changed in place or reordered. A masked result is not read."""
    b, local = ref.batch(rank, 1), buffer.local_experts(E)
    sent = b.ids.clone()
    rows, counts, handle, *_ = buffer.low_latency_dispatch(b.x, b.ids, N, E, use_fp8=False)
    y = ref.padded_experts(local, rows, counts)
    y[torch.tensor(local) % 3 == 0] = float("nan")
    b.ids[b.ids % 3 == 0] = -1
    equal(handle.topk_idx, sent)
    equal(buffer.low_latency_combine(y, b.ids, b.weights, handle)[0], ref.combined(b)[0])
    buffer.low_latency_dispatch(b.x, b.ids, N, E)  # which never gets a combine
    b.ids[:, 1] = -1
    equal(buffer.low_latency_combine(y, b.ids[:, [2, 0]], b.weights[:, [2, 0]], handle)[0], ref.combined(b)[0])


def expanded(buffer, rank, size):
    batches, local = everyone(size, repeats=True), ref.contiguous(E, size)[rank]
    mine = batches[rank]
    x, _, weights, counts, handle, _ = buffer.dispatch(
        mine.x, topk_idx=mine.ids, topk_weights=mine.weights, num_experts=E, expert_alignment=4, do_expand=True
    )
    for e, block, block_weights in zip(local, x.split(counts), weights.split(counts), strict=True):
        rows = ref.rows_of_expert(batches, e)[0]
        equal(block, torch.cat([rows, rows.new_zeros(-len(rows) % 4, rows.shape[1])]))
        equal(block_weights[: len(rows)], torch.cat([b.weights[b.ids == e] for b in batches.values()]))
    equal(buffer.dispatch(mine.x, handle, topk_weights=mine.weights * 2)[2], weights * 2)
    out, summed, _ = buffer.combine(ref.experts_of(local)(x, counts), handle, weights)
    equal(summed, mine.weights.where(mine.ids >= 0, 0))
    mine.weights.fill_(1)
    equal(out, ref.combined(mine)[0])


def low_latency(buffer, rank, size, step=0, use_fp8=False, round_scale=False, zero_copy=False, experts=E, limit=N, **shape):
    batches, local = everyone(size, step, experts=experts, **shape), ref.contiguous(experts, size)[rank]
    mine, stats = batches[rank], torch.ones(len(local), dtype=torch.int32)
    received, counts, handle, _, hook = buffer.low_latency_dispatch(mine.x, mine.ids, limit, experts, stats, None, use_fp8, round_scale)
    assert hook is None and (received[0] if use_fp8 else received).shape == (len(local), size * limit, mine.x.shape[1])
    equal(stats, counts + 1)
    for i, e in enumerate(local):
        rows, sources, tokens = ref.rows_of_expert(batches, e)
        assert counts[i] == len(rows)
        for got, want in zip(received, ref.cast_fp8(rows, round_scale), strict=True) if use_fp8 else [(received, rows)]:
            equal(got[i, : len(rows)], want)
        equal(handle.source_rank.view(len(local), -1)[i, : len(rows)], sources)
        equal(handle.source_token.view(len(local), -1)[i, : len(rows)], tokens)
        equal(handle[0][i, : len(rows)], tokens)
        assert handle[1][i].tolist() == [int((sources < r).sum()) << 32 | int((sources == r).sum()) for r in range(size)]
    y = ref.padded_experts(local, received, counts, buffer.get_next_low_latency_combine_buffer(handle) if zero_copy else None)
    out = torch.empty_like(mine.x)
    assert buffer.low_latency_combine(y, mine.ids.clone(), mine.weights, handle, zero_copy=zero_copy, out=out)[0] is out
    if use_fp8:
        mine.x = ref.uncast_fp8(*ref.cast_fp8(mine.x, round_scale))
    for got, want in zip((out, handle.missing_experts, handle.lost_weight), ref.combined(mine), strict=True):
        equal(got, want)
    assert handle.active_ranks == tuple(range(size))


def exponents(buffer, rank, size):
    batches = everyone(size, hidden=512)
    (_, packed), counts, *_ = buffer.low_latency_dispatch(batches[rank].x, batches[rank].ids, N, E, round_scale=True, use_ue8m0=True)
    scales = ref.cast_fp8(ref.rows_of_expert(batches, buffer.local_experts(E)[0])[0], round_scale=True)[1]
    equal(packed[0, : counts[0]], (scales.log2() + 127).to(torch.uint8).view(torch.int32))


def overlapped(buffer, rank, size, steps, order=iter):
    """Micro-batches in flight together, with a collective of the group between the halves."""
    local, batches = buffer.local_experts(E), [ref.batch(rank, step) for step in range(steps)]
    sent = [buffer.low_latency_dispatch(b.x, b.ids, N, E, use_fp8=False, return_recv_hook=True) for b in batches]
    dist.barrier()
    results = []
    for b, (received, counts, handle, _, hook) in order(list(zip(batches, sent, strict=True))):
        hook()
        y = ref.padded_experts(local, received, counts, into=received)
        results.append((b, *buffer.low_latency_combine(y, b.ids, b.weights, handle, return_recv_hook=True)))
    for b, out, _, hook in reversed(results):
        hook()
        equal(out, ref.combined(b)[0])


def placements(buffer, rank, size):
    """A step in flight keeps its placement, and the output does not depend on the placement."""
    mine, before = ref.batch(rank, repeats=True), buffer.local_experts(E)
    received, counts, handle, _, hook = buffer.low_latency_dispatch(mine.x, mine.ids, 2 * N, E, use_fp8=False, return_recv_hook=True)
    slots = [[e if e % size in (r, (r + 1) % size) else -1 for e in reversed(range(E))] for r in range(size)]
    buffer.set_placement(slots)
    assert buffer.local_experts() == sorted(set(slots[rank]) - {-1})
    hook()
    equal(
        buffer.low_latency_combine(ref.padded_experts(before, received, counts), mine.ids, mine.weights, handle)[0], ref.combined(mine)[0]
    )
    for replicas in None, size:
        if replicas:
            buffer.set_placement(replicas=replicas)
        equal(buffer.run(mine.x, mine.ids.int(), mine.weights, ref.experts_of(buffer.local_experts()))[0], ref.combined(mine)[0])


def unsummed(buffer, rank):
    mine, experts = ref.batch(rank, repeats=True), ref.experts_of(buffer.local_experts(E))
    want = mine.x.new_zeros((*mine.ids.shape, mine.x.shape[1]))
    for token, k in (mine.ids >= 0).nonzero().tolist():
        want[token, k] = ref.expert(int(mine.ids[token, k]), mine.x[token : token + 1])[0]
    assert torch.equal(buffer.run(mine.x, mine.ids, None, experts, E)[0], want)
    with pytest.raises(serry.ep.StepFailed, match="has no gradient"):
        buffer.run(mine.x.clone().requires_grad_(), mine.ids, None, experts, E)


def all_calls(rank, size):
    buffer = serry.ep.Buffer(dist.group.WORLD, int(1e9), 0, low_latency_mode=True, num_qps_per_rank=E // size)
    first = ref.batch(rank)
    kept = buffer.dispatch(first.x, topk_idx=first.ids, num_experts=E)[0]
    want = kept.clone()
    for step, dtype in enumerate([torch.bfloat16, torch.float32, torch.float16]):
        normal(buffer, rank, size, step, dtype=dtype, repeats=True)
        low_latency(buffer, rank, size, step, dtype=dtype, zero_copy=step == 1)
    normal(buffer, rank, size, tokens=0)
    low_latency(buffer, rank, size, tokens=0)
    low_latency(buffer, rank, size, use_fp8=True)
    low_latency(buffer, rank, size, use_fp8=True, round_scale=True, zero_copy=True)
    for check in exponents, cached, expanded, without_ids, quantised, own_results, ids_of_the_combine:
        check(buffer, rank, size)
    overlapped(buffer, rank, size, 2)
    overlapped(buffer, rank, size, 6)
    overlapped(buffer, rank, size, 3, reversed)
    unsummed(buffer, rank)
    placements(buffer, rank, size)
    buffer.destroy()
    dist.destroy_process_group()
    del buffer
    gc.collect()
    equal(kept, want)  # received rows outlast later steps, the buffer and the group


@pytest.mark.parametrize("size", [1, 2, 3, 4])
def test_all_calls(size):
    ranks.run(all_calls, size, size)


@pytest.mark.parametrize("how", [{"backend": "gloo"}, {"env": {"SERRY_LINKS": "tcp"}}], ids=["gloo", "tcp"])
def test_other_groups(how):
    ranks.run(all_calls, 2, 2, **how)


def on_subgroups(rank):
    groups = [dist.new_group([0, 2]), dist.new_group([1])]
    group = groups[rank % 2]
    buffer = serry.ep.Buffer(group)
    low_latency(buffer, group.rank(), group.size())
    buffer.destroy()


def test_subgroups():
    ranks.run(on_subgroups, 3)


def real_size(rank, size):
    buffer, shape = serry.ep.Buffer(), {"experts": 256, "top_k": 8, "hidden": 7168}
    low_latency(buffer, rank, size, use_fp8=True, zero_copy=True, limit=128, tokens=128, **shape)
    low_latency(buffer, rank, size, zero_copy=True, limit=128, tokens=127, **shape)
    normal(buffer, rank, size, tokens=512, **shape)
    buffer.destroy()


@pytest.mark.long
@pytest.mark.parametrize(("size", "links"), [(4, "auto"), (2, "tcp")])
def test_real_size(size, links):
    ranks.run(real_size, size, size, timeout=900, group_timeout=600, env={"SERRY_LINKS": links})


def small_integers(rank, step=0):
    """Returns a batch and a gradient with which all sums are exact, so that their order does not matter."""
    b = ref.batch(rank, step, dtype=torch.float32, hidden=8, repeats=True)
    return ref.Batch((b.x * 2).round().requires_grad_(), b.ids, ((b.weights * 4).ceil() / 4).requires_grad_()), b.x.flip(1).round()


def gradients_of(out, b, gradient):
    return out.detach(), *torch.autograd.grad(out, (b.x, b.weights), gradient)


def layers(buffer):
    """Returns the same layer in each form of dispatch and combine."""
    local = buffer.local_experts(E)

    def by_run(x, b):
        return buffer.run(x, b.ids, b.weights, ref.experts_of(local), E)[0]

    def by_low_latency(x, b):
        rows, _, handle, _, hook = buffer.low_latency_dispatch(x, b.ids, 2 * N, E, use_fp8=False, return_recv_hook=True)
        hook()
        y = torch.stack([ref.expert(e, block) for e, block in zip(local, rows, strict=True)])
        return buffer.low_latency_combine(y, b.ids, b.weights, handle)[0]

    def by_rank(x, b):
        rows, ids, weights, _, handle, _ = buffer.dispatch(x, topk_idx=b.ids, topk_weights=b.weights, num_experts=E)
        return buffer.combine(ref.rank_experts(local, rows, ids, weights), handle)[0]

    def by_expanding(x, b):
        rows, _, weights, counts, handle, _ = buffer.dispatch(
            x, topk_idx=b.ids, topk_weights=b.weights, num_experts=E, expert_alignment=2, do_expand=True
        )
        return buffer.combine(ref.experts_of(local)(rows, counts) * weights[:, None], handle)[0]

    return by_run, by_low_latency, by_rank, by_expanding


def differentiate(rank):
    buffer = serry.ep.Buffer()
    for step, layer in enumerate(layers(buffer)):
        b, gradient = small_integers(rank, step)  # a rank has no tokens in step 0
        want = gradients_of(ref.combined(ref.Batch(ref.combined(b)[0], b.ids, b.weights))[0], b, gradient)
        for got, expected in zip(gradients_of(layer(layer(b.x, b), b), b, gradient), want, strict=True):
            equal(got, expected)
    b, gradient = small_integers(rank, 1)
    rows, *_, handle, _ = buffer.dispatch(b.x.detach(), topk_idx=b.ids, num_experts=E)
    equal(torch.autograd.grad(buffer.combine(rows, handle, bias=(b.x, b.x))[0], b.x, gradient)[0], 2 * gradient)
    serry.boundary()
    buffer.destroy()


@pytest.mark.parametrize("size", [1, 3])
def test_gradients(size):
    ranks.run(differentiate, size)


def reuse_sums(rank):
    buffer = serry.ep.Buffer(num_experts=E)
    ids, weights = torch.arange(32)[:, None] % E, torch.ones(32, 1)

    def step(value):
        return buffer.run(torch.full((32, 2048), float(value)), ids, weights, lambda rows, _: rows)[0]

    kept = step(1)[5]  # a view keeps the memory too
    dropped = step(2).data_ptr()
    last = step(3)
    assert last.data_ptr() == dropped
    step(4)
    buffer.destroy()
    equal(kept, torch.full((2048,), 1.0))
    equal(last, torch.full((32, 2048), 3.0))


def test_memory_of_sums_is_reused_only_when_dropped():
    ranks.run(reuse_sums, 1)


@pytest.mark.long
def test_benchmark(tmp_path):
    command = [sys.executable, "-m", "serry", "bench", "ep", "--python", sys.executable, "--ranks", "2", "--hidden", "256"]
    refused = subprocess.run([*command, "--experts", "9"], capture_output=True, text=True, timeout=60)
    assert refused.returncode == 2 and "a multiple of the 2 ranks" in refused.stderr
    subprocess.run([*command, "--python-rounds", "1", "--json", tmp_path / "times.json"], check=True, timeout=600)
    (case,) = json.loads((tmp_path / "times.json").read_text())["args"]["cases"]
    assert case["ranks"] == 2 and min(case["go_ns"], case["low_latency_ns"], case["gloo_ns"]) > 0
