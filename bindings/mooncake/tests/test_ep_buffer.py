"""mooncake.ep as SGLang and vLLM call it, bit for bit against the reference of serry.ep."""

import time

import ep_reference as ref
import gpu_torch
import pytest
import serry
import torch
import torch.distributed as dist
from ep_reference import equal
from programs import begin, die, die_last, program, signal
from ranks import long, run

L, N = 4, 16


def check_dispatch(rank, sources, experts, step, received, counts, handle):
    batches = {r: ref.batch(r, step, experts=experts) for r in sources}
    for i in range(L):
        rows, origins, tokens = ref.rows_of_expert(batches, rank * L + i)
        equal(received[i, : counts[i]], rows)
        equal(handle[0][i, : counts[i]], tokens)
        for r, packed in enumerate(handle[1][i].tolist()):
            assert origins[packed >> 32 :][: packed & 0xFFFFFFFF].tolist() == [r] * int((origins == r).sum())


def without(b, ranks):
    return ref.combined(b, [r * L + i for r in ranks for i in range(L)])[0]


def sglang_step(buffer, mask, step, sources, between=lambda: None, timeout=-1, absent=()):
    """Runs a step among the sources. absent are the ranks that are lost between its halves."""
    rank, size = buffer.rank, buffer.group_size
    b, hooked = ref.batch(rank, step, experts=size * L), step % 2 == 1
    how = {"async_finish": not hooked, "return_recv_hook": hooked}
    received, counts, handle, event, hook = buffer.dispatch(b.x, b.ids, mask, N, size * L, timeout, use_fp8=False, **how)
    hook() if hooked else event.current_stream_wait()
    assert received.shape == (L, size * N, 256) and handle[2:] == (N, 256, size * L)
    check_dispatch(rank, sources, size * L, step, received, counts, handle)
    between()
    y = ref.padded_experts(range(rank * L, rank * L + L), received, counts)
    out, event, hook = buffer.combine(y, b.ids, b.weights, mask, timeout, handle, **how)
    hook() if hooked else event.current_stream_wait()
    equal(out, without(b, {*range(size)} - {*sources} | {*absent}))


def sglang_buffer(group):
    from mooncake.mooncake_ep_buffer import Buffer

    return Buffer(group, Buffer.get_ep_buffer_size_hint(N, 256, group.size(), L * group.size()))


def ids_masked_in_place(buffer, mask):
    rank, b = buffer.rank, ref.batch(buffer.rank)
    received, counts, handle, *_ = buffer.dispatch(b.x, b.ids, mask, N, 3 * L, -1, use_fp8=False)
    b.ids[:, 0] = -1
    y = ref.padded_experts(range(rank * L, rank * L + L), received, counts)
    equal(buffer.combine(y, b.ids, b.weights, mask, -1, handle)[0], without(b, [r for r in range(3) if not mask[r]]))


def admit(pg, group, buffer, mask, rank):
    while not all(pg.get_peer_state(group, [rank])):
        time.sleep(0.01)
    pg.recover_ranks(group, [rank])
    buffer.update_ep_member()
    dist.barrier()  # SGLang runs collectives here, before the new rank has a Buffer
    mask[rank] = 1


