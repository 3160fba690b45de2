"""Programs that were written for gloo, or that use a corner of torch.distributed's documented interface."""

import os
import signal
import subprocess
import sys
from datetime import timedelta
from unittest import mock

import pytest
import ranks
import test_collectives
import torch
import torch.distributed as dist
import torch_versions
from loopback import free_port
from torch._C import _distributed_c10d as c10d
from torch.distributed import monitored_barrier

pytestmark = pytest.mark.serry


def uneven_all_gather(rank):
    for lengths in [1, 2, 3], [0, 400_000, 5]:
        outs = [torch.zeros(n, 2) for n in lengths]
        dist.all_gather(outs, torch.full((lengths[rank], 2), rank + 1.0))
        assert all(out.eq(r + 1).all() for r, out in enumerate(outs))


def monitored(rank):
    monitored_barrier()
    dist.monitored_barrier(dist.new_group(backend="gloo"), timedelta(seconds=30))
    group = dist.new_group([1, 2])
    if rank == 1:
        with pytest.raises(RuntimeError, match="Rank 1 failed to pass monitoredBarrier.*ranks in group"):
            dist.monitored_barrier(group, timedelta(seconds=0.1))
    assert dist.get_backend() == "serry"
    dist.barrier()


def bound_device(rank):
    """With a device bound to the default group, torch involves the ranks that are not members of a new group."""
    dist.group.WORLD.bound_device_id = torch.device("cuda", 0)
    group = dist.new_group([0, 1])
    if rank < 2:
        dist.all_reduce(t := torch.ones(1), group=group)
        assert t == 2
    dist.all_reduce(torch.ones(1))


def work_registry(rank):
    with dist._functional_collectives.allow_inflight_collective_as_graph_input_ctx():
        works = [dist.all_reduce(t, async_op=True) for t in (torch.ones(2), torch.ones(2, 2).t())]
        assert c10d._get_work_registry_size() == 2
        for work in works:
            work.wait()
        dist.group.WORLD.allreduce([torch.ones(1)], synchronous()).wait()
        assert c10d._get_work_registry_size() == 0


def synchronous():
    options = dist.AllreduceOptions()
    options.asyncOp = False
    return options


def errors_name_both_ranks(rank):
    group = dist.new_group([1, 2])
    if rank == 2:
        with pytest.raises(RuntimeError, match=r"group rank 1 of 2 \(global rank 2\)"):
            dist.broadcast(torch.ones(1), group=group, group_src=5)
    dist.barrier()


@pytest.mark.parametrize("program", [uneven_all_gather, monitored, bound_device, work_registry, errors_name_both_ranks])
def test_program(program):
    ranks.run(program, 3)


def unsorted(rank):
    """Runs the checks of every operation with an unsorted group in place of the default one."""
    import serry

    order = [2, 0, 1]
    group = dist.new_group(order, sort_ranks=False)
    me = order.index(rank)
    assert group.rank() == me

    def gathered(g):
        dist.all_gather_single(out := torch.zeros(g.size(), dtype=torch.int64), torch.tensor([rank]), group=g)
        return out.tolist()

    assert gathered(group) == order
    part = group.split_group([0, 1])
    assert gathered(part) == [2, 0] if me < 2 else part is None

    world, known = dist.group.WORLD, dist.distributed_c10d._world.pg_group_ranks
    dist.distributed_c10d._update_default_pg(group)
    known[group], given = {r: r for r in order}, known[group]
    c = test_collectives
    for operation in c.reduce, c.reduce_scatter, c.broadcast, c.all_gather, c.gather_scatter, c.all_to_all, c.send_recv, c.coalesced:
        operation(me, False)
    uneven_all_gather(me)
    dist.monitored_barrier()
    known[group] = given
    dist.distributed_c10d._update_default_pg(world)

    dist.barrier(group)
    if rank == 2:
        for peer in 0, 1:
            dist.recv(torch.zeros(1), peer)
        os.kill(os.getpid(), signal.SIGKILL)
    dist.isend(torch.zeros(1), 2)
    with pytest.raises(serry.RankLost, match="sort_ranks=False") as lost:
        dist.barrier(group)
    work = dist.barrier(group, async_op=True)
    assert lost.value.ranks == work.lost == (0,) and lost.value.failure.rank == me
    assert serry.resume(group) == [1, 2] and serry.active_ranks(group).tolist() == [0, 1, 1]
    dist.barrier(group)  # no rank leaves before all have checked that


