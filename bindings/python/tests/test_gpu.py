"""torch.distributed with tensors on GPUs: see gpu_torch.py."""

import functools
import gc
import os
import pathlib
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import gpu_torch
import pytest
import ranks
import torch
import torch.distributed as dist

pytestmark = [pytest.mark.serry, pytest.mark.gpu]


def member(rank, f, size, folder, bind):
    device = gpu_torch.device(rank)
    dist.init_process_group(
        gpu_torch.BACKEND, f"file://{folder}/store", timedelta(seconds=60), size, rank, device_id=device if bind else None
    )
    with torch.Stream(device):
        result = f(rank, device)
    dist.destroy_process_group()
    return result


@pytest.fixture
def run(tmp_path):
    def run(f, size, bind=False, dead=(), env=None):
        return ranks.run(member, size, f, size, str(tmp_path), bind, group=False, dead=dead, env=gpu_torch.environment() | (env or {}))

    return run


def late(values, device):
    """Returns a tensor that gets its values on the current stream, later. Work that does not wait for that stream reads zeros."""
    source, t = values.to(device), torch.zeros_like(values).to(device)
    stream = torch.accelerator.current_stream()
    stream.synchronize()
    gpu_torch.delay(stream)
    return t.copy_(source)


def every_operation(rank, put, later):
    """Returns the results of each operation on tensors that put makes."""
    torch.manual_seed(rank)
    results = {}

    def new(*shape, dtype=torch.bfloat16):
        return put(torch.randn(*shape).to(dtype))

    def do(name, out, f, *args, **more):
        if work := f(*args, async_op=later, **more):
            work.wait()
        results[name] = [t.cpu() for t in out] if isinstance(out, list) else out.cpu()

    do("all_reduce", t := new(70_001), dist.all_reduce, t)
    do("avg", t := new(5, dtype=torch.float32), dist.all_reduce, t, dist.ReduceOp.AVG)
    do("empty", t := new(0), dist.all_reduce, t)
    do("transposed", t := new(5, 7).t(), dist.all_reduce, t)
    do("every other", t := new(20), dist.all_reduce, t[::2])
    do("broadcast", t := new(100), dist.broadcast, t, 1)
    do("reduce", t := new(100), dist.reduce, t, 2)
    do("all_gather", ts := [new(9) for _ in range(3)], dist.all_gather, ts, new(9))
    do("all_gather_into", t := new(27), dist.all_gather_into_tensor, t, new(9))
    do("reduce_scatter", t := new(9), dist.reduce_scatter_tensor, t, new(27))
    do("gather", ts := [new(9) for _ in range(3)], dist.gather, new(9), ts if rank == 0 else None)
    do("scatter", t := new(9), dist.scatter, t, [new(9) for _ in range(3)] if rank == 0 else None)
    do("all_to_all", t := new(3 * rank), dist.all_to_all_single, t, new(3), [rank] * 3, [0, 1, 2])
    for name, sent, received in ("message", new(50), new(50)), ("strided and shorter", new(6, 2)[:, 0], new(10, 2)[:, 1]):
        for work in [dist.isend(sent, (rank + 1) % 3), dist.irecv(received, (rank - 1) % 3)]:
            work.wait()
        results[name] = received.cpu()
    return results


def same_bits(rank, device):
    want = every_operation(rank, lambda t: t, False)
    for later in False, True:
        torch.testing.assert_close(every_operation(rank, lambda t: late(t, device), later), want, rtol=0, atol=0)


@pytest.mark.parametrize("links", ["auto", "tcp"])
def test_same_bits_as_on_the_cpu(run, links):
    run(same_bits, 3, env={"SERRY_LINKS": links})


def steady_state(rank, device):
    dense, strided = torch.ones(1 << 16).to(device), torch.ones(64, 2).to(device)[:, 0]
    for _ in range(2):
        before = gpu_torch.driver(rank).counts()
        for _ in range(8):
            dist.all_reduce(dense)
            dist.all_reduce(strided, async_op=True).wait()
    used = {name: n - before[name] for name, n in gpu_torch.driver(rank).counts().items()}
    assert used["peer_bytes"] > 0 and used["host_bytes"] == used["allocations"] == used["syncs"] == 0, used
    assert dense.cpu().eq(2**16).all() and strided.cpu().eq(2**16).all()


@gpu_torch.simulated
def test_nothing_crosses_the_host(run):
    run(steady_state, 2)


def chained(rank, device):
    t, gathered, sums = late(torch.full((8,), rank + 1.0), device), late(torch.zeros(16), device), late(torch.zeros(8), device)
    dist.all_reduce(t, async_op=True)
    dist.all_gather_into_tensor(gathered, t, async_op=True)  # reads what the first writes
    dist.broadcast(t[::2], 0, async_op=True)
    dist.reduce_scatter_tensor(sums, gathered)
    assert [x.tolist() for x in (t, gathered, sums)] == [[3] * 8, [3] * 16, [6] * 8]