@program
def founder(rank, size):
    pg, group = begin(rank, size, torch.zeros(4, dtype=torch.int32), False, 4)
    buffer, mask = sglang_buffer(group), torch.tensor([1, 1, 1, 0], dtype=torch.int32)
    sglang_step(buffer, mask, 0, [0, 1, 2])
    sglang_step(buffer, None, 1, [0, 1, 2])
    b = ref.batch(rank)
    (rows, scales), counts, handle, *_ = buffer.dispatch(b.x, b.ids, mask, N, 3 * L, 60_000_000)  # FP8 is the default
    assert scales.transpose(1, 2).is_contiguous()
    ref.padded_experts(range(rank * L, rank * L + L), (rows, scales), counts, buffer.get_next_combine_buffer(handle))
    out = buffer.combine(buffer.get_next_combine_buffer(handle), b.ids, b.weights, mask, 60_000_000, handle, zero_copy=True)[0]
    equal(out, ref.combined(ref.Batch(ref.uncast_fp8(*ref.cast_fp8(b.x)), b.ids, b.weights))[0])
    sglang_step(buffer, torch.ones(128, dtype=torch.int32), 1, [0, 1, 2])
    for wrong in mask[:2], mask.long():
        with pytest.raises(serry.ep.StepFailed, match="rank 2 .*active_ranks"):
            buffer.dispatch(b.x, b.ids, wrong if rank == 2 else mask, N, 3 * L, -1)
    if rank != 1:  # it lives, but is masked and makes no call
        sglang_step(buffer, torch.tensor([1, 0, 1], dtype=torch.int32), 2, [0, 2])
        ids_masked_in_place(buffer, torch.tensor([1, 0, 1], dtype=torch.int32))
    ids_masked_in_place(buffer, mask)
    sglang_step(buffer, mask, 3, [0, 1, 2], lambda: (dist.barrier(), rank == 1 and die()), absent=[1])
    assert mask.tolist() == [1, 0, 1, 0]
    sglang_step(buffer, mask, 4, [0, 2])
    signal().set("lost", "")
    admit(pg, group, buffer, mask, 1)
    sglang_step(buffer, mask, 5, [0, 1, 2])
    grow(pg, group, buffer, mask)


def grow(pg, group, buffer, mask):
    signal().set("recovered", "")
    admit(pg, group, buffer, mask, 3)
    sglang_step(buffer, mask, 6, [0, 1, 2, 3])


@program
def newcomer(rank, size, early):
    pg, group = begin(rank, size, torch.zeros(4, dtype=torch.int32), True, 4)
    mask = torch.tensor([1, 1, 1, rank == 3], dtype=torch.int32)
    if early:
        buffer = sglang_buffer(group)
        sglang_step(buffer, mask, 0, [rank])  # it warms up alone
    pg.join_group(group)
    if early:
        buffer.update_ep_member()
    dist.barrier()
    if not early:
        buffer = sglang_buffer(group)
    if rank == 1:
        sglang_step(buffer, mask, 5, [0, 1, 2])
        grow(pg, group, buffer, mask)
    else:
        sglang_step(buffer, mask, 6, [0, 1, 2, 3])


@pytest.mark.parametrize("early", [True, False], ids=["buffer before the join", "buffer at the first step"])
def test_loss_recovery_and_growth(meeting, early):
    with meeting.start(founder, 3) as ranks:
        ranks.until(lambda: meeting.store.check(["lost"]), dead=[1])
        ranks.add(newcomer, 1, 3, early)
        ranks.until(lambda: meeting.store.check(["recovered"]), dead=[1])
        ranks.add(newcomer, 3, 4, early)
        ranks.results(dead=[1])


@program
def new_buffers(rank, size):
    from mooncake.ep import ElasticBuffer

    _, world = begin(rank, size)
    mask, b = torch.ones(size, dtype=torch.int32), ref.batch(rank, experts=size * L)
    for group in world, dist.new_group(backend="gloo"):
        first, elastic = sglang_buffer(group), ElasticBuffer(group)
        for step in range(2):  # before any step, and after one
            if rank == 1:
                first, elastic = sglang_buffer(group), ElasticBuffer(group)
            else:
                first.update_ep_member()
                elastic.update_ep_member()
            sglang_step(first, mask, step, [0, 1])
            elastic.barrier()
        # Two buffers are independent, so the ranks may start their steps in different orders.
        buffers = [first, sglang_buffer(group)]
        sglang_step(first, mask, 0, [0, 1])
        steps = {i: buffers[i].dispatch(b.x * (i + 1), b.ids, mask, N, size * L, -1, False, False, True) for i in (rank, 1 - rank)}
        for i, buffer in enumerate(buffers):
            received, _, handle, _, hook = steps[i]
            hook()
            out = buffer.combine(received, b.ids, (b.ids >= 0).float(), mask, -1, handle)[0]
            equal(out, b.x * (i + 1) * (b.ids >= 0).sum(1, keepdim=True))
        elastic.destroy()


def test_new_buffer_on_one_rank(meeting):
    with meeting.start(new_buffers, 2, env={"GLOO_SOCKET_IFNAME": "lo"}) as ranks:
        ranks.results()


