"""Dispatch, combine and collectives as breaks in CUDA graphs: see gpu_torch.py. The long tests use the engines' own capture classes."""

import contextlib
import functools
import gc
import os
import signal
import sys

import engine_graphs
import gpu_torch
import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from test_gpu import run  # noqa: F401

pytestmark = [pytest.mark.serry, pytest.mark.gpu]

RANKS, LOCAL, HIDDEN, TOP_K, LIMIT = 3, 2, 512, 2, 8
EXPERTS = RANKS * LOCAL


def store():
    return dist.distributed_c10d._get_default_store()


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def meet(name, rank, members):
    """Is a barrier that a death cannot fail."""
    store().set(f"{name} {rank}", "")
    store().wait([f"{name} {r}" for r in members])


def batch(seed, tokens, experts=EXPERTS, hidden=HIDDEN, top_k=TOP_K):
    torch.manual_seed(seed)
    ids = torch.rand(tokens, experts).topk(top_k).indices
    ids[:1, 0] = -1
    return torch.randn(tokens, hidden).bfloat16(), ids, torch.rand(tokens, top_k)


def on(device, tensors):
    return [t.to(device) for t in tensors]


def load(inputs, values):
    for to, value in zip(inputs, values, strict=True):
        to.copy_(value)


def experts_of(received, gains):
    """Multiplies each block of rows by its gain. Products alone have the same bits on all devices."""
    rows, scales = received if isinstance(received, tuple) else (received, None)
    rows = rows.float() if scales is None else rows.float() * scales.repeat_interleave(128, -1)
    return (rows * gains[:, None, None]).bfloat16()


def expected(x, ids, weights):
    """Returns the sums for experts whose gain is their id plus 1."""
    total = torch.zeros(x.shape)
    for id_, weight in zip(ids.t(), weights.t(), strict=True):
        total += (x.float() * (id_[:, None] + 1)).bfloat16().float() * weight[:, None].where(id_[:, None] >= 0, 0)
    return total.bfloat16()


def elastic_buffer(rank, size, local=LOCAL, connected=None):
    buffer = pytest.importorskip("mooncake.ep").Buffer.create_elastic(rank=rank, tcp_store_group=store(), timeout_ms=60_000)
    buffer.update_memory_buffers(size, local)
    buffer.connect_ranks(connected or range(size))
    return buffer


class Layer:
    """The low-latency step of one of the interfaces."""

    def __init__(self, interface, rank, device):
        self.gains, self.device = torch.arange(LOCAL) + rank * LOCAL + 1.0, device
        self.gains_on = {"cpu": self.gains, "cuda": self.gains.to(device)}
        if interface == "mooncake":
            buffer = pytest.importorskip("mooncake.ep").Buffer(dist.group.WORLD)
            self.active = active = {kind: torch.ones(RANKS, dtype=torch.int32, device=kind) for kind in self.gains_on}
            self.dispatch = lambda x, ids, **more: buffer.dispatch(x, ids, active[x.device.type], LIMIT, EXPERTS, -1, **more)
            self.combine = lambda y, ids, weights, handle: buffer.combine(y, ids, weights, active[y.device.type], -1, handle)
            self.lost = lambda: [1 - n for n in active["cuda"].tolist()]
            return
        if interface == "mooncake elastic":
            buffer = elastic_buffer(rank, RANKS)
            dispatch, self.combine, query = buffer.dispatch, buffer.combine, buffer.query_mask_buffer
        else:
            buffer = pytest.importorskip(interface).Buffer(dist.group.WORLD, enable_shrink=True)
            dispatch, self.combine, query = buffer.low_latency_dispatch, buffer.low_latency_combine, buffer.low_latency_query_mask_buffer
        self.buffer, self.dispatch = buffer, lambda x, ids, **more: dispatch(x, ids, LIMIT, EXPERTS, **more)
        self.lost = lambda: (query(mask := torch.empty(RANKS, dtype=torch.int32)), mask.tolist())[1]

    def __call__(self, x, ids, weights, fp8=False):
        received, _, handle, _, hook = self.dispatch(x, ids, use_fp8=fp8, return_recv_hook=True)
        hook()
        return self.combine(experts_of(received, self.gains_on[x.device.type]), ids, weights, handle)[0]

    def model(self, x, ids, weights):
        for fp8 in True, False, True:
            x = x + self(x, ids, weights, fp8)
        return x


