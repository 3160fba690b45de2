"""mooncake.pg and mooncake.ep with tensors on GPUs: see gpu_torch.py."""

import os
import signal

import gpu_torch
import pytest
import serry
import torch
import torch.distributed as dist
from mooncake import ep, pg

pytestmark = pytest.mark.gpu


def join(rank, size):
    """Returns the device, and active_ranks on it."""
    device = gpu_torch.device(rank)
    active = torch.zeros(size, dtype=torch.int32, device=device)
    dist.init_process_group("mooncake", rank=rank, world_size=size, pg_options=pg.MooncakeBackendOptions(active))
    return device, active


def collectives(rank, size):
    device, active = join(rank, size)
    with torch.Stream(device):
        t = torch.full((1000,), rank + 1.0, device=device)
        with torch.cuda.graph(torch.cuda.CUDAGraph()), pytest.raises(RuntimeError, match="--cuda-graph-backend"):
            dist.all_reduce(t)
        dist.all_reduce(t)
        assert t.cpu().eq(6).all() and active.tolist() == [1, 1, 1]
        dist.barrier()
        if rank == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        dist.all_reduce(t.fill_(rank + 1))
        assert t.cpu().eq(3).all() and active.tolist() == [1, 1, 0] and pg.get_active_ranks(dist.group.WORLD) is active
        gathered = torch.empty(2 * 4, device=device)
        dist.all_gather_into_tensor(gathered, t[:4] + rank)
        assert gathered.tolist() == [3] * 4 + [4] * 4


def test_collectives_go_on_without_a_rank(meeting):
    with meeting.start(collectives, 3, env=gpu_torch.environment()) as ranks:
        ranks.results(dead=[2])


def low_latency_step(buffer, rank, active, device):
    torch.manual_seed(rank)
    x, ids, weights = (t.to(device) for t in (torch.randn(4, 256).bfloat16(), torch.rand(4, 6).topk(2).indices, torch.rand(4, 2)))
    rows, counts, handle, event, hook = buffer.dispatch(x, ids, active, 8, 6, -1, use_fp8=False, return_recv_hook=True)
    hook()
    out, event, _ = buffer.combine(rows, ids, weights, active, -1, handle, async_finish=True)
    event.current_stream_wait()
    assert {t.device for t in (rows, counts, out, *handle[:2])} == {x.device}
    return [t.cpu() for t in (counts, out, *handle[:2])]


def elastic_step(buffer, rank, device):
    torch.manual_seed(rank)
    x, ids = torch.randn(4, 256).bfloat16().to(device), torch.rand(4, 6).topk(2).indices.to(device)
    rows, local, _, handle, _ = buffer.dispatch(x, ids, num_experts=6)
    made = rows, local, handle.recv_src_metadata, handle.psum_num_recv_tokens_per_expert, buffer.combine(rows, handle)[0]
    assert {t.device for t in made} == {x.device}
    return [t.cpu() for t in made]


def experts(rank, size):
    device, _ = join(rank, size)
    elastic = ep.ElasticBuffer(dist.group.WORLD, num_max_tokens_per_rank=8)
    torch.testing.assert_close(elastic_step(elastic, rank, device), elastic_step(elastic, rank, "cpu"), rtol=0, atol=0)
    buffer, active = ep.Buffer(dist.group.WORLD), torch.ones(size, dtype=torch.int32, device=device)
    x = torch.ones(4, 256, dtype=torch.bfloat16, device=device)
    ids = torch.zeros(4, 1, dtype=torch.int64, device=device)
    with torch.cuda.graph(torch.cuda.CUDAGraph()), pytest.raises(RuntimeError, match="--cuda-graph-backend"):
        buffer.dispatch(x, ids, active, 8, 6, -1)

    def compare():
        got = low_latency_step(buffer, rank, active, device)
        torch.testing.assert_close(got, low_latency_step(buffer, rank, active.cpu(), "cpu"), rtol=0, atol=0)

    compare()
    dist.barrier()
    if rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    compare()
    assert active.tolist() == [1, 0, 1]
    dist.barrier()


def test_experts_give_the_bits_of_the_cpu_also_after_a_kill(meeting):
    with meeting.start(experts, 3, env=gpu_torch.environment()) as ranks:
        ranks.results(dead=[1])


def waits(rank, size):
    device, active = join(rank, size)
    x, ids, weights = (t.to(device) for t in (torch.randn(4, 256).bfloat16(), torch.arange(8).view(4, 2) % 4, torch.rand(4, 2)))
    y = torch.ones(2, 8 * size, 256).bfloat16().to(device)
    plain, mooncake = serry.ep.Buffer(dist.group.WORLD), ep.Buffer(dist.group.WORLD)

    def plain_step():
        plain.low_latency_combine(y, ids, weights, plain.low_latency_dispatch(x, ids, 8, 4)[2])

    def mooncake_step():
        mooncake.combine(y, ids, weights, active, -1, mooncake.dispatch(x, ids, active, 8, 4, -1)[2])

    def counted(step):
        before = gpu_torch.driver(rank).counts()["waits"]
        step()
        return gpu_torch.driver(rank).counts()["waits"] - before

    ours, theirs = (max([counted(step) for _ in range(8)][3:]) for step in (plain_step, mooncake_step))
    assert 0 < ours <= 4 and theirs <= ours + 1  # the mask chooses the session, so it must be read before the step
    dist.barrier()


@gpu_torch.simulated
def test_only_the_mask_adds_a_wait_to_those_of_serry_ep(meeting):
    with meeting.start(waits, 2, env=gpu_torch.environment()) as ranks:
        ranks.results()