@program
def one_is_late(rank, size, backend):
    """Rank 2 is evicted, and comes back as the same process."""
    pg, group = begin(rank, size, timeout=600)
    group = dist.new_group(backend="gloo") if backend == "gloo" else group
    buffer, mask = sglang_buffer(group), torch.ones(3, dtype=torch.int32)
    if rank == 2:
        signal().wait(["done 0", "done 1"])
        with pytest.raises(serry.Evicted):
            sglang_step(buffer, mask, 0, [2])
    else:
        sglang_step(buffer, mask, 0, [0, 1], timeout=3_000_000)
        assert mask.tolist() == [1, 1, 0]
        signal().set(f"done {rank}", "")
    if backend == "gloo":
        buffer = sglang_buffer(group)
    elif rank == 2:
        pg.join_group(group)
        dist.barrier()
    else:
        admit(pg, group, buffer, mask, 2)
    sglang_step(buffer, mask.fill_(1), 1, [0, 1, 2])


@pytest.mark.parametrize("backend", ["mooncake-cpu", long("gloo")])
def test_timeout_masks_a_late_rank(meeting, backend):
    with meeting.start(one_is_late, 3, backend, env={"SERRY_FR_DIR": "off", "GLOO_SOCKET_IFNAME": "lo"}) as ranks:
        ranks.results()


def masks_differ(rank, size):
    _, group = begin(rank, size, timeout=600)
    buffer, mask, b = sglang_buffer(group), torch.ones(3, dtype=torch.int32), ref.batch(rank)
    for wrong in 0, 1:  # with two batches in flight, a mask of the wrong length fails its own hook on all ranks
        masks = [mask[:2] if (rank, i) == (1, wrong) else mask for i in (0, 1)]
        steps = [buffer.dispatch(b.x, b.ids, m, N, 3 * L, -1, use_fp8=False, return_recv_hook=True) for m in masks]
        with pytest.raises(serry.ep.StepFailed, match="rank 1 .*active_ranks"):
            for received, _, handle, _, hook in steps:
                hook()
                buffer.combine(received, b.ids, b.weights, mask, -1, handle, return_recv_hook=True)
        sglang_step(buffer, mask, 0, [0, 1, 2])
    dist.barrier()
    with pytest.raises(dist.DistBackendError, match=rf"ranks \[., .*active_ranks differ; on rank {rank} it selects"):
        buffer.dispatch(b.x, b.ids, torch.tensor([1, 1, rank != 1], dtype=torch.int32), N, 3 * L, 5_000_000)
    sglang_step(sglang_buffer(group), mask, 1, [0, 1, 2])
    dist.destroy_process_group()


def test_masks_differ(meeting):
    with meeting.start(masks_differ, 3, env={"SERRY_FR_DIR": "off"}) as ranks:
        ranks.results()


@program
def masked_rank_exits(rank, size):
    """Ranks 0 and 1 mask rank 2, which exits after rank 0 has chosen its session and before rank 1 does."""
    from mooncake._ep_pool import Pool

    group, store = begin(rank, size)[1], signal()
    buffer, mask, connect = sglang_buffer(group), torch.ones(3, dtype=torch.int32), Pool._subgroup
    sglang_step(buffer, mask, 0, [0, 1, 2])
    dist.barrier()
    mask[2] = 0
    if rank == 2:
        store.wait(["chosen"])
        return
    if rank == 0:
        Pool._subgroup = lambda *args: store.set("chosen", "") or connect(*args)
    while rank == 1 and group.live() & 0b100:
        time.sleep(0.01)
    sglang_step(buffer, mask, 1, [0, 1])


def test_a_masked_rank_exits(meeting):
    with meeting.start(masked_rank_exits, 3) as ranks:
        ranks.results()


@program
def one_rank_knows(rank, size):
    """Only rank 0 learns from a message that rank 2 is lost, so the group's mask differs between the survivors."""
    pg, group = begin(rank, size)
    buffer = sglang_buffer(group)
    die_last(rank, size, 2)
    if rank == 0:
        dist.recv(torch.zeros(1), 2)
    assert pg.get_active_ranks(group).tolist() == [1, 1, rank]
    sglang_step(buffer, None, 0, [0, 1])
    dist.barrier()
    sglang_step(buffer, pg.get_active_ranks(group).clone(), 1, [0, 1])
    assert len(buffer._pool._sessions) == 1, "a loss needs no new session"