def test_collectives_of_a_group_see_earlier_results_without_wait(run):
    run(chained, 2)


def behind_a_long_kernel(rank, device):
    stream, reader = gpu_torch.new_stream(device), gpu_torch.new_stream(device)
    torch.cuda.set_stream(stream)
    dist.all_reduce(late(torch.ones(8), device)[::2])  # torch loads its own kernels at their first use
    for view in slice(None), slice(None, None, 2):
        t = late(torch.ones(8), device)[view]
        release = gpu_torch.hold(stream)
        work = dist.all_reduce(t, async_op=True)
        with pytest.raises(dist.DistBackendError):
            work.wait(timedelta(milliseconds=20))
        assert not work.is_completed()
        release_later = gpu_torch.hold(stream)  # what is enqueued afterwards does not delay it
        release()
        work.wait()
        with reader:
            assert t.cpu().eq(2).all()
        release_later()
        address = t.data_ptr()
        del t, work
        assert state_when_freed(address) == "active_pending_free", "the allocator must know that another stream has used it"


def state_when_freed(address):
    """Returns the allocator's state of a block. The thread that has woken wait() may still hold the Work, and so its tensors."""
    end = time.monotonic() + 60
    while True:
        blocks = {block["address"]: block["state"] for segment in torch.cuda.memory_snapshot() for block in segment["blocks"]}
        if blocks[address] != "active_allocated" or time.monotonic() > end:
            return blocks[address]
        time.sleep(0.001)


def test_issuing_does_not_wait_for_the_stream(run):
    run(behind_a_long_kernel, 2, bind=True)  # a group without device_id loads the kernels in its first call, which waits for all streams


def beside_the_streams_of_others(rank, device):
    t, stream, highest = late(torch.ones(8), device), torch.accelerator.current_stream(), min(torch.cuda.Stream.priority_range())
    dist.all_reduce(t[::2])  # torch loads its own kernels at their first use
    releases = [gpu_torch.hold(torch.cuda.Stream(device, priority=highest))]  # as NCCL's or DeepEP's
    for _ in range(33):  # torch's pool has 32 streams
        dist.broadcast(t, 0, async_op=True).wait()
        dist.broadcast(t[::2], 0, async_op=True).wait()
    release = gpu_torch.hold(stream)
    first = dist.all_reduce(t[::2], async_op=True)
    releases.append(gpu_torch.hold(stream))
    second = dist.all_reduce(t[1::2], async_op=True)
    release()
    first.wait()  # its copies must not be behind the second one's wait
    for release in releases:
        release()
    second.wait()
    assert t.tolist() == [4, 2] * 4


@gpu_torch.simulated
def test_asynchronous_collectives_wait_for_no_other_work(run):
    run(beside_the_streams_of_others, 2, bind=True)


def dropped(rank, device):
    for view in slice(None), slice(None, None, 2):
        t = late(torch.ones(8), device)[view]
        if rank == 0:
            dist.all_reduce(t, async_op=True)
            del t
            gc.collect()
            torch.full((8,), 7.0, device=device)  # would take its memory
            torch.accelerator.current_stream().synchronize()
            dist.send(torch.ones(1), 1)
        else:
            dist.recv(torch.ones(1), 0)
            dist.all_reduce(t)
            assert t.cpu().eq(2).all()
    dist.barrier()


def test_dropped_work_keeps_its_tensors(run):
    run(dropped, 2)


def futures(rank, device):
    def copy(future):
        return future.value()[0].clone()  # on a stream of the future's

    t = late(torch.ones(8), device)
    assert dist.all_reduce(t, async_op=True).get_future().then(copy).wait().tolist() == [2] * 8
    both = [late(torch.ones(8), device), late(torch.ones(8), device)[::2]]
    backend = dist.group.WORLD._get_backend(device)
    backend._start_coalescing()
    for t in both:
        backend.allreduce([t])
    assert backend._end_coalescing().get_future().then(copy).wait().tolist() == [2] * 8
    assert both[1].tolist() == [2] * 4


def test_futures_order_their_callbacks_streams(run):
    run(futures, 2)


def sees_a_capture(stream, t):
    from serry import _graphs

    with stream:
        return _graphs.capturing(t)


