"""Low-latency steps in kernels, eagerly and in full CUDA graphs: see gpu_torch.py. test_gpu_lane_engines.py has the engines' classes."""

import ctypes
import functools
import os
import runpy
import sys
import time

import engine_graphs
import ep_reference
import gpu_torch
import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from test_gpu import member, run  # noqa: F401
from test_gpu_graphs import batch, die, expected, experts_of, load, meet, on, store

pytestmark = [pytest.mark.serry, pytest.mark.gpu]

ON = {"SERRY_EP_KERNELS": "on", "SERRY_EP_SHARE_GPU": "on", "SERRY_TEST_CUDA_MAPPING_WAITS": "1"}
RANKS, LOCAL, HIDDEN, LIMIT, BYTES = 3, 2, 512, 8, 1 << 20
EXPERTS = RANKS * LOCAL


class Graph(torch.cuda.CUDAGraph):
    """While a kernel is loaded, no Python runs and no other CUDA call ends. So a gate that needs either would hang."""

    def replay(self):
        super().replay()
        gpu_torch.load_a_kernel()


def captured(f, kind=Graph):
    graph = kind()
    with torch.cuda.graph(graph):
        result = f()
    return graph, result


def without(values, lost):
    """Returns the sums without the experts of some ranks."""
    x, ids, weights = values
    return expected(x, ids.masked_fill(torch.isin(ids // LOCAL, torch.tensor(list(lost), dtype=torch.int64)), -1), weights)


def observed(buffer, values, limit, experts, again=lambda ids, weights: (ids, weights), **options):
    """Runs a step whose experts are on the CPU, and returns all that it has shown, without padding."""
    x, ids, weights = values
    stats = torch.ones(experts // buffer.group_size, dtype=torch.int32).to(x.device)
    received, counts, handle, _, _ = buffer.low_latency_dispatch(x, ids, limit, experts, stats, **options)
    assert (type(handle).__name__ == "LaneHandle") == x.is_cuda
    gpu_torch.load_a_kernel()
    rows, *scales = received if isinstance(received, tuple) else (received,)
    valid = torch.arange(rows.shape[1]) < counts.cpu()[:, None]
    rows = rows.cpu().view(torch.uint8)[valid].view(rows.dtype)
    seen = [rows.view(torch.uint8), counts, stats, handle[0].cpu()[valid], handle[1], *(s.cpu()[valid] for s in scales)]
    seen += [torch.tensor(s.stride()) for s in scales]
    if type(buffer) is serry.ep.Buffer:
        seen += [handle.source_rank, handle.source_token]
    y = torch.full((*valid.shape, x.shape[1]), float("nan"), dtype=torch.bfloat16)
    y[valid] = (rows.float() * (valid.nonzero()[:, :1] + buffer.rank / 3 + 1)).bfloat16()
    seen.append(buffer.low_latency_combine(y.to(x.device), *again(ids, weights), handle)[0].view(torch.int16))
    return [t.cpu() for t in seen]


def compare(buffer, device, values, *arguments, **options):
    got = observed(buffer, on(device, values), *arguments, **options)
    for ours, want in zip(got, observed(buffer, values, *arguments, **options), strict=True):
        ep_reference.equal(ours, want)


def shapes(rank, device, size):
    experts, deep_ep = 4 * size, pytest.importorskip("deep_ep")
    for kind in serry.ep.Buffer, deep_ep.Buffer:
        buffer = kind(dist.group.WORLD, 0, 4 * BYTES, enable_shrink=True)
        x, ids, weights = values = batch(rank, 2 * (rank % 4), experts, 2560, 3)
        for options in {"use_fp8": False}, {}, {"round_scale": True}, {"round_scale": True, "use_ue8m0": True}:
            compare(buffer, device, values, LIMIT, experts, **options)
    compare(buffer, device, batch(rank, 128, experts, 8, 9), 128, experts, use_fp8=False)
    compare(buffer, device, batch(rank, 0, experts, 128), LIMIT, experts)
    compare(buffer, device, batch(rank, LIMIT, 4, 128, 4), LIMIT, experts)  # all to rank 0
    compare(buffer, device, (x, ids[:, [1, 2, 1]], weights), LIMIT, experts)
    compare(buffer, device, values, LIMIT, experts, lambda ids, weights: (ids.where(ids % 2 == 0, -1), weights))
    compare(buffer, device, values, LIMIT, experts, lambda ids, weights: (ids.flip(1)[:, :2], weights[:, :2]))
    buffer.low_latency_update_mask_buffer(1, True)
    compare(buffer, device, values, LIMIT, experts)
    if size == 8:
        buffer = deep_ep.Buffer(dist.group.WORLD, 0, deep_ep.Buffer.get_low_latency_rdma_size_hint(3, 7168, 8, 256), enable_shrink=True)
        for fp8 in False, True:
            compare(buffer, device, batch(rank, 3, 256, 7168, 8), 3, 256, use_fp8=fp8)
    meet("end", rank, range(size))


@pytest.mark.parametrize("size", [RANKS, pytest.param(8, marks=pytest.mark.long, id="deepseek")])
def test_steps_have_the_bits_of_the_cpu(size, tmp_path):
    f = functools.partial(shapes, size=size)
    ranks.run(member, size, f, size, str(tmp_path), False, group=False, timeout=300, env=gpu_torch.environment() | ON)


class Layer:
    """The low-latency calls of one of the interfaces."""

    def __init__(self, interface, rank, device, group=None, seconds=None):
        group, us = group or dist.group.WORLD, int(1e6 * seconds) if seconds else -1
        self.rank, self.device, self.gains = rank, device, (torch.arange(LOCAL) + rank * LOCAL + 1.0).to(device)
        self.mask = mask = torch.zeros(RANKS, dtype=torch.int32, device=device)
        if interface == "mooncake":
            self.buffer = buffer = pytest.importorskip("mooncake.ep").Buffer(group, BYTES)
            self.active = active = torch.ones_like(mask)
            self.dispatch = lambda x, ids: buffer.dispatch(x, ids, active, LIMIT, EXPERTS, us, False, return_recv_hook=True)
            self.combine = lambda y, ids, weights, handle: buffer.combine(y, ids, weights, active, us, handle, return_recv_hook=True)
            self.query, self.recover = lambda: mask.copy_(1 - active), lambda: (buffer.update_ep_member(), active.fill_(1))
            return
        if interface == "mooncake elastic":
            create = pytest.importorskip("mooncake.ep").Buffer.create_elastic
            buffer = create(rank=rank, tcp_store_group=store(), timeout_ms=1000 * (seconds or 30))
            buffer.update_memory_buffers(RANKS, LOCAL, BYTES)
            buffer.connect_ranks(range(RANKS))
            dispatch, combine, query, self.recover = buffer.dispatch, buffer.combine, buffer.query_mask_buffer, buffer.clean_mask_buffer
        else:
            buffer = pytest.importorskip(interface).Buffer(group, 0, BYTES, enable_shrink=True)
            buffer.set_timeout(seconds)
            dispatch, combine, query = buffer.low_latency_dispatch, buffer.low_latency_combine, buffer.low_latency_query_mask_buffer
            self.recover = getattr(buffer, "low_latency_clean_mask_buffer", lambda: pytest.raises(serry.ep.StepFailed, buffer.synchronize))
        self.buffer, self.dispatch = buffer, lambda x, ids: dispatch(x, ids, LIMIT, EXPERTS, use_fp8=False, return_recv_hook=True)
        self.combine, self.query = functools.partial(combine, return_recv_hook=True), lambda: query(mask)

    def overlapped(self, batches):
        sent, combined = [self.dispatch(x, ids) for x, ids, _ in batches], []
        for (_, ids, weights), (received, _, handle, _, hook) in zip(batches, sent, strict=True):
            hook()
            combined.append(self.combine(experts_of(received, self.gains), ids, weights, handle))
        for *_, hook in combined:
            hook()
        if not torch.cuda.is_current_stream_capturing():
            gpu_torch.load_a_kernel()
        self.handle = handle
        self.query()
        return [sums for sums, *_ in combined]

    def capture(self):
        self.inputs, self.steps = [on(self.device, batch(0, tokens)) for tokens in (LIMIT, 3)], 0
        self.graph, self.outputs = captured(lambda: self.overlapped(self.inputs))
        return self

    def check(self, lost=(), eager=False):
        self.steps += 1
        values = [batch(100 * self.steps + 10 * self.rank + i, len(x)) for i, (x, *_) in enumerate(self.inputs)]
        for inputs, new in zip(self.inputs, values, strict=True):
            load(inputs, new)
        outputs = self.overlapped(self.inputs) if eager else self.graph.replay() or self.outputs
        assert self.mask.tolist() == [r in lost for r in range(RANKS)]
        assert all(got.cpu().equal(without(new, lost)) for got, new in zip(outputs, values, strict=True))
        return values[-1]


INTERFACES = ["serry.ep", "deep_ep", "mooncake", "mooncake elastic"]


def mistakes_and_a_kill(rank, device, interface):
    layer = Layer(interface, rank, device).capture()
    layer.check()
    layer.check(eager=rank == 1)
    x, ids, weights = layer.inputs[0]

    def bad_id():
        ids[0, 0] = EXPERTS if rank == 1 else 0
        layer.graph.replay()

    def bad_argument():
        layer.dispatch(x, ids.float()) if rank == 2 else layer.graph.replay()

    def other_shape():
        layer.overlapped([(x[:, : 128 + 128 * rank], ids, weights)])

    def other_layer():
        received, _, handle, _, _ = serry.ep.Buffer.low_latency_dispatch(
            layer.buffer, x, ids, LIMIT, EXPERTS, use_fp8=False, layer=rank // 2
        )
        layer.buffer.low_latency_combine(received, ids, weights, handle)
        layer.buffer.low_latency_query_mask_buffer(layer.mask)

    def other_type():
        layer.dispatch(x.half(), ids) if rank == 0 else layer.graph.replay()

    def other_device():
        layer.dispatch(x.cpu(), ids.cpu()) if rank == 1 else layer.graph.replay()

    def too_many_tokens_for_the_host():
        copies = 1 + (rank == 2)
        layer.dispatch(x.half().repeat(copies, 1), ids.repeat(copies, 1))

    def on_the_host(lost=()):
        outputs = layer.overlapped(mixed) if rank == 1 else with_breaks.replay() or replayed
        assert all(sums.cpu().equal(without(values, lost)) for sums in outputs)

    values = batch(rank, 4)
    mixed = [on(device, (values[0].to(dtype), *values[1:])) for dtype in (torch.bfloat16, torch.float32)]
    with engine_graphs.capture("own", torch.cuda.graph_pool_handle()) as with_breaks:
        replayed = layer.overlapped(mixed)
    on_the_host()
    mistakes = {"rank 1, topk_idx has an id": bad_id, "rank 2, topk_idx must have": bad_argument, "differ": other_shape}
    mistakes |= {"the type": other_type, "device": other_device, "rank 2, x has too many": too_many_tokens_for_the_host}
    if "mooncake" not in interface:  # its calls have no layer number
        mistakes["the layer number"] = other_layer
    for i, (text, mistake) in enumerate(2 * list(mistakes.items())):
        if i < len(mistakes):  # otherwise the mistake comes before the ranks have a new session
            layer.check()
        meet(i, rank, range(RANKS))
        with pytest.raises(serry.ep.StepFailed, match=text):
            mistake()
            assert layer.mask.tolist() == [1] * RANKS
            layer.dispatch(x, ids)
        layer.check(lost=range(RANKS))
        layer.recover()
    layer.check()
    if interface == "mooncake elastic":  # rank 0 runs steps alone before the others have taken its last results
        received, _, handle, _, hook = layer.dispatch(x, ids)
        hook()
        (sums, _, hook), want = layer.combine(experts_of(received, layer.gains), ids, weights, handle), on("cpu", layer.inputs[0])
        if rank == 0:
            hook()
            for peer in 1, 2:
                layer.buffer.update_mask_buffer(peer, True)
            layer.check(lost=[1, 2])
            layer.recover()
        meet("alone", rank, range(RANKS))
        hook()
        assert sums.cpu().equal(expected(*want))
        layer.check()
    if interface == "mooncake":  # rank 1 lives, but is masked and makes no call
        if rank != 1:
            layer.active[1] = 0
            layer.check(lost=[1])
            layer.active[1] = 1
        layer.check()
    if rank == 0:
        store().wait(["done 1", "done 2"])
        die()
    store().set(f"done {rank}", "")
    layer.check(lost=[0])
    _, ids, weights = layer.check(lost=[0], eager=True)
    missing = (ids >= 0) & (ids < LOCAL)
    assert layer.handle.active_ranks == (1, 2) and layer.handle.missing_experts.cpu().equal(ids.where(missing, -1).int())
    assert layer.handle.lost_weight.cpu().equal((weights * missing).sum(1))
    on_the_host(lost=[0])
    layer.check(lost=[0])
    meet("end", rank, [1, 2])


@pytest.mark.parametrize("interface", INTERFACES)
def test_a_full_graph_through_mistakes_and_a_kill(run, interface):  # noqa: F811
    run(functools.partial(mistakes_and_a_kill, interface=interface), RANKS, dead=[0], env=ON)


def replays_without_a_reset(rank, device, repeated):
    layer = Layer("mooncake elastic", rank, device).capture()
    layer.check()
    if rank == 1 or repeated == 0:
        layer.inputs[0][1].fill_(repeated)
    layer.graph.replay()
    layer.check(lost=range(RANKS))
    began = time.monotonic()
    if rank == 0:  # it pauses, as vLLM does
        time.sleep(12)
        layer.recover()
    else:
        with pytest.raises(RuntimeError, match="CUDA"):
            while time.monotonic() < began + 120:
                torch.cuda.CUDAGraph.replay(layer.graph)
                torch.cuda.synchronize()
                time.sleep(0.1)
        assert time.monotonic() > began + 5
    meet("end", rank, range(RANKS))
    if rank:  # its context has failed
        die()


@pytest.mark.parametrize("repeated", [pytest.param(EXPERTS, id="bad id"), pytest.param(0, id="overflow", marks=pytest.mark.long)])
def test_a_stopped_buffer_does_not_go_on_giving_zeros(run, repeated):  # noqa: F811
    run(functools.partial(replays_without_a_reset, repeated=repeated), RANKS, dead=[1, 2], env=ON)


def costs(rank, device):
    layer, (x, ids, weights), driver = Layer("mooncake elastic", rank, device), on(device, batch(rank, 4)), gpu_torch.driver(rank)

    def step():
        received, _, handle, _, hook = layer.dispatch(x, ids)
        hook()
        layer.combine(received, ids, weights, handle)[2]()

    def step_without_hooks():
        received, _, handle, event, _ = layer.buffer.dispatch(x, ids, LIMIT, EXPERTS, use_fp8=False)
        event.current_stream_wait()
        layer.buffer.combine(received, ids, weights, handle)[1].current_stream_wait()

    def counted(f):
        torch.cuda.synchronize()
        before, files = driver.counts(), []
        sys.setprofile(lambda frame, *_: files.append(frame.f_globals["__name__"].split(".")[0]))
        f()
        sys.setprofile(None)
        torch.cuda.synchronize()
        return {name: driver.counts()[name] - before[name] for name in ("calls", "waits", "launches")}, {"serry", "mooncake"} & set(files)

    step()
    nothing, eager = counted(lambda: None)[0], counted(step)[0]
    assert (eager["launches"], eager["waits"]) == (4, nothing["waits"])
    whole, allocations = counted(step_without_hooks)[0], counted(lambda: [x.new_empty(1) for _ in range(3)])[0]
    assert whole["launches"] == 2
    assert whole["calls"] <= allocations["calls"] + 6  # each half also asks about the capture and the context
    graph = torch.cuda.CUDAGraph(keep_graph=True)
    with torch.cuda.graph(graph):
        step()
    nodes = ctypes.c_size_t()
    driver.call("cuGraphGetNodes", graph.raw_cuda_graph(), 0, ctypes.byref(nodes))
    graph.replay()
    assert nodes.value == 4 and counted(graph.replay) == counted(captured(x.neg, torch.cuda.CUDAGraph)[0].replay)

    sent, before = [layer.dispatch(x, ids) for _ in range(2)], driver.counts()["launches"]
    with pytest.raises(RuntimeError, match="at most two steps"):
        layer.dispatch(x, ids)
    assert driver.counts()["launches"] == before
    for received, _, handle, _, _ in sent:
        layer.combine(received, ids, weights, handle)[2]()
    layer.capture().check()
    meet("end", rank, range(RANKS))


@gpu_torch.simulated
def test_a_replay_costs_the_host_nothing_and_a_third_step_is_refused(run):  # noqa: F811
    run(costs, RANKS, env=ON)


def fallbacks(rank, device):
    values = batch(rank, 4)

    def falls_back(why, dtype=torch.bfloat16, size=BYTES, **options):
        with pytest.warns(RuntimeWarning, match=why) if why else torch.no_grad():
            buffer = serry.ep.Buffer(dist.group.WORLD, 0, size, **{"on_failure": "drop"} | options)
            x, ids, weights = on(device, (values[0].to(dtype), *values[1:]))
            received, _, handle, _, _ = buffer.low_latency_dispatch(x, ids, LIMIT, EXPERTS, use_fp8=False)
        gains = torch.tensor(buffer.local_experts(EXPERTS)).add(1.0).to(device)
        assert buffer.low_latency_combine(experts_of(received, gains), ids, weights, handle)[0].cpu().equal(expected(*values))
        with torch.cuda.graph(torch.cuda.CUDAGraph()), pytest.raises(RuntimeError, match="SERRY_EP_KERNELS"):
            buffer.low_latency_dispatch(x, ids, LIMIT, EXPERTS)

    falls_back('"rerun"', on_failure="rerun", strict=True)
    falls_back('"renormalise"', on_failure="renormalise")
    falls_back("replicas", replicas=2)
    falls_back("bfloat16", torch.float32)
    falls_back("no size", size=0)
    falls_back("needs a buffer of 98304 bytes", size=4096)
    falls_back("another size", size=BYTES << rank)
    os.environ["SERRY_TEST_CUDA_ATOMICS"] = str(int(rank != 2))
    falls_back("rank 2, .* no peer atomics")
    os.environ["SERRY_EP_KERNELS"] = "1" if rank else "off"
    falls_back("another rank" if rank else None)
    meet("end", rank, range(RANKS))


def on_several_hosts(rank, device):
    with pytest.warns(RuntimeWarning, match="several hosts"):
        serry.ep.Buffer(dist.group.WORLD, 0, BYTES, enable_shrink=True)
    meet("end", rank, range(2))


@gpu_torch.simulated
@pytest.mark.parametrize(("f", "size", "links"), [(fallbacks, RANKS, "auto"), (on_several_hosts, 2, "tcp")])
def test_all_else_takes_the_path_of_the_host(run, f, size, links):  # noqa: F811
    run(f, size, env=ON | {"SERRY_LINKS": links})


def rejoins(rank, device):
    layer = Layer("serry.ep", rank, device).capture()
    if not serry.joined().replacement:
        layer.check()
        with pytest.raises(serry.ep.StepFailed, match="cannot follow the capture"):
            layer.buffer.set_placement(replicas=2)
        meet("checked", rank, range(RANKS))
        if rank == 1:
            die()
        layer.check(lost=[1])
        while not serry.boundary():
            time.sleep(0.02)
            layer.graph.replay()  # the boundary must wait for it
    layer.check()
    layer.check(eager=True)
    if rank == 2:
        layer.buffer.destroy()
    else:
        layer.check(lost=[2])
    meet("end", rank, range(RANKS))


def test_a_rejoin_needs_no_new_capture(tmp_path):
    arguments, env = (rejoins, RANKS, str(tmp_path), False), gpu_torch.environment() | ON
    with ranks.Ranks(member, RANKS, *arguments, group=False, env=env | {"SERRY_ON_FAILURE": "continue"}) as world:
        world.until(lambda: not world.processes[1].is_alive(), dead=[1])
        world.add(member, 1, *arguments, SERRY_REJOIN="1")
        world.results(dead=[1])


def benchmarks(rank, device):
    bench = runpy.run_path(os.path.join(os.path.dirname(__file__), "../bench/gpu_steps.py"))
    shape = bench["Shape"]((1, 4), 256, 4, 2, 2)
    rows = [row for name in ("ep", "mooncake") for row in bench["ep"](device, 2, name, shape)]
    os.environ["SERRY_EP_SHARE_GPU"] = "on"
    return rows + bench["streams"](device, 2, 2, shape) if rank == 0 else rows


@gpu_torch.simulated
def test_the_benchmarks_run_in_kernels(run):  # noqa: F811
    pytest.importorskip("mooncake.ep")
    assert [row["in_kernels"] for row in run(benchmarks, 2, env=ON)[0]] == [True] * 10