def test_the_mask_of_the_group_may_differ(meeting):
    with meeting.start(one_rank_knows, 3) as ranks:
        ranks.results(dead=[2])


def vllm_step(buffer, step, sources, between=lambda: None, absent=(), device="cpu"):
    rank, b = buffer.rank, ref.batch(buffer.rank, step, experts=4 * L)
    x, ids, weights = (t.to(device) for t in (b.x, b.ids, b.weights))
    received, counts, handle, _, hook = buffer.dispatch(x, ids, N, 4 * L, use_fp8=False, async_finish=False, return_recv_hook=True)
    hook()
    assert received.shape == (L, 4 * N, 256) and len(handle) == 4 and received.device == counts.device == x.device
    received, counts = received.cpu(), counts.cpu()
    check_dispatch(rank, sources, 4 * L, step, received, counts, [t.cpu() for t in handle[:2]])
    between()
    y, out = ref.padded_experts(range(rank * L, rank * L + L), received, counts).to(device), torch.empty_like(x)
    buffer.combine(y, ids, weights, handle, async_finish=False, zero_copy=False, return_recv_hook=True, out=out)[2]()
    equal(out.cpu(), without(b, {0, 1, 2, 3} - {*sources} | {*absent}))
    status = torch.zeros(4, dtype=torch.int32, device=device)
    buffer.query_mask_buffer(status)
    assert status.tolist() == [int(r not in sources or r in absent) for r in range(4)]


def scaled(rank, size, replacement=False):
    """Ranks 0 and 1 begin. Rank 2 is staged and committed, dies, is replaced, and is then removed."""
    from mooncake.ep import Buffer

    store = signal()
    buffer = Buffer.create_elastic(rank=rank, tcp_store_group=store, timeout_ms=50_000)
    buffer.update_memory_buffers(4, L, Buffer.get_rdma_size_hint(N, 256, 4, 4 * L))
    buffer.connect_ranks(range(3 if rank == 2 else 2))
    if rank < 2:
        vllm_step(buffer, 0, [0, 1])
        if rank == 0:  # as vLLM warms up
            buffer.update_mask_buffer(1, mask=True)
            vllm_step(buffer, 1, [0])
            buffer.update_mask_buffer(1, mask=False)
        buffer.connect_ranks([2], activate=False)
        vllm_step(buffer, 2, [0, 1])
        buffer.update_mask_buffer(2, mask=False)
    if not replacement:

        def kill():
            store.set(f"received {rank}", "")
            if rank == 2:
                store.wait(["received 0", "received 1"])
                die()

        vllm_step(buffer, 3, [0, 1, 2], kill, absent=[2])
        vllm_step(buffer, 4, [0, 1])
        store.set("lost", "")
        buffer.disconnect_ranks([2])
        buffer.connect_ranks([2])
    buffer.barrier()
    with pytest.raises(serry.ep.StepFailed, match="rank 1 .*topk_idx"):
        buffer.dispatch(torch.zeros(1, 256).bfloat16(), torch.tensor([[4 * L if rank == 1 else 0]]), N)
    vllm_step(buffer, 5, [0, 1, 2])
    if rank < 2:
        buffer.disconnect_ranks([2])
        vllm_step(buffer, 6, [0, 1])
    buffer.destroy()


def test_create_elastic(meeting):
    with meeting.start(scaled, 3) as ranks:
        ranks.until(lambda: meeting.store.check(["lost"]), dead=[2])
        ranks.add(scaled, 2, 3, True)
        ranks.results(dead=[2])