def through_a_kill(rank, device, interface, engine):
    layer, pool, graphs = Layer(interface, rank, device), torch.cuda.graph_pool_handle(), []
    for tokens in LIMIT, 3:
        inputs = on(device, batch(0, tokens))
        inputs[1].fill_(1 << 40)  # a capture sends nothing
        with engine_graphs.capture(engine, pool) as graph:
            graphs.append((graph, inputs, layer.model(*inputs)))

    def compare(step):
        graph, inputs, output = graphs[(step + rank) % 2]
        values = batch(100 * step + rank, len(output))
        load(inputs, values)
        if (step + rank) % 3:  # the ranks need not replay together
            graph.replay()
            replayed, eager = output.cpu(), layer.model(*inputs).cpu()
        else:
            eager = layer.model(*inputs).cpu()
            graph.replay()
            replayed = output.cpu()
        assert replayed.equal(eager) and replayed.equal(layer.model(*values)) and not replayed.equal(values[0]), step

    for step in range(3):
        compare(step)
    assert layer.lost() == [0, 0, 0]
    meet("compared", rank, range(RANKS))
    if rank == 1:
        die()
    graphs[0][0].replay()
    assert layer.lost() == [0, 1, 0]
    for step in range(3, 5):
        compare(step)
    meet("done", rank, [0, 2])


@pytest.mark.parametrize("engine", ["own", ranks.long("vllm"), ranks.long("sglang")])
@pytest.mark.parametrize("interface", ["serry.ep", "deep_ep", "mooncake", "mooncake elastic"])
def test_replays_have_the_bits_of_eager_runs_and_of_the_cpu(run, interface, engine):  # noqa: F811
    run(functools.partial(through_a_kill, interface=interface, engine=engine), RANKS, dead=[1], env=engine_graphs.environment(engine))