def refusals(rank, device):
    t, out = late(torch.ones(4), device), late(torch.ones(8), device)
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        for call in lambda: dist.all_reduce(t), lambda: dist.all_reduce(t[::2], async_op=True):
            with pytest.raises(RuntimeError, match="VLLM_USE_BREAKABLE_CUDAGRAPH=1.*--cuda-graph-backend-decode breakable"):
                call()
        stream = torch.cuda.current_stream()
        with ThreadPoolExecutor(1) as thread:  # it has no current context
            assert thread.submit(sees_a_capture, stream, t).result()
    with gpu_torch.BreakableGraph(), pytest.raises(RuntimeError, match="cudagraph_mode=NONE.*--cuda-graph-backend-decode disabled"):
        dist.isend(t, 1 - rank)
    backend = dist.group.WORLD._get_backend(device)
    for args in (out, t.cpu()), (out.cpu(), t):
        with pytest.raises(RuntimeError, match="must be on the same device"):
            backend._allgather_base(*args)
    other = torch.device(device.type, gpu_torch.driver(rank + 1).ordinal)
    if other != device:
        with pytest.raises(RuntimeError, match=f"the tensor is on {other}, but this group was created with device_id={device}"):
            dist.all_reduce(t.to(other))
    dist.all_reduce(t)
    assert t.tolist() == [2] * 4


def test_refused_calls_leave_the_group_usable(run):
    run(refusals, 2, bind=True)


def loss(rank, device, fail):
    import serry

    dist.all_reduce(t := late(torch.ones(1000), device))
    store = dist.distributed_c10d._get_default_store()
    store.set(f"summed {rank}", "yes")
    if rank == 1:
        store.wait(["summed 0", "summed 2"])  # a loss fails what no survivor has completed
        return fail(t)
    with pytest.raises(serry.RankLost):
        dist.all_reduce(t, async_op=True).wait()
    dist.all_reduce(t := late(torch.ones(1000), device))
    assert t.cpu().eq(2).all()


def killed(rank, device):
    loss(rank, device, lambda _: os.kill(os.getpid(), signal.SIGKILL))


def test_survivors_go_on(run):
    run(killed, 3, dead=[1])


never_freed = []  # after a sticky error, torch's allocator aborts the process when it frees a tensor that two streams have used


def poisoned(rank, device):
    def fail(t):
        never_freed.append(t)
        stream, poison = gpu_torch.new_stream(device), gpu_torch.poisoner(device)
        release = gpu_torch.hold(stream)
        with stream:
            work = dist.all_reduce(t, async_op=True)
            work.get_future()
        poison()
        release()
        with pytest.raises(RuntimeError, match="CUDA_ERROR_(ILLEGAL_ADDRESS|ASSERT)"):
            work.wait()

    loss(rank, device, fail)


def test_sticky_error_takes_one_rank_out(run):
    run(poisoned, 3)


def poisoned_before(rank, device, how):
    def fail(t):
        gpu_torch.poison(device)
        with pytest.raises(RuntimeError, match="CUDA"):
            dist.all_reduce(t, async_op=how == "async")
        store.wait(["done 0", "done 2"])  # the process lives on

    store = dist.distributed_c10d._get_default_store()
    dist.group.WORLD.set_timeout(timedelta(hours=1))
    loss(rank, device, fail)
    store.set(f"done {rank}", "yes")


@pytest.mark.parametrize("how", ["plain", "async"])
def test_sticky_error_that_torch_meets_first(run, how):
    run(functools.partial(poisoned_before, how=how), 3)


def turned_off(rank, device):
    with pytest.raises(RuntimeError, match="SERRY_CUDA is off"):
        dist.all_reduce(torch.ones(4).to(device))
    dist.all_reduce(torch.ones(4))


def test_gpu_tensor_without_the_driver(run):
    run(turned_off, 1, env={"SERRY_CUDA": "off"})


def benchmark(rank, folder):
    sys.path.insert(0, str(pathlib.Path(__file__).parents[1] / "bench"))
    import gpu_collectives

    gpu_torch.device(rank)
    gpu_collectives.measure(rank, 2, folder, [64], 2, rounds=1, other=gpu_torch.BACKEND)
    return gpu_collectives.table(gpu_collectives.summarize(folder, 2))


@gpu_torch.simulated
def test_benchmark_runs(tmp_path):
    table, _ = ranks.run(benchmark, 2, str(tmp_path), group=False, env=gpu_torch.environment())
    assert len(table.splitlines()) == 6 and "all_to_all_single" in table


def step_benchmarks(rank, device):
    sys.path.insert(0, str(pathlib.Path(__file__).parents[1] / "bench"))
    import gpu_steps

    return gpu_steps.ep(device, 2, shape=gpu_steps.Shape((4,), 256, 4, 2, 2)) + gpu_steps.transfer(device, 2, blocks=8, block=64)


@gpu_torch.simulated
def test_benchmarks_of_steps_and_transfers_run(run):
    rows, _ = run(step_benchmarks, 2)
    assert [row["case"] for row in rows] == ["eager", "replayed", "write", "write"]