@program
def returns_after_a_death(rank, size, call):
    """Rank 2 dies after a call. Rank 1 has returned from it by then, but rank 0 is still inside when it learns of the death."""
    from mooncake._ep_session import Session
    from mooncake.ep import Buffer

    group, store = begin(rank, size)[1], signal()
    b, mask = ref.batch(rank), torch.ones(3, dtype=torch.int32)
    report = Session.report
    if call == "group dispatch":
        buffer = sglang_buffer(group)
    else:
        buffer = Buffer.create_elastic(rank=rank, tcp_store_group=store, timeout_ms=50_000)
        buffer.update_memory_buffers(3, L)
        buffer.connect_ranks(range(3))

    def masked_after_call():
        if call == "group dispatch":
            buffer.dispatch(b.x, b.ids, mask, N, 3 * L, -1)
            return (1 - mask).tolist()
        buffer.barrier() if call == "barrier" else buffer.dispatch(b.x, b.ids, N)
        buffer.query_mask_buffer(mask)
        return mask.tolist()

    def descheduled(session, step, *args):
        store.set("received", "")
        while step.channel.info().active[0] & 0b100:
            time.sleep(0.01)
        report(session, step, *args)

    masked_after_call()
    if rank == 0:
        Session.report = descheduled
    first = masked_after_call()
    store.set(f"returned {rank}", "")
    if rank == 2:
        store.wait(["received", "returned 1"])
        die()
    return first, masked_after_call()


@pytest.mark.parametrize("call", ["group dispatch", "elastic dispatch", "barrier"])
def test_survivors_mask_a_rank_in_the_same_call(meeting, call):
    with meeting.start(returns_after_a_death, 3, call) as ranks:
        assert ranks.results(dead=[2])[:2] == [([0, 0, 0], [0, 0, 1])] * 2


def retries(rank, size):
    """Rank 1 is late, and all ranks then follow vLLM's instruction "retry". It resets its mask at a different point in each turn."""
    from mooncake.ep import Buffer
    from serry.ep._world import is_over

    store = signal()
    buffer = Buffer.create_elastic(rank=rank, tcp_store_group=store, timeout_ms=50_000)
    buffer.update_memory_buffers(4, L)
    buffer.connect_ranks(range(3))
    for turn in "after the error", "after the eviction notice", "before the eviction notice":
        vllm_step(buffer, 0, [0, 1, 2])
        if rank == 1:
            (session,) = buffer._sessions
            if turn == "before the eviction notice":
                buffer.clean_mask_buffer()
            store.set(f"late {turn}", "")
            store.wait([f"masked {turn} {r}" for r in (0, 2)])
            if turn == "after the eviction notice":
                while not is_over(session.backend):  # the survivors do not wait for the notice to arrive
                    time.sleep(0.01)
            else:
                with pytest.raises(serry.Evicted):
                    vllm_step(buffer, 1, [1])
        else:
            store.wait([f"late {turn}"])
            buffer._session().buffer.set_timeout(1)  # only here, so that a slow start cannot exceed it
            vllm_step(buffer, 1, [0, 2])
            store.set(f"masked {turn} {rank}", "")
        buffer.clean_mask_buffer()
    vllm_step(buffer, 2, [0, 1, 2])
    buffer.destroy()


def test_an_evicted_rank_retries(meeting):
    with meeting.start(retries, 3, env={"SERRY_FR_DIR": "off"}) as ranks:
        ranks.results()


