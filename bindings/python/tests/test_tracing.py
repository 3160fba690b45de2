"""What torch's profiler, flight recorder and compiler see of collectives and of expert parallelism."""

import json
import time

import ep_reference
import pytest
import ranks
import serry
import torch
import torch.distributed as dist

pytestmark = pytest.mark.serry

EXPERTS, LIMIT = 6, 4


def tokens(count=LIMIT):
    ids = (torch.arange(count)[:, None] + torch.tensor([0, EXPERTS // 2])) % EXPERTS
    return torch.arange(count * 128.0).view(count, 128).remainder(7).bfloat16(), ids, torch.full((count, 2), 0.5)


def events(profiler, file):
    profiler.export_chrome_trace(str(file))
    return sorted((e for e in json.loads(file.read_text())["traceEvents"] if e.get("ph") == "X"), key=lambda e: e["ts"])


def places(trace):
    """Returns what a tool would align the ranks by. Older versions of torch leave Seq out of the trace."""
    records = (e["args"] for e in trace if e["name"] == "record_param_comms")
    return [(args["Collective name"], args["Process Group Name"], args.get("Seq")) for args in records]


def profiled(rank, folder):
    group = dist.new_group([0, 1])
    buffers = serry.ep.Buffer(num_experts=EXPERTS), serry.ep.Buffer(dist.new_group(backend="gloo"), num_experts=EXPERTS)
    with torch.profiler.profile() as profiler:
        dist.barrier(group)
        work = dist.all_reduce(total := torch.ones(4), group=group, async_op=True)
        while total[0] != 2:
            time.sleep(0.01)
        time.sleep(2)
        with torch.profiler.record_function("before the wait"):
            pass
        work.wait()
        dist.barrier()
        time.sleep(2 * rank)
        for buffer in buffers:
            buffer.run(*tokens(), lambda rows, _: 2 * rows)
    trace = events(profiler, folder / f"{rank}.json")
    first = {e["name"]: e for e in reversed(trace)}
    assert first["serry:all_reduce"]["ts"] + first["serry:all_reduce"]["dur"] < first["before the wait"]["ts"]
    assert {"serry.ep.Buffer.run", "serry:experts", "serry:combine"} <= set(first)
    assert {name for _, name, _ in places(trace)} == {g.group_name for g in (group, dist.group.WORLD, buffers[1].group)}
    return places(trace), first["serry:dispatch"]["dur"]


def test_a_trace_shows_the_late_rank(tmp_path):
    (early, waited), (late, did_not) = ranks.run(profiled, 2, tmp_path)
    assert early == late and waited > did_not
    step = ["dispatch_send", "dispatch", "experts", "combine_send", "combine"]
    assert [name for name, *_ in early] == ["barrier", "allreduce", "barrier", *step, *step]
    if torch.__version__ >= "2.16":
        assert [sequence for *_, sequence in early[:2]] == [1, 2] and len({sequence for *_, sequence in early[3:8]}) == 1


def numbered_after_a_join(rank, folder):
    buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun")
    if not serry.joined().replacement:
        for _ in range(3):
            buffer.run(*tokens(), lambda rows, _: rows)
        ranks.die_last(1)
        while not serry.boundary():
            time.sleep(0.02)
    with torch.profiler.profile() as profiler:
        buffer.run(*tokens(), lambda rows, _: rows)
        dist.barrier()
    return places(events(profiler, folder / f"{rank}.json"))[-6:]


def test_a_replacement_has_the_numbers_of_the_others(tmp_path):
    with ranks.Ranks(numbered_after_a_join, 2, tmp_path, env={"SERRY_ON_FAILURE": "continue"}) as world:
        world.until(lambda: not world.processes[1].is_alive(), dead=[1])
        world.add(numbered_after_a_join, 1, tmp_path, SERRY_REJOIN="1")
        survivor, _, replacement = world.results(dead=[1])
    assert survivor == replacement


def recorded(rank, folder):
    def states():
        entries = json.loads(torch._C._distributed_c10d._dump_fr_trace_json(backend="serry"))["entries"]
        return [entry["state"] == "completed" for entry in entries]

    dist.all_reduce(torch.ones(1))
    dist.all_reduce(torch.ones(2), async_op=True).wait()
    dist.all_reduce(torch.ones(3), async_op=True)  # it is dropped
    unwaited = dist.isend(torch.ones(1), 1) if rank == 0 else dist.irecv(torch.ones(1), 0)
    while rank and not (folder / "dumped").exists():
        time.sleep(0.02)
    stuck = dist.all_reduce(torch.ones(4), async_op=True)
    while states()[:4] != [True] * 4:
        time.sleep(0.02)
    assert rank or states()[4:] == [False]
    (folder / "dumped").touch()
    stuck.wait(), unwaited.wait()
    assert stuck.get_future_result().wait() == 0 and states() == [True] * 5


@pytest.mark.skipif(torch.__version__ < "2.16", reason="this torch attaches no flight recorder to other backends")
def test_the_flight_recorder_tells_finished_from_stuck(tmp_path):
    ranks.run(recorded, 2, tmp_path)


def low_latency_layers():
    deep_ep, mooncake = pytest.importorskip("deep_ep"), pytest.importorskip("mooncake.ep")
    group, active = dist.group.WORLD, torch.ones(2, dtype=torch.int32)
    elastic = mooncake.Buffer.create_elastic(rank=group.rank(), tcp_store_group=group.get_group_store())
    elastic.update_memory_buffers(2, EXPERTS // 2)
    elastic.connect_ranks([0, 1])
    calls = [(b.low_latency_dispatch, b.low_latency_combine) for b in (serry.ep.Buffer(), deep_ep.Buffer(group))]
    plain = mooncake.Buffer(group)

    def dispatch(x, ids, limit, experts, **options):
        return plain.dispatch(x, ids, active, limit, experts, -1, **options)

    def combine(x, ids, weights, handle, **options):
        return plain.combine(x, ids, weights, active, -1, handle, **options)

    for send, add in *calls, (elastic.dispatch, elastic.combine), (dispatch, combine):

        def layer(x, ids, weights, send=send, add=add):
            rows, counts, handle, _, hook = send(x + 1, ids, LIMIT, EXPERTS, use_fp8=False, return_recv_hook=True)
            hook()
            ranges = handle[1].sum()
            sums, _, hook = add(2 * rows, ids, weights, handle, return_recv_hook=True)
            hook()
            return sums + counts.sum() + (ranges > 0)

        yield layer


def unpadded_layers():
    deep_ep, mooncake = pytest.importorskip("deep_ep"), pytest.importorskip("mooncake.ep")
    for kind in deep_ep.ElasticBuffer, mooncake.ElasticBuffer:

        def layer(x, ids, weights, buffer=kind(dist.group.WORLD, num_max_tokens_per_rank=LIMIT, hidden=128)):  # noqa: B008
            rows, _, _, handle, event = buffer.dispatch(x + 1, topk_idx=ids, topk_weights=weights, num_experts=EXPERTS)
            event.current_stream_wait()
            return buffer.combine(2 * rows, handle)[0] + 1

        yield layer

    def run(x, ids, weights, buffer=serry.ep.Buffer(num_experts=EXPERTS)):  # noqa: B008
        out, handle = buffer.run(x + 1, ids, weights, lambda rows, _: 2 * rows)
        return out + handle.lost_weight.sum()

    yield run


def compiled(rank):
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph.forward

    for layer in *low_latency_layers(), *unpadded_layers():
        torch._dynamo.reset()
        for count in LIMIT, LIMIT, 3:
            ep_reference.equal(torch.compile(layer, backend=backend)(*tokens(count)), layer(*tokens(count)))
    traced = {node.meta.get("stack_trace") or "" for graph in graphs for node in graph.graph.nodes}
    assert graphs and not [text for text in traced if "site-packages" in text]


def test_no_interface_is_traced_by_the_compiler():
    ranks.run(compiled, 2, timeout=240)


def fixed_shapes(rank):
    deep_ep, mooncake = pytest.importorskip("deep_ep"), pytest.importorskip("mooncake.ep")
    x, _, weights = tokens(2)
    for kind in deep_ep.ElasticBuffer, mooncake.ElasticBuffer:
        buffer = kind(dist.group.WORLD, num_max_tokens_per_rank=LIMIT, hidden=128)
        for options, rows in ({}, 8), ({"do_expand": True}, 16), ({"do_expand": True, "expert_alignment": 4}, 28):
            for ids in [[0, 3], [4, 5]], [[0, 1], [2, -1]]:  # rank 1 gets no token of the second
                sums = []
                for sync in True, False:
                    got, _, row_weights, handle, _ = buffer.dispatch(
                        x, torch.tensor(ids), weights, num_experts=EXPERTS, do_cpu_sync=sync, **options
                    )
                    assert (len(got) == len(row_weights) == rows and len(handle.recv_src_metadata) == 8) != sync
                    sums.append(buffer.combine((got * (torch.arange(len(got))[:, None] / 3 + 1)).bfloat16(), handle)[0])
                ep_reference.equal(*sums)


def test_without_a_cpu_sync_the_shapes_can_be_fixed():
    ranks.run(fixed_shapes, 2, env={"SERRY_EP_FIXED_SHAPES": "on"})
