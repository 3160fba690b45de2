"""What is built on a backend: data parallel training, sharded models, DTensor, compiled collectives, objects, checkpoints. Each runs
over gloo and over the backend under test, and gives the same.

On two ranks to the bit: a + b is b + a. On more the order of summation differs, so there the last bits may."""

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
import torch.distributed.checkpoint as checkpoint
import torch.nn as nn
import torch.nn.functional as F
from torch.distributed.checkpoint.state_dict import get_model_state_dict, set_model_state_dict
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor, init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import ranks

CLOSE = {2: {}, 3: {"rtol": 1e-5, "atol": 1e-6}, 4: {"rtol": 1e-5, "atol": 1e-6}}


class Net(nn.Module):
    """Two layers, a third that only some inputs use, and a buffer."""

    def __init__(self):
        super().__init__()
        self.a, self.b, self.c = nn.Linear(16, 64), nn.Linear(64, 8), nn.Linear(64, 8)
        self.norm = nn.BatchNorm1d(64)

    def forward(self, x, both=True):
        x = F.relu(self.norm(self.a(x)))
        return self.b(x) + self.c(x) if both else self.b(x)


def seeded(make):
    torch.manual_seed(0)
    return make()


def batch(rank, step, n=8):
    return torch.randn(n, 16, generator=torch.Generator().manual_seed(100 * step + rank))


def plain(named):
    return {k: v.full_tensor() if isinstance(v, DTensor) else v.detach().clone() for k, v in named}


def ddp(rank, how):
    """Five steps; the weights, buffers, and last gradients."""
    options = {"unused": {"find_unused_parameters": True}, "static": {"static_graph": True}, "views": {"gradient_as_bucket_view": True},
               "small buckets": {"bucket_cap_mb": 0.001}}.get(how, {})
    model = DistributedDataParallel(seeded(Net), **options)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for step in range(5):
        x = batch(rank, step)
        if how == "accumulation":
            with model.no_sync():
                model(x[:4]).square().mean().backward()
            x = x[4:]
        model(x, both=how != "unused" or step % 2 == 0).square().mean().backward()
        optimizer.step()
        if step < 4:
            optimizer.zero_grad()
    return {**plain(model.module.state_dict().items()), **{f"grad {k}": p.grad for k, p in model.module.named_parameters()}}


@pytest.mark.parametrize("size", [2, ranks.long(3)])
@pytest.mark.parametrize("how", ["plain", "unused", "static", "views", "small buckets", "accumulation"])
def test_ddp(how, size):
    results = ranks.same_as_gloo(ddp, size, how, **CLOSE[size])
    for name, weight in results[0].items():
        if not name.startswith(("norm.", "grad ")):
            assert all(torch.equal(weight, r[name]) for r in results), f"{name} differs between ranks"


def fsdp(rank, half):
    model = seeded(lambda: nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 7)))
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32) if half else MixedPrecisionPolicy()
    for layer in (model[0], model[2], model):
        fully_shard(layer, mesh=mesh, mp_policy=policy)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    losses = []
    for step in range(4):
        loss = model(batch(rank, step)).float().square().mean()
        loss.backward()
        norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        losses.append([loss.detach(), norm.full_tensor()])
    return losses, plain(model.state_dict().items())


@pytest.mark.parametrize("size", [2, ranks.long(3)])
@pytest.mark.parametrize("half", [False, ranks.long(True)], ids=["f32", "bf16"])
def test_fsdp(half, size):
    ranks.same_as_gloo(fsdp, size, half, **CLOSE[size])


