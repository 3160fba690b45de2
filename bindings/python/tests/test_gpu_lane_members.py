"""Steps in kernels while their ranks or their memory change. Each replay is followed by the load of a kernel: see test_gpu_lanes.py."""

import functools
import time
import warnings

import gpu_torch
import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from test_gpu import member, run  # noqa: F401
from test_gpu_graphs import die, meet, store
from test_gpu_lanes import ON, RANKS, Layer, captured

pytestmark = [pytest.mark.serry, pytest.mark.gpu]


def with_a_replacement(f, size, folder):
    arguments, env = (f, size, str(folder), False), gpu_torch.environment() | ON | {"SERRY_ON_FAILURE": "continue"}
    with ranks.Ranks(member, size, *arguments, group=False, env=env) as world:
        world.until(lambda: not world.processes[1].is_alive(), dead=[1])
        world.add(member, 1, *arguments, SERRY_REJOIN="1")
        world.results(dead=[1])


def lose_and_admit(rank, size):
    meet("checked", rank, range(size))
    if rank == 1:
        die()
    while not serry.boundary():
        time.sleep(0.02)


def collective_before_the_buffer(rank, device):
    """The boundary must not wait for the joiner's buffer then. A gate that waits for the mapping stops, and does not hang."""
    if not serry.joined().replacement:
        layer = Layer("serry.ep", rank, device).capture()
        layer.check()
        lose_and_admit(rank, RANKS)
    dist.barrier()
    if serry.joined().replacement:
        layer = Layer("serry.ep", rank, device).capture()
    layer.check(lost=range(RANKS))
    with pytest.raises(serry.ep.StepFailed, match="make its buffer before"):
        layer.buffer.synchronize()
    layer.check()
    meet("end", rank, range(RANKS))


@gpu_torch.simulated
@pytest.mark.long
def test_a_joiner_that_makes_its_buffer_late_hangs_nobody(tmp_path):
    with_a_replacement(collective_before_the_buffer, RANKS, tmp_path)


LOCAL, HIDDEN, LIMIT = 32, 64, 4


class Wide:
    """Every token goes to top_k experts of each rank's peer, which return it. The buffer has the size of the hint."""

    def __init__(self, interface, rank, device):
        self.rank, self.device, experts = rank, device, 2 * LOCAL
        if interface == "deep_ep":
            kind = pytest.importorskip("deep_ep").Buffer
            b = kind(dist.group.WORLD, 0, kind.get_low_latency_rdma_size_hint(LIMIT, HIDDEN, 2, experts), enable_shrink=True)
            self.dispatch = lambda x, ids: b.low_latency_dispatch(x, ids, LIMIT, experts, use_fp8=False)
            self.combine = b.low_latency_combine
            return
        kind = pytest.importorskip("mooncake.ep").Buffer
        size = kind.get_ep_buffer_size_hint(LIMIT, HIDDEN, 2, experts)
        if interface == "mooncake":
            b, active = kind(dist.group.WORLD, size), torch.ones(2, dtype=torch.int32, device=device)
            self.dispatch = lambda x, ids: b.dispatch(x, ids, active, LIMIT, experts, -1, False)
            self.combine = lambda y, ids, weights, handle: b.combine(y, ids, weights, active, -1, handle)
            return
        self.buffer = b = kind.create_elastic(rank=rank, tcp_store_group=store())
        b.update_memory_buffers(2, LOCAL, size)
        self.dispatch, self.combine = lambda x, ids: b.dispatch(x, ids, LIMIT, experts, use_fp8=False), b.combine

    def check(self, top_k, graph=False, to=None):
        x, weights = torch.full((LIMIT, HIDDEN), self.rank + 1.0).bfloat16().to(self.device), torch.ones(LIMIT, top_k).to(self.device)
        ids = (torch.arange(top_k) + LOCAL * (1 - self.rank if to is None else to)).repeat(LIMIT, 1).to(self.device)

        def step():
            received, _, handle, _, _ = self.dispatch(x, ids)
            assert type(handle).__name__ == "LaneHandle"
            return self.combine(received, ids, weights, handle)[0]

        if graph:
            self.graph, sums = captured(step)
            self.graph.replay()
        else:
            sums = step()
            gpu_torch.load_a_kernel()
        assert sums.cpu().unique().tolist() == [top_k * (self.rank + 1)]