def mooncake_ep_backend(rank, size):
    """The calls of vLLM 0.35's backend mooncake_ep: start, warm-up, "retry" after rank 1 was late, and "scale_down" after rank 0 died."""
    from mooncake.mooncake_ep_buffer import Buffer

    device, store = gpu_torch.device(rank), signal()
    buffer = Buffer.create_elastic(rank=rank, tcp_store_group=dist.PrefixStore("mooncake_ep", store), timeout_ms=50_000)
    hint = Buffer.get_rdma_size_hint(num_max_dispatch_tokens_per_rank=N, hidden=256, num_ranks=4, num_experts=4 * L)
    buffer.update_memory_buffers(num_ranks=4, num_experts_per_rank=L, num_rdma_bytes=hint)
    buffer.connect_ranks([0, 1, 2])

    def mask(ranks, masked):
        for r in ranks:
            buffer.update_mask_buffer(r, mask=masked)
        torch.accelerator.current_stream().synchronize()

    def clean_buffers():
        buffer.get_local_buffer_tensor(dtype=torch.int8, use_rdma_buffer=True).zero_()
        buffer.clean_mask_buffer()
        torch.accelerator.current_stream().synchronize()

    def fp8_step(where):
        b = ref.batch(rank, 9, experts=4 * L)
        ids = b.ids.to(where)
        (rows, scales), counts, handle, _, hook = buffer.dispatch(b.x.to(where), ids, N, 4 * L, use_fp8=True, return_recv_hook=True)
        hook()
        buffer.combine(torch.zeros(rows.shape, dtype=torch.bfloat16).to(where), ids, b.weights.to(where), handle)
        return [t[i, :n] for t in (rows.view(torch.uint8).cpu(), scales.cpu()) for i, n in enumerate(counts.tolist())]

    mask({0, 1, 2} - {rank}, True)
    vllm_step(buffer, 0, [rank], device=device)
    mask({0, 1, 2} - {rank}, False)
    torch.testing.assert_close(fp8_step(device), fp8_step("cpu"), rtol=0, atol=0)
    vllm_step(buffer, 1, [0, 1, 2], device=device)

    if rank == 1:
        store.wait(["masked 0", "masked 2"])
        with pytest.raises(serry.Evicted):
            vllm_step(buffer, 2, [1], device=device)
    else:
        buffer._session().buffer.set_timeout(1)  # only here, so that a slow start cannot exceed it
        vllm_step(buffer, 2, [0, 2], device=device)
        store.set(f"masked {rank}", "")
    clean_buffers()
    vllm_step(buffer, 3, [0, 1, 2], device=device)

    def kill():
        store.set(f"received {rank}", "")
        if rank == 0:
            store.wait(["received 1", "received 2"])
            die()

    vllm_step(buffer, 4, [0, 1, 2], kill, absent=[0], device=device)
    clean_buffers()
    mask([0], True)
    vllm_step(buffer, 5, [1, 2], device=device)
    buffer.set_tcp_store_group(None)
    vllm_step(buffer, 6, [1, 2], device=device)
    buffer.barrier()


@pytest.mark.gpu
def test_vllm_retries_and_scales_down_on_gpus(meeting):
    with meeting.start(mooncake_ep_backend, 3, env=gpu_torch.environment() | {"SERRY_FR_DIR": "off"}) as ranks:
        ranks.results(dead=[0])


def test_custom_memory_pools_use_torchs_allocator(caplog):
    from mooncake.allocator import BarexAllocator, NVLinkAllocator

    for kind in NVLinkAllocator, BarexAllocator:
        assert kind.get_allocator(torch.device("cuda", 0)).allocator() is None  # the default of torch.cuda.MemPool
        assert f"{kind.__name__} gives ordinary CUDA memory" in caplog.text


@program
def elastic_buffer(rank, size):
    from mooncake.mooncake_elastic_buffer import ElasticBuffer

    _, group = begin(rank, size)
    buffer = ElasticBuffer(group, num_max_tokens_per_rank=N, hidden=256, num_topk=3)
    batches, placement = {r: ref.batch(r) for r in range(size)}, ref.contiguous(12, size)
    b, local = batches[rank], placement[rank]
    x, ids, weights, handle, _ = buffer.dispatch(b.x, b.ids, b.weights, 12)
    tokens = [ref.among(batch.ids, local).any(1).nonzero()[:, 0] for batch in batches.values()]
    equal(handle.recv_src_metadata[:, 0], torch.cat([r * N + t for r, t in enumerate(tokens)]).int())
    equal(handle.psum_num_recv_tokens_per_scaleup_rank, torch.tensor([len(t) for t in tokens]).cumsum(0).int())
    equal(buffer.combine(ref.rank_experts(local, x, ids, weights), handle)[0], ref.combined_by_rank(b, placement))
    again, ids_again, *_ = buffer.dispatch(b.x, handle=handle)
    equal(again, x)
    equal(ids_again, ids)
    assert (buffer.num_scaleout_ranks, buffer.num_scaleup_ranks, buffer.scaleout_rank_idx, buffer.scaleup_rank_idx) == (1, size, 0, rank)
    unsynced = buffer.dispatch(b.x[:1], torch.tensor([[0, 11]]), do_cpu_sync=False)[3]
    assert (unsynced.num_experts, unsynced.num_recv_tokens_per_expert_list, unsynced.num_recv_tokens) == (12, [], size)
    with pytest.raises(serry.ep.StepFailed, match="num_experts"):
        buffer.dispatch(b.x[:1], torch.tensor([[11 - 2 * rank]]))
    buffer.barrier()
    by_token, origins = x.clone(), handle.recv_src_metadata[:, 0]
    x, expanded_ids, _, handle, _ = buffer.dispatch(b.x, b.ids, num_experts=12, expert_alignment=4, do_expand=True)
    equal(expanded_ids, ids)
    equal(handle.recv_src_metadata[:, 0], origins)
    equal(x[handle.recv_src_metadata[:, 2:][ids >= 0].long()], by_token[(ids >= 0).nonzero()[:, 0]])
    y = ref.experts_of(local)(x, handle.num_recv_tokens_per_expert_list)
    equal(buffer.combine(y, handle)[0], ref.combined(ref.Batch(b.x, b.ids, torch.ones_like(b.weights)))[0])
    with pytest.raises(serry.ep.StepFailed, match="rank 1 .*too many tokens"):
        buffer.dispatch(b.x, b.ids, num_experts=12, num_max_tokens_per_rank=8)
    buffer.destroy()