def mesh(rank):
    """A 2 x 2 mesh: groups of its dimensions, tensors that are sharded, moved, multiplied; layers that are parallel in both ways."""
    grid = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "model"))
    assert {dist.get_backend(grid.get_group(d)) for d in ("data", "model")} == {dist.get_backend()}
    assert dist.get_process_group_ranks(grid.get_group("model")) == [rank // 2 * 2, rank // 2 * 2 + 1]
    a, b = seeded(lambda: (torch.randn(12, 10), torch.randn(10, 6)))
    da, db = distribute_tensor(a, grid, [Shard(0), Shard(1)]), distribute_tensor(b, grid, [Replicate(), Shard(0)])
    product = da @ db
    assert product.placements == (Shard(0), Partial())
    uneven = distribute_tensor(seeded(lambda: torch.randn(5, 3)), grid, [Shard(0), Shard(1)])
    out = [product.full_tensor(), product.redistribute(placements=[Shard(1), Shard(0)]).to_local(),
           uneven.redistribute(placements=[Shard(1), Replicate()]).to_local(), uneven.sum().full_tensor(), uneven.full_tensor()]
    layers = parallelize_module(seeded(lambda: nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4))), grid["model"],
                                {"0": ColwiseParallel(), "2": RowwiseParallel()})
    for layer in (layers[0], layers[2], layers):
        fully_shard(layer, mesh=grid["data"])
    loss = layers(batch(rank // 2, 0)).square().mean()
    loss.backward()
    return out, loss.detach(), plain((k, p.grad) for k, p in layers.named_parameters())


def test_mesh():
    ranks.same_as_gloo(mesh, 4, rtol=1e-5, atol=1e-6)


def functional(rank, compiled):
    """Functional collectives, which torch.compile takes into its graph."""
    world = dist.group.WORLD

    def f(x):
        total = funcol.all_reduce(x * 2, "sum", world)
        every = funcol.all_gather_single(total + rank, 0, world)
        part = funcol.reduce_scatter_single(every, "sum", 0, world)
        return funcol.all_to_all_single(part.contiguous(), None, None, world) + total.mean()

    if compiled:
        f = torch.compile(f, fullgraph=True, backend=compiled)
    return [f(batch(rank, step)) for step in range(3)]


@pytest.mark.parametrize("compiled", [None, ranks.long("aot_eager"), pytest.param("inductor", marks=pytest.mark.long)])
def test_functional(compiled):
    results = ranks.same_as_gloo(functional, 2, compiled, timeout=300)
    if compiled:
        torch.testing.assert_close(results, ranks.run(functional, 2, None), rtol=1e-6, atol=1e-6)


def objects(rank):
    n = dist.get_world_size()
    mine = {"rank": rank, "bytes": bytes(range(rank)) * 1000, "tensor": torch.arange(rank + 1)}
    every = [None] * n
    dist.all_gather_object(every, mine)
    told = [mine, "x" * rank] if rank == 1 else [None, None]
    dist.broadcast_object_list(told, src=1)
    collected = [None] * n if rank == 0 else None
    dist.gather_object(mine, collected, dst=0)
    given = [None]
    dist.scatter_object_list(given, [{"for": r} for r in range(n)] if rank == 2 else None, src=2)
    if rank == 0:
        dist.send_object_list([mine, 5], dst=1)
    if rank == 1:
        got = [None, None]
        dist.recv_object_list(got, src=0)
        assert got[0]["rank"] == 0 and got[1] == 5
    return [[o["rank"], len(o["bytes"]), o["tensor"]] for o in [*every, told[0], *(collected or [])]], given[0]["for"], len(told[1])


def test_objects():
    ranks.same_as_gloo(objects, 3)


def small():
    return seeded(lambda: nn.Sequential(nn.Linear(16, 33), nn.Linear(33, 5)))


def sharded(size):
    model = small()
    fully_shard(model, mesh=init_device_mesh("cpu", (size,)))
    return model


def save(_rank, folder, asynchronous):
    model = sharded(dist.get_world_size())
    state = {"model": get_model_state_dict(model), "step": 17}
    if asynchronous:
        checkpoint.async_save(state, checkpoint_id=folder, process_group=dist.new_group(backend="gloo")).result()
    else:
        checkpoint.save(state, checkpoint_id=folder)


def load(_rank, folder):
    model = sharded(dist.get_world_size())
    with torch.no_grad():
        for p in model.parameters():
            p.zero_()
    state = {"model": get_model_state_dict(model), "step": 0}
    checkpoint.load(state, checkpoint_id=folder)
    set_model_state_dict(model, state["model"])
    return state["step"], plain(model.state_dict().items())


@pytest.mark.parametrize("asynchronous", [False, ranks.long(True)], ids=["save", "async_save"])
def test_checkpoint(asynchronous, tmp_path):
    """Saved by 3 ranks, loaded by 2."""
    ranks.run(save, 3, str(tmp_path), asynchronous)
    want = small().state_dict()
    for step, got in ranks.run(load, 2, str(tmp_path)):
        assert step == 17
        torch.testing.assert_close(got, dict(want), rtol=0, atol=0)
