"""serry.ep with tensors on GPUs: see gpu_torch.py."""

import contextlib
import functools
import os
import signal
import time

import gpu_torch
import pytest
import ranks
import serry
import torch
from test_gpu import late, run  # noqa: F401

pytestmark = [pytest.mark.serry, pytest.mark.gpu]

EXPERTS, HIDDEN, TOP_K, LIMIT = 6, 512, 2, 8


def batch(rank, put, tokens=None):
    torch.manual_seed(rank)
    tokens = (5, 0, 8)[rank] if tokens is None else tokens
    ids = torch.rand(tokens, EXPERTS).topk(TOP_K).indices
    ids[:1, 0] = -1
    return put(torch.randn(tokens, HIDDEN).bfloat16()), put(ids), put(torch.rand(tokens, TOP_K))


def double(rows, counts=None):
    return rows * 2


def every_form(rank, put):
    """Returns the outputs of each kind of step, on tensors that put makes."""
    buffer, results = serry.ep.Buffer(num_experts=EXPERTS), {}
    x, ids, weights = batch(rank, put)

    def note(name, *tensors):
        assert all(t.device == x.device for t in tensors), name
        results[name] = [
            t.detach().cpu().view(torch.uint8).clone() if t.dtype == torch.float8_e4m3fn else t.detach().cpu().clone() for t in tensors
        ]

    out, handle = buffer.run(x, ids, weights, double)
    note("run", out, handle.missing_experts, handle.lost_weight)

    per_rank, _, per_expert, in_rank, event = buffer.get_dispatch_layout(ids)
    rows, local, row_weights, _, handle, event = buffer.dispatch(x, topk_idx=ids, topk_weights=weights, previous_event=event)
    note("dispatch", per_rank, per_expert, in_rank, rows, local, row_weights, handle.source_rank, handle.source_token)
    note("combine", *buffer.combine(put(double(rows.cpu())), handle, row_weights, bias=x)[:2])
    note("again", buffer.dispatch(put(x.cpu() + 1), handle)[0])
    buffer.synchronize()

    rows, _, row_weights, _, handle, _ = buffer.dispatch(x, topk_idx=ids, topk_weights=weights, do_expand=True, expert_alignment=4)
    note("expanded", rows, row_weights, buffer.combine(rows, handle)[0])
    rows, *_, handle, _ = buffer.dispatch(x, is_token_in_rank=in_rank, num_worst_tokens=20)
    note("by rank", rows, buffer.combine(rows, handle)[0])
    pair = put(x.cpu().to(torch.int8)), put(x.cpu()[:, :3].contiguous())
    (rows, scales), _, _, counts, handle, _ = buffer.dispatch(pair, is_token_in_rank=in_rank, num_tokens_per_expert=per_expert)
    note("one byte", rows, scales, put(torch.tensor(counts)), buffer.combine(put(rows.cpu()[:, :7].float()), handle)[0])
    rows, _, handle, *_ = buffer.low_latency_dispatch(x, ids, LIMIT, use_fp8=False)
    note("masked", handle[1], buffer.low_latency_combine(rows, put(ids.cpu().where(ids.cpu() > 2, -1)), weights, handle)[0])

    for name, options in {"bf16": {"use_fp8": False}, "fp8": {}, "ue8m0": {"round_scale": True, "use_ue8m0": True}}.items():
        stats = put(torch.ones(2, dtype=torch.int32))
        received, counts, handle, _, hook = buffer.low_latency_dispatch(x, ids, LIMIT, None, stats, return_recv_hook=True, **options)
        hook()
        parts = received if isinstance(received, tuple) else (received,)
        note(name, counts, stats, *(part[i, :n] for i, n in enumerate(counts.tolist()) for part in parts))
        y = buffer.get_next_low_latency_combine_buffer(handle)
        y.copy_(put(torch.randn(y.shape).bfloat16()))
        note(f"{name} sums", buffer.low_latency_combine(y, ids, weights, handle, zero_copy=True)[0])

    x.requires_grad_(), weights.requires_grad_()
    out = buffer.run(x, ids, weights, double)[0]
    note("gradients", *torch.autograd.grad(out, (x, weights), put(torch.ones(out.shape).bfloat16())))
    rows, _, row_weights, _, handle, _ = buffer.dispatch(x, topk_idx=ids, topk_weights=weights)
    out, summed, _ = buffer.combine(double(rows), handle, row_weights)
    note("plain gradients", *torch.autograd.grad((out, summed), (x, weights), (x.detach(), weights.detach())))
    buffer.destroy()
    return results


