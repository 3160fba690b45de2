"""What deep_ep adds to serry.ep, bit for bit against ep_reference."""

import contextlib
import itertools
import os
import signal

import deep_ep
import ep_reference as ref
import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from deep_ep.utils import EventHandle, EventOverlap
from ep_reference import equal

E, N, SIZE = 12, 16, 3
PLACEMENT = ref.contiguous(E, SIZE)


def everyone(step=1):
    return {rank: ref.batch(rank, step) for rank in range(SIZE)}


def mask_of(buffer):
    status = torch.full((SIZE,), 7, dtype=torch.int32)
    buffer.low_latency_query_mask_buffer(status)
    return status.tolist()


def low_latency(buffer, b, between=lambda: None):
    rows, counts, handle, _, hook = buffer.low_latency_dispatch(b.x, b.ids, N, E, use_fp8=False, return_recv_hook=True)
    src_info, layout_range, *sizes = handle  # before the hook, which fills them
    assert isinstance(handle, tuple) and sizes == [N, 256, E]
    hook()
    y = ref.padded_experts(PLACEMENT[buffer.rank], rows, counts, buffer.get_next_low_latency_combine_buffer(handle))
    between()
    return buffer.low_latency_combine(y, b.ids, b.weights, handle, zero_copy=True)[0], src_info, layout_range


def scales(rank):
    buffer, plain = deep_ep.Buffer(dist.group.WORLD), serry.ep.Buffer()
    torch.manual_seed(rank)
    ids = ref.batch(rank, 1).ids
    x, local, rows = (torch.randn(len(ids), 1024) * 2 ** torch.arange(8).repeat_interleave(128)).bfloat16(), E // SIZE, SIZE * N
    for options, groups in ({}, 8), ({"round_scale": True}, 8), ({"round_scale": True, "use_ue8m0": True}, 2):
        (_, want), counts, *_ = plain.low_latency_dispatch(x, ids, N, E, **options)
        (_, got), _, _, _, hook = buffer.low_latency_dispatch(x, ids, N, E, return_recv_hook=True, **options)
        hook()
        assert want.is_contiguous() and got.shape == (local, rows, groups) and got.stride() == (groups * rows, 1, rows)
        assert counts.sum() > 0
        for i, n in enumerate(counts.tolist()):
            equal(got[i, :n], want[i, :n])
    buffer.synchronize(), plain.synchronize()


def test_scales_are_column_major():
    ranks.run(scales, SIZE)


def first_interface(rank):
    buffer, batches, local = deep_ep.Buffer(dist.group.WORLD, 64, use_fabric=False), everyone(), PLACEMENT[rank]
    b = batches[rank]
    assert b.ids.dtype == deep_ep.topk_idx_t
    per_rank, _, per_expert, in_rank, _ = buffer.get_dispatch_layout(b.ids, E, previous_event=EventOverlap(EventHandle()))
    rows, ids, weights, _, handle, event = buffer.dispatch(b.x, None, per_rank, None, in_rank, per_expert, b.ids, b.weights)
    waits = []
    event.register_hook_after_wait(lambda: waits.append(rank))
    with event(release_handle=True):
        assert not waits
    assert waits == [rank]
    equal(buffer.combine(ref.rank_experts(local, rows, ids, weights), handle)[0], ref.combined_by_rank(b, PLACEMENT))
    tokens = [ref.among(other.ids, local).any(1).nonzero()[:, 0].int() for other in batches.values()]
    assert isinstance(handle, tuple) and handle[0][:, rank].tolist() == list(itertools.accumulate(map(len, tokens)))
    equal(handle[3], torch.cat(tokens))
    equal(buffer.dispatch(b.x, handle=handle)[0], rows)
    with pytest.raises(serry.ep.StepFailed, match="rank 1 .*handle must come from"):
        buffer.combine(rows, tuple(handle) if rank == 1 else handle)

    out, src_info, layout_range = low_latency(buffer, b)
    equal(out, ref.combined(b)[0])
    for i, e in enumerate(local):
        for source, span in enumerate(layout_range[i].tolist()):
            equal(src_info[i, span >> 32 :][: span % 2**32], (batches[source].ids == e).nonzero()[:, 0].int())

    buffer.get_local_buffer_tensor(torch.int32).fill_(5)
    equal(buffer.get_local_buffer_tensor(torch.int32, torch.Size([2, 3]), 10), torch.full((2, 3), 5, dtype=torch.int32))
    with pytest.raises(ValueError, match="16 elements"):
        buffer.get_local_buffer_tensor(torch.int32, torch.Size([7]), 10)