def grows(rank, device):
    warnings.simplefilter("error", RuntimeWarning)
    for interface in "deep_ep", "mooncake":
        layer = Wide(interface, rank, device)
        for top_k in 16, 17, 32, 8:
            layer.check(top_k)
        layer.check(32, graph=True)
    layer = Wide("mooncake elastic", rank, device)
    if rank == 0:  # its peer learns the size when it connects
        layer.check(32, to=0)
    layer.buffer.connect_ranks([0, 1])
    layer.check(32, graph=True)
    meet("end", rank, range(2))


def test_a_top_k_beyond_the_hint_grows_the_buffer(run):  # noqa: F811
    run(grows, 2, env=ON)


def grown_and_replaced(rank, device):
    layer = Wide("deep_ep", rank, device)
    if not serry.joined().replacement:
        layer.check(32)
        layer.check(32, graph=True)
        lose_and_admit(rank, 2)
    layer.check(32, graph=True)
    meet("end", rank, range(2))


@pytest.mark.long
def test_a_replacement_takes_the_grown_size(tmp_path):
    with_a_replacement(grown_and_replaced, 2, tmp_path)


def memory(rank, device):
    mooncake, deep_ep = pytest.importorskip("mooncake.ep").Buffer, pytest.importorskip("deep_ep").Buffer
    hint = mooncake.get_rdma_size_hint(128, 7168, 8, 256)
    assert hint == deep_ep.get_low_latency_rdma_size_hint(128, 7168, 8, 256)
    before, buffer = gpu_torch.driver(rank).memory(), mooncake.create_elastic(rank=rank, tcp_store_group=store())
    buffer.update_memory_buffers(8, 32, hint)
    assert hint < gpu_torch.driver(rank).memory() - before <= 550e6


@gpu_torch.simulated
def test_the_size_hint_at_a_production_shape(run):  # noqa: F811
    run(memory, 1, env=ON)


def late_beside_gloo(rank, device, interface):
    """A late rank of a world that serry has made beside another backend returns, although only replays follow."""
    layer = Layer(interface, rank, device, dist.new_group(backend="gloo"), seconds=5).capture()
    layer.check()
    if rank == 1:
        store().wait(["evicted 0", "evicted 2"])
    layer.check(lost=range(RANKS) if rank == 1 else [1])
    meet("evicted", rank, range(RANKS))
    layer.recover()
    layer.check()
    meet("end", rank, range(RANKS))


@pytest.mark.long
@pytest.mark.parametrize("interface", ["deep_ep", "mooncake", "mooncake elastic"])
def test_a_late_rank_returns_without_python(run, interface):  # noqa: F811
    run(functools.partial(late_beside_gloo, interface=interface), RANKS, env=ON | {"GLOO_SOCKET_IFNAME": "lo"})


def late_on_the_host(rank, device):
    """A rank that the host's path has masked must not keep the kernels waiting, or take part in their steps."""
    layer = Layer("mooncake elastic", rank, device, seconds=5).capture()
    layer.buffer.barrier()
    layer.check()
    if rank == 1:
        store().wait(["evicted 0", "evicted 2"])
        with pytest.raises(serry.Evicted):
            layer.buffer.barrier()
    else:
        layer.buffer.barrier()
        layer.check(lost=[1])
    meet("evicted", rank, range(RANKS))
    layer.recover()
    layer.check()
    layer.buffer.barrier()
    meet("end", rank, range(RANKS))


@pytest.mark.long
def test_a_loss_on_the_host_reaches_the_kernels(run):  # noqa: F811
    run(late_on_the_host, RANKS, env=ON)