def same_bits(rank, device):
    want, got = every_form(rank, lambda t: t), every_form(rank, lambda t: late(t, device))
    # torch's own reduction gives the gradient of the weights, in an order that depends on the device.
    torch.testing.assert_close(got["gradients"].pop(), want["gradients"].pop(), rtol=1e-4, atol=1e-3)
    torch.testing.assert_close(got, want, rtol=0, atol=0)


@pytest.mark.parametrize("links", ["auto", "tcp"])
def test_same_bits_as_on_the_cpu(run, links):  # noqa: F811
    run(same_bits, 3, env={"SERRY_LINKS": links})


def steady_state(rank, device):
    buffer = serry.ep.Buffer(num_experts=EXPERTS, device=device)
    x, ids, weights = batch(rank, lambda t: t.to(device), tokens=LIMIT)

    def cost(x):
        for _ in range(6):
            before = gpu_torch.driver(rank).counts()
            buffer.run(x, ids, weights, lambda rows, _: rows)
        return {name: n - before[name] for name, n in gpu_torch.driver(rank).counts().items()}

    narrow, wide = cost(x), cost(x.cpu().repeat(1, 2).to(device))
    assert wide["launches"] == 4 and wide["allocations"] == wide["syncs"] == 0, wide
    assert wide["peer_bytes"] == 0 and wide["host_bytes"] == narrow["host_bytes"], "only the routing crosses the host"


@gpu_torch.simulated
def test_a_step_takes_four_launches(run):  # noqa: F811
    run(steady_state, 2)