@torch_versions.needs_sort_ranks
def test_unsorted_group():
    ranks.run(unsorted, 3, dead=[2])


def objects_after_a_loss(rank):
    import serry

    continuing = dist.new_group(pg_options=serry.Options(on_failure="continue"))
    if rank == 2:  # it dies between the exchange of the sizes and that of the objects
        dist.all_gather([torch.zeros(1, dtype=torch.long) for _ in range(3)], torch.tensor([20]), group=continuing)
        for peer in 0, 1:
            dist.recv(torch.zeros(1), peer)
        os.kill(os.getpid(), signal.SIGKILL)
    module = dist.distributed_c10d
    # Depending on its version, torch calls one of these. The memory that it receives into need not be zero.
    plain = {name: getattr(module, name) for name in ("all_gather", "all_gather_single") if hasattr(module, name)}
    telling = {name: lambda *args, f=f, **kwargs: (f(*args, **kwargs), dist.isend(torch.zeros(1), 2)) for name, f in plain.items()}
    with mock.patch.multiple(module, **telling), mock.patch("torch.empty", lambda n, **kwargs: torch.ones(n, **kwargs)):
        dist.all_gather_object(out := ["old"] * 3, {"from": rank}, group=continuing)
    assert out == [{"from": 0}, {"from": 1}, None]

    with pytest.raises(serry.RankLost):
        dist.barrier()
    dist.all_gather_object(out := ["old"] * 3, rank)
    assert out == [0, 1, None]
    dist.gather_object(rank, out := ["old"] * 3 if rank == 1 else None, dst=1)
    assert out == ([0, 1, None] if rank == 1 else None)
    dist.scatter_object_list(out := [None], ["a", "b", "c"], src=1)
    assert out == ["ab"[rank]]
    dist.broadcast_object_list(out := [rank], src=1)
    assert out == [1]


def test_objects_after_a_loss():
    ranks.run(objects_after_a_loss, 3, dead=[2])


ACCELERATE = """
import sys
{first}
{second}
import torch, torch.distributed as dist
accelerator = accelerate.Accelerator(cpu=True, kwargs_handlers=[accelerate.InitProcessGroupKwargs(backend="serry")])
assert dist.get_backend() == "serry"
torch.manual_seed(0)
model = accelerator.prepare(torch.nn.Linear(1, 1, bias=False))
accelerator.backward(model(torch.tensor([[accelerator.process_index + 1.0]])).sum())
assert model.module.weight.grad.item() == 1.5
assert accelerator.gather(torch.tensor([accelerator.process_index])).tolist() == [0, 1]
accelerator.end_training()
"""
TRAINER = """
import sys
import serry
import torch.distributed as dist, transformers
arguments = transformers.TrainingArguments(sys.argv[1], use_cpu=True, ddp_backend="serry")
assert arguments.world_size == 2 and dist.get_backend() == "serry"
dist.barrier()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "script",
    [
        ACCELERATE.format(first="import serry", second="import accelerate"),
        ACCELERATE.format(first="import accelerate", second="import serry"),
        TRAINER,
    ],
    ids=["serry first", "accelerate first", "TrainingArguments"],
)
def test_accelerate(script, tmp_path):
    env = dict(os.environ, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()), OMP_NUM_THREADS="1")
    command = [sys.executable, "-c", script, tmp_path]
    both = [subprocess.Popen(command, env=dict(env, RANK=r, LOCAL_RANK=r), stderr=subprocess.PIPE, text=True) for r in "01"]
    try:
        for p in both:
            _, said = p.communicate(timeout=300)
            assert p.returncode == 0, said
    finally:
        for p in both:
            p.kill()


def accelerate_backends(rank):
    import accelerate.state

    os.environ["LOCAL_RANK"] = "0"
    choose = accelerate.state.PartialState._prepare_backend
    return [choose(None, True, False, name)[0] for name in ("serry", "cpu:serry,cuda:nccl", "nccl", None)]


def test_accelerate_keeps_only_our_backend():
    assert ranks.run(accelerate_backends, 1, group=False) == [["serry", "cpu:serry,cuda:nccl", "gloo", "gloo"]]


def test_import_without_torch():
    script = "import sys; sys.modules['torch'] = None\nimport serry\ntry:\n  serry.Options\nexcept ImportError as e:\n  print(e)"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert done.stdout == "serry.Options needs PyTorch: pip install torch\n", done.stderr