def masks(rank):
    buffer, b = deep_ep.Buffer(dist.group.WORLD, enable_shrink=True), ref.batch(rank, 1)
    buffer.low_latency_update_mask_buffer(1, True)
    assert mask_of(buffer) == [0, 1, 0]
    out, _, layout_range = low_latency(buffer, b, buffer.low_latency_clean_mask_buffer)
    equal(out, ref.combined(b, range(E) if rank == 1 else PLACEMENT[1])[0])
    assert not (layout_range[:, 1] % 2**32).any() and mask_of(buffer) == [0, 0, 0]
    out = low_latency(buffer, b, lambda: rank == 0 and buffer.low_latency_update_mask_buffer(2, True))[0]
    equal(out, ref.combined(b, PLACEMENT[2] if rank == 0 else ())[0])
    buffer.low_latency_update_mask_buffer(2, False)
    equal(low_latency(buffer, b)[0], ref.combined(b)[0])
    with pytest.raises(ValueError, match="rank_to_mask"):
        buffer.low_latency_update_mask_buffer(SIZE, True)
    with contextlib.suppress(serry.RankLost):  # rank 2 may leave the barrier and die before the others have left it
        dist.barrier()
    if rank == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    buffer.clean_low_latency_buffer(N, 256, E)
    buffer.low_latency_clean_mask_buffer()
    assert mask_of(buffer) == [0, 0, 1]
    equal(low_latency(buffer, b)[0], ref.combined(b, PLACEMENT[2])[0])


def shrinks(rank):
    """Rank 1 destroys its buffer between the halves of a step, and the mask follows the data."""
    buffer, b = deep_ep.Buffer(dist.group.WORLD, enable_shrink=True), ref.batch(rank, 1)
    rows, counts, handle, *_ = buffer.low_latency_dispatch(b.x, b.ids, N, E, use_fp8=False)
    if rank == 1:
        buffer.destroy()
    else:
        assert mask_of(buffer) == [0, 0, 0]
        for _ in range(2):
            out = buffer.low_latency_combine(ref.padded_experts(PLACEMENT[rank], rows, counts), b.ids, b.weights, handle)[0]
            equal(out, ref.combined(b, PLACEMENT[1])[0])
            assert mask_of(buffer) == [0, 1, 0]
    dist.barrier()