def test_elastic_buffer(meeting):
    with meeting.start(elastic_buffer, 2) as ranks:
        ranks.results()


def returns_on_gloo(rank):
    """Rank 1 is late once. The experts work in place, and the program frees their rows before the hook of the combine."""
    from mooncake.mooncake_ep_buffer import Buffer

    buffer, mask, ids = Buffer(dist.group.WORLD), torch.ones(3, dtype=torch.int32), torch.tensor([[0, 1, 2]])

    def step(timeout=-1):
        rows, _, handle, _, _ = buffer.dispatch(torch.ones(1, 8), ids, mask, 1, 3, timeout, use_fp8=False)
        out, _, hook = buffer.combine(rows.mul_(2**rank), ids, torch.ones(1, 3), mask, timeout, handle, return_recv_hook=True)
        rows.zero_().untyped_storage().resize_(0)
        hook()
        return out[0, 0].item(), mask.tolist()

    assert step() == (7, [1, 1, 1])
    dist.barrier()
    if rank != 1:
        assert step(1_000_000) == (5, [1, 0, 1])
    dist.barrier()
    if rank == 1:
        with pytest.raises(serry.Evicted):
            step()
    mask.fill_(1)
    buffer.update_ep_member()
    assert step() == step() == (7, [1, 1, 1])
    dist.barrier()


def test_update_ep_member_brings_a_late_rank_back_on_gloo():
    run(returns_on_gloo, 3, backend="gloo", env={"SERRY_FR_DIR": "off"})


@program
def counts_its_calls(rank, size):
    from mooncake.ep import Buffer

    group, b, mask = begin(rank, size)[1], ref.batch(rank), torch.ones(size, dtype=torch.int32)
    y = torch.zeros(L, size * N, b.x.shape[1], dtype=b.x.dtype)
    of_group, of_store = sglang_buffer(group), Buffer.create_elastic(rank=rank, tcp_store_group=signal())
    of_store.update_memory_buffers(size, L)
    of_store.connect_ranks(range(size))

    def with_mask():
        _, _, handle, _, hook = of_group.dispatch(b.x, b.ids, mask, N, size * L, -1, return_recv_hook=True)
        hook()
        of_group.combine(y, b.ids, b.weights, mask, -1, handle, return_recv_hook=True)[2]()

    def elastic():
        _, _, handle, _, hook = of_store.dispatch(b.x, b.ids, N, return_recv_hook=True)
        hook()
        of_store.combine(y, b.ids, b.weights, handle, return_recv_hook=True)[2]()

    return ref.python_calls(with_mask), ref.python_calls(elastic)


def test_a_step_makes_few_python_calls(meeting):
    with meeting.start(counts_its_calls, 3) as ranks:
        for names in ranks.results()[0]:
            print("Python calls:", len(names))
            assert 0 < len(names) <= 40, " ".join(names)