def in_the_engines_layer(rank, device, engine):
    gains = (torch.arange(LOCAL) + rank * LOCAL + 1.0).to(device)
    compute = functools.partial(experts_of, gains=gains)
    if engine == "vllm":
        moe, lost = engine_graphs.vllm_layer(rank, RANKS, store(), LIMIT, HIDDEN, LOCAL, compute)
    else:
        layer = Layer("mooncake", rank, device)
        moe, lost = engine_graphs.sglang_layer(lambda x, ids, weights, out: (out.copy_(layer(x, ids, weights)), None)[1]), layer.lost
    inputs = on(device, batch(0, LIMIT))
    with engine_graphs.capture(engine, torch.cuda.graph_pool_handle()) as graph:
        out = torch.empty_like(inputs[0])
        moe(inputs[0] * 2, inputs[1] + 0, inputs[2] * 1, out)
    for step in range(4):
        x, ids, weights = batch(100 * step + rank, LIMIT)
        load(inputs, (x, ids, weights))
        meet(f"step {step}", rank, [0, 2] if step > 2 else range(RANKS))
        if (step, rank) == (2, 1):
            die()
        graph.replay()
        assert out.cpu().equal(expected(2 * x, ids.where((ids // LOCAL != 1) | (step < 2), -1), weights)), step
        assert lost() == [0, step >= 2, 0]
    meet("done", rank, [0, 2])


@pytest.mark.long
@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_the_engines_call_it_in_their_own_way(run, engine):  # noqa: F811
    run(functools.partial(in_the_engines_layer, engine=engine), RANKS, dead=[1], env=engine_graphs.environment(engine))


#: The calls of the driver at which a rank dies. A step launches four kernels, and the driver is asked twice about each.
PHASES = [("cuEventQuery", 1), ("cuLaunchKernel", 1), ("cuEventQuery", 3), ("cuEventQuery", 5), ("cuLaunchKernel", 3), ("cuEventQuery", 7)]


def killed_in_each_phase(rank, device, policy):
    size = dist.get_world_size()
    # With this order of the replicas each victim gets rows from a peer, and so waits for all four of its kernels.
    placement = [[victim, -1, -1] for victim in range(len(PHASES))] + [[1, 3, 5], [0, 2, 4]]
    buffer = serry.ep.Buffer(placement=placement, on_failure=policy)
    inputs, gains = on(device, batch(0, LIMIT)), (torch.tensor(buffer.local_experts()) + 1.0).to(device)
    with gpu_torch.BreakableGraph() as graph:
        rows, _, handle, _, _ = buffer.low_latency_dispatch(*inputs[:2], LIMIT, use_fp8=False)
        out = buffer.low_latency_combine(experts_of(rows, gains), *inputs[1:], handle)[0]
    seen = []

    def replay(seed):
        x, ids, weights = batch(100 * seed + rank, LIMIT)
        load(inputs, (x, ids, weights))
        torch.cuda.synchronize()
        while True:
            with contextlib.suppress(serry.ep.Rerun):
                graph.replay()
                break
        missing = handle.missing_experts.cpu() >= 0
        assert out.cpu().equal(expected(x, ids.where(~missing, -1), weights)) and (policy == "drop" or not missing.any()), seed
        seen.append(handle.active_ranks)

    for victim, (function, after) in enumerate(PHASES):
        for step in range(3):  # until the peers' memory is mapped again
            replay(10 * victim + step)
        meet(f"phase {victim}", rank, range(victim, size))
        if rank == victim:
            gpu_torch.driver(rank).fail(function, signal.SIGKILL, after)
        replay(10 * victim + 3)
        assert seen[-1] == tuple(range(victim + 1, size)), "the victim has not died in this step"
    return seen


@gpu_torch.simulated
@pytest.mark.parametrize("policy", ["rerun", "drop"])
def test_a_kill_in_each_phase_of_a_replay(run, policy):  # noqa: F811
    *_, first, second = run(functools.partial(killed_in_each_phase, policy=policy), len(PHASES) + 2, dead=range(len(PHASES)))
    assert first == second and first[-1] == (6, 7)


def changes(rank, device):
    buffer, gains = serry.ep.Buffer(num_experts=EXPERTS), torch.zeros(LOCAL, device=device)
    x, ids, weights = values = batch(rank, LIMIT)
    inputs, kept, stats = on(device, values), torch.ones_like(ids, dtype=torch.bool).to(device), torch.zeros(LOCAL).int().to(device)
    with gpu_torch.BreakableGraph() as graph:
        rows, counts, handle, _, _ = buffer.low_latency_dispatch(*inputs[:2], LIMIT, None, stats, use_fp8=False)
        y = buffer.get_next_low_latency_combine_buffer(handle).copy_(experts_of(rows, gains))
        out = buffer.low_latency_combine(y, inputs[1].where(kept, -1), inputs[2], handle, zero_copy=True)[0]

    def replay(ids):
        gains.copy_(torch.tensor(buffer.local_experts()) + 1.0)
        before = stats.cpu()
        graph.replay()
        assert out.cpu().equal(expected(x, ids, weights)) and (stats - counts).cpu().equal(before)

    replay(ids)
    buffer.set_placement([[5, 0], [3, 4], [1, 2]])
    replay(ids)
    kept.copy_(ids % 2 == 0)
    replay(ids.where(ids % 2 == 0, -1))
    kept.fill_(True)
    inputs[1][0, 0] = EXPERTS if rank == 1 else -1
    with pytest.raises(serry.ep.StepFailed, match="invalid expert"):
        graph.replay()
    load(inputs, values)
    replay(ids)
    buffer.set_placement([[0, 1, 2], [3, 4, -1], [5, -1, -1]])
    with pytest.raises(serry.ep.StepFailed, match="blocks for 2 experts, but this rank holds 3"):
        graph.replay()


def test_placements_masks_and_bad_ids_need_no_new_capture(run):  # noqa: F811
    run(changes, RANKS)


def masked_and_back(rank, device, interface):
    layer, (x, ids, weights) = Layer(interface, rank, device), batch(rank, LIMIT)
    inputs = on(device, (x, ids, weights))
    mask = getattr(layer.buffer, "update_mask_buffer", None) or layer.buffer.low_latency_update_mask_buffer
    with gpu_torch.BreakableGraph() as graph:
        out = layer(*inputs)

    def replay(present):
        graph.replay()
        assert out.cpu().equal(expected(x, ids.where(torch.isin(ids // LOCAL, torch.tensor(present)), -1), weights)), present

    for alone in True, False:
        for peer in {0, 1, 2} - {rank}:
            mask(peer, alone)
        replay([rank] if alone else [0, 1, 2])
    steps = layer.buffer if interface == "deep_ep" else layer.buffer._session().buffer
    meet("in time", rank, range(RANKS))
    if rank == 1:
        store().wait(["masked 0", "masked 2"])
        with pytest.raises(serry.Evicted):
            graph.replay()
    else:
        steps.set_timeout(1)
        replay([0, 2])
        steps.set_timeout(60)
        store().set(f"masked {rank}", "")
    (getattr(layer.buffer, "clean_mask_buffer", None) or layer.buffer.low_latency_clean_mask_buffer)()
    replay([0, 1, 2])
    meet("done", rank, range(RANKS))


def over_gloo(rank, f):
    with torch.Stream(device := gpu_torch.device(rank)):
        return f(rank, device)


@pytest.mark.parametrize("interface", ["deep_ep", "mooncake elastic"])
def test_masks_and_the_return_of_a_late_rank_need_no_new_capture(interface):
    env = gpu_torch.environment() | {"SERRY_FR_DIR": "off"}
    ranks.run(over_gloo, RANKS, functools.partial(masked_and_back, interface=interface), backend="gloo", env=env)


def without_blocks(rank, device):
    sizes = {"num_experts": EXPERTS, "num_max_tokens_per_rank": LIMIT}
    deep_ep, mooncake = pytest.importorskip("deep_ep"), pytest.importorskip("mooncake.ep")
    legacy, elastic, theirs = (kind(dist.group.WORLD) for kind in (deep_ep.Buffer, deep_ep.ElasticBuffer, mooncake.ElasticBuffer))

    def with_worst_tokens(x, ids, weights):
        rows, *routing, _, handle, _ = legacy.dispatch(x, topk_idx=ids, topk_weights=weights, num_worst_tokens=24, num_experts=EXPERTS)
        return rows, *routing, *legacy.combine(rows * 2, handle, routing[1], bias=x)[:2]

    def elastic_step(buffer, x, ids, weights, **more):
        rows, local, row_weights, handle, _ = buffer.dispatch(x, ids, weights, **sizes, **more)
        tables = handle.psum_num_recv_tokens_per_scaleup_rank, handle.psum_num_recv_tokens_per_expert
        return rows, row_weights, *tables, buffer.combine(rows * 2, handle)[0], *([] if local is None else [local])

    steps = [functools.partial(elastic_step, buffer) for buffer in (elastic, theirs)]
    for step in with_worst_tokens, *steps, functools.partial(elastic_step, elastic, do_expand=True, expert_alignment=4):
        inputs = on(device, batch(0, 5 + rank))
        with gpu_torch.BreakableGraph() as graph:
            outputs = step(*inputs)
        for seed in range(2):
            load(inputs, values := batch(10 * seed + rank, 5 + rank))
            graph.replay()
            want = step(*values)
            torch.testing.assert_close([got.cpu()[: len(w)] for got, w in zip(outputs, want, strict=True)], list(want), rtol=0, atol=0)


def test_dispatches_without_blocks_get_room_for_the_worst_case(run):  # noqa: F811
    run(without_blocks, RANKS)


def collectives(rank, device, backend, engine):
    group = dist.group.WORLD
    if backend == "mooncake":
        active = pytest.importorskip("mooncake.pg").get_active_ranks
        group = dist.new_group(backend=backend)
    x = torch.zeros(6, 2, device=device)

    def model():
        summed, gathered, scattered, exchanged = x * 1, x.new_empty(18), x.new_empty(2), torch.empty_like(x)
        dist.all_reduce(summed[:, 0], group=group)
        dist.all_gather_into_tensor(gathered, summed[:, 1] + 1, group=group, async_op=True).wait()
        dist.reduce_scatter_tensor(scattered, gathered[:6] * 2, group=group)
        dist.all_to_all_single(exchanged, summed, group=group)
        dist.broadcast(summed, 2, group=group)
        return torch.cat([summed.view(-1), gathered, scattered, exchanged.view(-1)])

    with engine_graphs.capture(engine, torch.cuda.graph_pool_handle()) as graph:
        out = model()
    for step in range(4):
        x.copy_(torch.arange(12.0).view(6, 2) + 100 * rank + step)
        meet(f"step {step}", rank, [0, 2] if step > 2 else range(RANKS))
        if (step, rank) == (2, 1):
            die()
        with pytest.raises(serry.RankLost) if (step, backend) == (2, "serry") else contextlib.nullcontext():
            graph.replay()
        if backend == "mooncake":
            assert active(group).tolist() == [1, step < 2, 1]
        elif step == 2:
            graph.replay()
        assert out.cpu().equal(model().cpu()) and out[0].item() == (300 + 3 * step if step < 2 else 200 + 2 * step), step
    meet("done", rank, [0, 2])


@pytest.mark.parametrize("engine", ["own", ranks.long("vllm"), ranks.long("sglang")])
@pytest.mark.parametrize("backend", ["serry", "mooncake"])
def test_collectives_are_breaks(run, backend, engine):  # noqa: F811
    run(functools.partial(collectives, backend=backend, engine=engine), RANKS, dead=[1], env=engine_graphs.environment(engine))


def layers_share_memory(rank, device):
    layer, inputs, pool = Layer("mooncake elastic", rank, device), on(device, batch(rank, LIMIT)), torch.cuda.graph_pool_handle()
    with gpu_torch.BreakableGraph(pool) as first:  # torch 2.11 keeps two small tensors while any graph exists
        pass
    start = torch.cuda.memory_allocated()
    with gpu_torch.BreakableGraph(pool) as empty:
        pass
    before = torch.cuda.memory_allocated()
    per_segment = before - start  # torch 2.13 itself keeps two small tensors for each segment
    with gpu_torch.BreakableGraph(pool) as graph:
        out = layer.model(*inputs)
    before += per_segment * len(graph.parts[::2])
    assert torch.cuda.memory_allocated() - before == out.nbytes, "a break keeps its tensors allocated"
    graph.replay()
    handle = layer.dispatch(*inputs[:2])[2]
    assert torch.cuda.memory_allocated() - before <= out.nbytes + 1024, "an eager handle keeps its rows allocated"
    del handle, first, empty


def test_breaks_and_handles_keep_no_rows(run):  # noqa: F811
    run(layers_share_memory, RANKS)


def dropped_in_a_capture(rank, device):
    old, new = (Layer("serry.ep", rank, device) for _ in range(2))
    inputs = on(device, values := batch(rank, LIMIT))
    old(*inputs)
    channel = old.buffer._channel
    meet("used", rank, range(RANKS))
    with gpu_torch.BreakableGraph() as graph:
        del old
        gc.collect()
        out = new(*inputs)
    graph.replay()
    assert out.cpu().equal(expected(*values)) and not channel._base, "the replay closes the old buffer"
    meet("done", rank, range(RANKS))


def test_dropping_a_buffer_does_not_invalidate_a_capture(run):  # noqa: F811
    run(dropped_in_a_capture, RANKS)


def replayed_step(rank, device, tokens=8):
    """Returns the graph of one dispatch and combine with DeepSeek-V3's sizes, after a few replays."""
    size, local, hidden = dist.get_world_size(), 32, 7168
    buffer, (x, ids, weights) = elastic_buffer(rank, size, local), on(device, batch(rank, tokens, size * local, hidden, 8))
    y = torch.empty(local, size * tokens, hidden, dtype=torch.bfloat16, device=device)
    with gpu_torch.BreakableGraph() as graph:
        graph.outputs = buffer.dispatch(x, ids, tokens), (x, ids, weights, y)
        graph.outputs += buffer.combine(y, ids, weights, graph.outputs[0][2])
    for _ in range(4):
        graph.replay()
    return graph


def costs(rank, device):
    graph, driver, events = replayed_step(rank, device), gpu_torch.driver(rank), []
    before = driver.counts()
    for part in graph.parts[1::2]:  # the breaks: the launches of the segments are the engine's
        part()
    used = {name: n - before[name] for name, n in driver.counts().items()}
    sys.setprofile(lambda _, event, __: events.append(event))
    graph.replay()
    sys.setprofile(None)
    dist.barrier()
    return {
        "Python calls": events.count("call") + events.count("c_call") - 1,
        "driver calls": used["calls"] - used["polls"],
        "waits": used["waits"],
        "bytes copied between GPUs": used["peer_bytes"],
    }


@gpu_torch.simulated
def test_a_replayed_step_costs_the_host_little(run):  # noqa: F811
    most = {"Python calls": 30, "driver calls": 40, "waits": 4, "bytes copied between GPUs": 0}
    for used in run(costs, 8):
        print(used)
        assert all(used[name] <= most[name] for name in most), used


def scaled_up(rank, device):
    local, limit, hidden = 32, 128, 7168
    buffer = elastic_buffer(rank, RANKS, local, connected=[0, 1] if rank < 2 else [rank])
    y = torch.empty(local, RANKS * limit, hidden, dtype=torch.bfloat16, device=device)

    def forward(size):
        x, ids, weights = on(device, batch(rank, limit, size * local, hidden, 8))
        for _ in range(3):
            buffer.combine(y, ids, weights, buffer.dispatch(x, ids, limit)[2])
        return gpu_torch.driver(rank).memory() - torch.cuda.memory_reserved()

    profiled = forward(2) if rank < 2 else None
    buffer.connect_ranks(range(RANKS))
    for masked in True, False:  # vLLM warms up alone, and then serves
        for peer in {0, 1, 2} - {rank}:
            buffer.update_mask_buffer(peer, masked)
        now = forward(3)
    buffer.barrier()
    return profiled, now


@gpu_torch.simulated
def test_a_scale_up_needs_no_second_pool(run):  # noqa: F811
    for profiled, now in run(scaled_up, RANKS)[:2]:
        print(profiled, now)
        assert 0 < now <= 1.5 * profiled


def numbered_layers(rank, device):
    layer, values, graphs = Layer("deep_ep", rank, device), batch(rank, 3), []
    x, ids, weights = on(device, values)
    for number in range(RANKS):
        with engine_graphs.capture("own", torch.cuda.graph_pool_handle()) as graph:
            received, _, handle, _, _ = layer.dispatch(x, ids, use_fp8=False, layer=number)
            out = layer.combine(experts_of(received, layer.gains_on["cuda"]), ids, weights, handle)[0]
        graphs.append((graph, out))
    with pytest.raises(serry.ep.StepFailed) as raised:
        graphs[rank][0].replay()
    assert raised.value.field == "Layer"
    graph.replay()
    assert out.cpu().equal(expected(*values))
    meet("done", rank, range(RANKS))


def test_replays_keep_their_layer_numbers(run):  # noqa: F811
    run(numbered_layers, RANKS)