def elastic(rank, multiple):
    buffer = deep_ep.ElasticBuffer(dist.group.WORLD, num_max_tokens_per_rank=N, hidden=256, allow_multiple_reduction=multiple)
    batches, local = everyone(), PLACEMENT[rank]
    b, stats = batches[rank], torch.zeros(len(local), dtype=torch.int32)
    x, ids, weights = (torch.cat([getattr(other, name) for other in batches.values()]) for name in ("x", "ids", "weights"))
    here = ref.among(ids, local)
    arrived, counts = here.any(1), [int((ids == e).sum()) for e in local]
    numbers = torch.cat([r * N + torch.arange(len(other.x)) for r, other in batches.items()])[arrived].int()
    starts = [0, *itertools.accumulate(-(-n // 4) * 4 for n in counts)]
    given = {"topk_idx": b.ids, "topk_weights": b.weights, "num_experts": E, "expert_alignment": 4, "previous_event": buffer.capture()}
    sent_weights = b.weights.where(b.ids >= 0, 0)

    rows, local_ids, row_weights, flat, _ = buffer.dispatch(b.x, cumulative_local_expert_recv_stats=stats, do_handle_copy=False, **given)
    pair, none, _, grouped, _ = buffer.dispatch(ref.cast_fp8(b.x), do_expand=True, use_tma_aligned_col_major_sf=True, **given)
    assert none is None and pair[1].stride(0) == 1 and stats.tolist() == counts
    assert flat.topk_idx is b.ids and grouped.topk_idx.data_ptr() != b.ids.data_ptr()
    assert flat.psum_num_recv_tokens_per_expert.tolist() == starts[1:]
    assert grouped.psum_num_recv_tokens_per_expert.tolist() == [start + n for start, n in zip(starts, counts, strict=False)]
    for handle in flat, grouped:
        equal(handle.recv_src_metadata[:, 0], numbers)
        assert handle.psum_num_recv_tokens_per_scaleup_rank.tolist() == [int((numbers < (r + 1) * N).sum()) for r in range(SIZE)]
    slots = grouped.recv_src_metadata[:, 2:]
    equal(slots >= 0, here[arrived])
    tokens = (slots >= 0).nonzero()[:, 0]
    equal(pair[1][slots[slots >= 0]], ref.cast_fp8(x[arrived][tokens])[1])

    again = buffer.dispatch(b.x, handle=flat)
    equal(again[0], rows)
    equal(again[1], (ids - local[0]).where(here, -1)[arrived])
    expanded, _, expanded_weights, *_ = buffer.dispatch(b.x, topk_weights=b.weights, handle=grouped, do_expand=True)
    equal(expanded_weights[slots[slots >= 0]], weights[here])
    out, summed, _ = buffer.combine(ref.rank_experts(local, rows, local_ids, row_weights), flat, row_weights)
    equal(out, ref.combined_by_rank(b, PLACEMENT))
    equal(summed, sent_weights)
    y, unweighted = ref.experts_of(local)(expanded, grouped.num_recv_tokens_per_expert_list), ref.Batch(b.x, b.ids, b.weights * 0 + 1)
    out, summed, _ = buffer.combine(y, grouped, expanded_weights)
    equal(out, ref.combined_by_rank(unweighted, PLACEMENT) if multiple else ref.combined(unweighted)[0])
    equal(summed, sent_weights)

    for wrong, text in [
        ({"num_max_tokens_per_rank": 1}, "too many tokens"),
        ({"handle": grouped}, "do_expand is False, but handle was made with True"),
        ({"cumulative_local_expert_recv_stats": stats[1:]}, "stats must have the shape"),
    ]:
        with pytest.raises(serry.ep.StepFailed, match=f"rank 1 .*{text}"):
            buffer.dispatch(b.x, **given | (wrong if rank == 1 else {}))
    buffer.barrier()
    buffer.destroy()


def all_calls(rank):
    first_interface(rank)
    elastic(rank, multiple=True)
    elastic(rank, multiple=False)


@pytest.mark.parametrize("backend", ["serry", "gloo"])
def test_all_calls(backend):
    ranks.run(all_calls, SIZE, backend=backend)


def test_shrink():
    ranks.run(shrinks, SIZE)


def test_masks():
    ranks.run(masks, SIZE, dead=[2], env={"SERRY_FR_DIR": "off"})


def ownership(rank):
    """Rank 0 has few tokens, so it is through with each combine while rank 1 still reads its results."""
    tokens = 512 if rank else 1
    x, ids, ones = torch.ones(tokens, 1024, dtype=torch.bfloat16), torch.tensor([[0, 1]] * tokens), torch.ones(tokens, 2)
    buffer, elastic = deep_ep.Buffer(dist.group.WORLD), deep_ep.ElasticBuffer(dist.group.WORLD, num_max_tokens_per_rank=512)
    assert buffer.num_sms == 20

    def free(*tensors):
        for t in tensors:
            t.untyped_storage().resize_(0)

    for own_rows in True, False:
        rows, _, handle, _, _ = buffer.low_latency_dispatch(x, ids, 512, 2, use_fp8=False)
        y = rows.mul_(2) if own_rows else buffer.get_next_low_latency_combine_buffer(handle).fill_(2)
        out, _, hook = buffer.low_latency_combine(y, ids, ones, handle, return_recv_hook=True)
        y.zero_()
        dist.barrier()
        hook()
        assert out.eq(4).all()
        free(rows, y, out)
    for source in (buffer, elastic) * 5:
        rows, *_, handle, _ = source.dispatch(x, topk_idx=ids, num_experts=2)
        out = source.combine(rows.mul_(2), handle)[0]
        rows.zero_()
        assert out.eq(4).all()
    rows, *_, handle, _ = buffer.dispatch(x.requires_grad_(), topk_idx=ids, num_experts=2)
    y = 2 * rows
    free(rows)
    buffer.combine(y, handle)[0].sum().backward()
    assert x.grad.eq(4).all()


def test_tensors_are_the_callers():
    ranks.run(ownership, 2)


def internode(rank, size):
    buffer, ids = deep_ep.Buffer(dist.group.WORLD), torch.tensor([[0, 1], [1, size - 1], [-1, size - 1]])
    per_rank, per_node, per_expert, in_rank, _ = buffer.get_dispatch_layout(ids, size)
    assert (per_node is None) if size <= 8 else (per_node.dtype, per_node.tolist()) == (torch.int32, [2, 2])
    dispatch, x = buffer.internode_dispatch if size <= 8 else buffer.dispatch, torch.full((3, 8), 1.0 * rank)
    rows, *_, handle, _ = dispatch(x, None, per_rank, per_node, in_rank, per_expert)
    assert len(handle) == 10 and handle[0] is in_rank
    assert handle[-4].tolist() == [(source + 1) * int(per_rank[rank]) for source in range(size)]
    equal(handle[7].view(torch.int32)[:, 0], rows[:, 0].int() // 8)
    equal(buffer.internode_combine(rows, handle)[0], x * in_rank.sum(1, keepdim=True))
    dist.barrier()


@pytest.mark.parametrize("size", [3, ranks.long(9)])
def test_internode(size):
    ranks.run(internode, size, size, timeout=200)


def late(rank, latecomers):
    """As in vLLM's recovery, on gloo. Rank 3 has died before."""
    buffer, living = deep_ep.Buffer(dist.group.WORLD, enable_shrink=True), dist.new_group([0, 1, 2])
    ids, status = torch.tensor([[0, 1, 2, 3]]), torch.zeros(4, dtype=torch.int32)

    def step():
        rows, _, handle, _, _ = buffer.low_latency_dispatch(torch.ones(1, 8), ids, 1, 4, use_fp8=False)
        out = buffer.low_latency_combine(rows * 2**rank, ids, torch.ones(1, 4), handle)[0]
        buffer.low_latency_query_mask_buffer(status)
        return out[0, 0].item(), status.tolist()

    if rank == 3:
        for other in range(3):
            dist.recv(torch.zeros(1), other)
        os.kill(os.getpid(), signal.SIGKILL)
    with contextlib.suppress(RuntimeError):  # gloo may see the death first
        dist.send(torch.zeros(1), 3)
    assert step() == (7, [0, 0, 0, 1])
    for latecomer in latecomers:
        if rank != latecomer:
            dist.recv(torch.zeros(1), latecomer, living)
            buffer.set_timeout(1)
            assert step() == (7 - 2**latecomer, [int(r in (latecomer, 3)) for r in range(4)])
            buffer.set_timeout(3600)
        else:
            for other in {0, 1, 2} - {rank}:
                dist.send(torch.zeros(1), other, living)
        dist.barrier(living)
        if rank == latecomer:
            with pytest.raises(serry.Evicted):
                step()
        buffer.low_latency_clean_mask_buffer()
        buffer.low_latency_query_mask_buffer(status)
        assert status[:3].tolist() == [0, 0, 0]
        assert step() == step() == (7, [0, 0, 0, 1])
    dist.barrier(living)


@pytest.mark.parametrize("latecomers", [[0], ranks.long([2, 0, 2])])
def test_cleaning_the_masks_brings_a_late_rank_back(latecomers):
    ranks.run(late, 4, latecomers, backend="gloo", dead=[3], env={"SERRY_FR_DIR": "off", "GLOO_SOCKET_IFNAME": "lo"})