def low_latency_calls(rank, device):
    tokens, experts, top_k = 8, 32, 8
    buffer = serry.ep.Buffer(num_experts=experts, device=device)
    torch.manual_seed(rank)
    ids = torch.rand(tokens, experts).topk(top_k).indices
    x, ids, weights = (t.to(device) for t in (torch.randn(tokens, HIDDEN).bfloat16(), ids, torch.rand(tokens, top_k)))
    y = torch.ones(experts // 8, 8 * tokens, HIDDEN).bfloat16().to(device)
    for step in range(12):
        before, hooks = gpu_torch.driver(rank).counts(), step % 2 == 1
        given = torch.empty_like(x) if step % 4 == 2 else None  # its sums are copied once the step has succeeded
        rows, counts, handle, _, hook = buffer.low_latency_dispatch(x, ids, tokens, return_recv_hook=hooks)
        if hook:
            hook()
        out, _, hook = buffer.low_latency_combine(y, ids, weights, handle, return_recv_hook=hooks, out=given)
        if hook:
            hook()
        used = {name: n - before[name] for name, n in gpu_torch.driver(rank).counts().items()}
        assert step < 6 or used["waits"] <= 4 and used["calls"] - used["polls"] <= 80 and used["peer_bytes"] == 0, used
        assert step < 6 or (used["launches"], used["copies"]) == (4, given is not None), used
        torch.testing.assert_close(out.cpu()[:, 0].float(), weights.cpu().sum(1), rtol=1e-2, atol=0)
    assert counts.cpu().sum() > 0 and rows[0].shape == y.shape


def alone(rank, device):
    """The last kernel of each half stays queued, so the host counts on the order of the stream."""
    import deep_ep

    buffer = deep_ep.Buffer(torch.distributed.group.WORLD, low_latency_mode=True)
    y, other = torch.ones(256, 16, HIDDEN).bfloat16().to(device), torch.Stream(device)
    for step, tokens in enumerate((16, 16, 16, 1, 16)):
        ids = torch.rand(tokens, 256).topk(8).indices
        x, on_gpu, weights = (t.to(device) for t in (torch.randn(tokens, HIDDEN).bfloat16(), ids, torch.rand(tokens, 8)))
        out, before = torch.empty_like(x), gpu_torch.driver(rank).counts()
        _, counts, handle, _, _ = buffer.low_latency_dispatch(x, on_gpu, 16, 256)
        event = buffer.low_latency_combine(y, on_gpu, weights, handle, out=out)[1]
        used = {name: n - before[name] for name, n in gpu_torch.driver(rank).counts().items()}
        assert step < 2 or (used["launches"], used["waits"], used["copies"], used["allocations"]) == (4, 2, 0, 0), used
        with other:
            event.current_stream_wait()
            sums = out.cpu()
        torch.testing.assert_close(sums[:, 0].float(), weights.cpu().sum(1), rtol=1e-2, atol=0)
        assert counts.cpu().tolist() == ids.flatten().bincount(minlength=256).tolist()
        assert step < 2 or used["calls"] - used["polls"] <= 33, used
    freed = torch.empty(17, HIDDEN, dtype=x.dtype, device=device)[1:]
    freed.untyped_storage().resize_(0)
    with pytest.raises(serry.ep.StepFailed, match="freed"):
        buffer.low_latency_dispatch(freed, on_gpu, 16, 256)
    handle = buffer.low_latency_dispatch(x, on_gpu, 16, 256)[2]
    with pytest.raises(serry.ep.StepFailed, match="freed"):
        buffer.low_latency_combine(y, on_gpu, weights, handle, out=freed)


@gpu_torch.simulated
def test_a_low_latency_step_without_peers_takes_two_waits_and_no_copy(run):  # noqa: F811
    run(alone, 1)


def prefill_waits(rank, device):
    import deep_ep

    buffer = deep_ep.Buffer(torch.distributed.group.WORLD)
    x, ids, weights = (t.to(device) for t in (torch.ones(8, HIDDEN).bfloat16(), torch.rand(8, 32).topk(8).indices, torch.rand(8, 8)))
    for _ in range(4):
        before = gpu_torch.driver(rank).counts()["waits"]
        per_rank, _, per_expert, in_rank, _ = buffer.get_dispatch_layout(ids, 32)
        rows, *_, handle, _ = buffer.dispatch(x, None, per_rank, None, in_rank, per_expert, ids, weights)
        buffer.combine(rows, handle)
    assert (waits := gpu_torch.driver(rank).counts()["waits"] - before) <= 8, waits


def host_costs(rank, device):
    low_latency_calls(rank, device)
    prefill_waits(rank, device)


@gpu_torch.simulated
def test_a_low_latency_step_takes_four_waits_and_a_prefill_step_eight(run):  # noqa: F811
    run(host_costs, 8)


def beside_a_stuck_stream(rank, device):
    buffer = serry.ep.Buffer(num_experts=EXPERTS)
    batches = [[t.to(device) for t in batch(rank, lambda t: t, tokens)] for tokens in (LIMIT, 5000)]
    release, before = gpu_torch.hold(torch.Stream(device)), gpu_torch.driver(rank).counts()
    for x, ids, weights in batches:  # the first step, and one that outgrows the pinned buffers
        buffer.run(x, ids, weights, lambda rows, _: rows)
    buffer.destroy()
    release()
    assert gpu_torch.driver(rank).counts()["syncs"] == before["syncs"]


@gpu_torch.simulated
def test_no_step_waits_for_the_whole_gpu(run):  # noqa: F811
    run(beside_a_stuck_stream, 2)


def fill_torchs_cache(device):
    held = []
    for size in 32 << 20, 1 << 20:
        with contextlib.suppress(torch.OutOfMemoryError):
            while True:
                held.append(torch.empty(size, dtype=torch.uint8, device=device))


def with_a_full_cache(rank, device):
    driver, reserved = gpu_torch.driver(rank), 16 << 20
    x, ids, weights = (t.to(device) for t in batch(rank, lambda t: t, tokens=4000))
    with pytest.warns(RuntimeWarning, match="cannot reserve the buffer's 1099511627776 bytes.*out of GPU memory"):
        unreserved = serry.ep.Buffer(None, 1 << 40, num_experts=EXPERTS)
    before = driver.memory()
    buffer = serry.ep.Buffer(None, reserved // 2, reserved // 2, num_experts=EXPERTS)
    assert driver.memory() == before + reserved

    def empties_the_cache(buffer, x):
        fill_torchs_cache(device)
        before = driver.counts()["syncs"]
        buffer.run(x, ids, weights, lambda rows, _: rows)
        return driver.counts()["syncs"] > before

    assert not empties_the_cache(buffer, x), "the reservation holds what peers read, and torch has the rest"
    assert empties_the_cache(unreserved, torch.empty((len(x), 2 * HIDDEN), dtype=x.dtype, device=device))


@gpu_torch.simulated
def test_a_step_gets_the_memory_that_torch_holds_unused(run):  # noqa: F811
    run(with_a_full_cache, 2, env={"SERRY_TEST_CUDA_MEMORY": str(128 << 20)})


def recorded(rank, device):
    buffer, reader = serry.ep.Buffer(num_experts=EXPERTS), torch.Stream(device)
    x, ids, _ = batch(rank, lambda t: t.to(device), tokens=LIMIT)
    rows = buffer.dispatch(x, topk_idx=ids)[0]
    want, other = rows.cpu(), double(x)
    seen = torch.empty_like(rows)
    release = gpu_torch.hold(reader)
    with reader:
        seen.copy_(rows)
    rows.record_stream(reader)
    del rows
    for _ in range(6):
        buffer.dispatch(other, topk_idx=ids)
    release()
    reader.synchronize()
    assert seen.cpu().equal(want)


@gpu_torch.simulated
def test_record_stream_protects_received_rows(run):  # noqa: F811
    run(recorded, 2)


def kept(rank, device):
    buffer = serry.ep.Buffer(num_experts=EXPERTS)
    x, ids, _ = batch(rank, lambda t: late(t, device), tokens=LIMIT)
    rows, *_, event = buffer.dispatch(x, topk_idx=ids, num_worst_tokens=2 * LIMIT)
    with torch.Stream(device):  # the padded copy is still on the first stream
        event.current_stream_wait()
        want = rows.cpu()
    first = buffer.dispatch(x, topk_idx=ids)[0]
    for _ in range(6):
        buffer.dispatch(double(x), topk_idx=ids)
    buffer.destroy()
    assert len(first) and first.cpu().equal(want[: len(first)])


def test_received_rows_outlast_later_steps_and_the_buffer(run):  # noqa: F811
    run(kept, 2)


def refusals(rank, device):
    buffer = serry.ep.Buffer(num_experts=EXPERTS)
    x, ids, weights = batch(rank, lambda t: late(t, device), tokens=LIMIT)
    want = buffer.run(x, ids, weights, double)[0].cpu()
    with torch.cuda.graph(torch.cuda.CUDAGraph()), pytest.raises(RuntimeError, match="VLLM_USE_BREAKABLE_CUDAGRAPH=1.*decode breakable"):
        buffer.low_latency_dispatch(x, ids, LIMIT)
    with gpu_torch.BreakableGraph():
        for call in (
            lambda: buffer.run(x, ids, weights, double),
            lambda: buffer.dispatch(x, topk_idx=ids),
            lambda: buffer.get_dispatch_layout(ids),
        ):
            with pytest.raises(RuntimeError, match="cudagraph_mode=NONE.*--cuda-graph-backend-decode disabled"):
                call()
    with pytest.raises(serry.ep.StepFailed, match="topk_weights must be a dense tensor on the device .*, but is on cpu"):
        buffer.run(x, ids, weights if rank else weights.cpu(), double)
    with pytest.raises(serry.ep.StepFailed, match="the result of experts must be .* but is on cpu"):
        buffer.run(x, ids, weights, lambda rows, _: rows if rank else rows.cpu())
    with pytest.raises(serry.ep.StepFailed, match="GPU"):
        buffer.run(*(t if rank else t.cpu() for t in (x, ids, weights)), double)
    assert buffer.run(x, ids, weights, double)[0].cpu().equal(want)


def test_bad_input_fails_one_step(run):  # noqa: F811
    run(refusals, 2)


def reused_after_a_kill(rank, device):
    buffer = serry.ep.Buffer(num_experts=EXPERTS, on_failure="drop")
    x, ids, weights = batch(rank, lambda t: t.to(device), 8)
    rows, _, row_weights, _, handle, _ = buffer.dispatch(x, topk_idx=ids, topk_weights=weights)
    want = rows.cpu().where(handle.source_rank.cpu()[:, None] != 1, 0)
    buffer.combine(rows, handle)
    if rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    assert torch.equal(buffer.dispatch(x, handle)[0].cpu(), want)
    summed = buffer.combine(rows, handle, row_weights)[1]
    assert torch.equal(summed.cpu(), weights.cpu().where((ids.cpu() >= 0) & (ids.cpu() // 2 != 1), 0))


def test_a_handle_outlives_a_kill(run):  # noqa: F811
    run(reused_after_a_kill, 3, dead=[1])


def killed(rank, device):
    buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun")
    x, ids, weights = batch(rank, lambda t: late(t, device), tokens=LIMIT)
    want = buffer.run(x, ids, weights, double)[0].cpu()
    out, handle = buffer.run(x, ids, weights, double if rank != 1 else lambda *_: os.kill(os.getpid(), signal.SIGKILL))
    assert out.cpu().equal(want) and handle.active_ranks == (0, 2)


def test_replicas_give_the_same_bits_after_a_kill(run):  # noqa: F811
    run(killed, 3, dead=[1])


def broken_gpu(rank, device, how):
    buffer, store = serry.ep.Buffer(num_experts=EXPERTS, on_failure="drop"), torch.distributed.distributed_c10d._get_default_store()
    buffer.set_timeout(3600)
    x, ids, weights = batch(rank, lambda t: t.to(device), tokens=LIMIT)
    buffer.run(x, ids, weights, double)
    store.set(f"ran {rank}", "yes")
    if rank != 1:
        assert buffer.run(x, ids, weights, double)[1].active_ranks == (0, 2)
        return store.set(f"done {rank}", "yes")
    store.wait(["ran 0", "ran 2"])
    if how == "before":
        gpu_torch.poison(device)
    else:  # the error shows only while the ids are fetched
        gpu_torch.driver(rank).fail("cuEventQuery", 700)
    with pytest.raises(RuntimeError, match="CUDA"):
        buffer.low_latency_dispatch(x, ids, LIMIT)
    store.wait(["done 0", "done 2"])


@pytest.mark.parametrize("how", ["before", pytest.param("during", marks=gpu_torch.simulated)])
def test_sticky_error_takes_one_rank_out(run, how):  # noqa: F811
    run(functools.partial(broken_gpu, how=how), 3)


def repairs_on_the_gpu(rank, device):
    """Expert e is all e + 1, and is written late. Rank 2 dies; some of its experts are copied, and others loaded."""
    buffer, mine = serry.ep.Buffer(num_experts=EXPERTS, on_failure="rerun", strict=True), torch.zeros(4, HIDDEN)
    for slot, expert in enumerate(buffer.local_experts()):
        mine[slot] = expert + 1
    weights = late(mine, device)

    def load(_, expert, slot):
        weights[slot].copy_(torch.full((HIDDEN,), expert + 1.0).to(device))

    def experts(slots, rows, counts):
        own = weights.cpu()[slots].repeat_interleave(torch.tensor(counts, dtype=torch.long), 0)
        return (rows.cpu() * own).to(device)

    def step(scale):
        ids, x = torch.arange(EXPERTS)[:, None], torch.ones(EXPERTS, HIDDEN)
        compute = functools.partial(experts, repair.select())
        out = buffer.run(x.to(device), ids.to(device), torch.ones(EXPERTS, 1).to(device), compute)[0]
        assert torch.equal(out.cpu(), x * (ids + 1) * scale)

    def settle(survivors):
        while repair.sync().busy or sum(map(bool, repair.speeds())) > survivors:
            time.sleep(0.002)

    repair = serry.ep.Repair(buffer, [weights], load=load)
    settle(3)
    step(1)
    ranks.die_last(2)
    settle(2)
    step(1)
    repair.rewrite(1, lambda: weights.copy_(late(weights.cpu() * 2, device)))
    settle(2)
    step(2)
    repair.close()


def test_repair_keeps_weights_on_the_gpu(run):  # noqa: F811
    run(repairs_on_the_gpu, 3, dead=[2])
