"""Sharded models after a loss: their groups stop, and no checkpoint lacks a shard or mixes two steps."""

import copy
import itertools
import os
import pathlib
import re
import signal
import time

import pytest
import ranks
import serry
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch_versions
from test_transformers import HOW
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor, init_device_mesh

pytestmark = pytest.mark.serry


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def total(group=None):
    dist.all_reduce(t := torch.ones(1), group=group)
    return int(t)


def handles_losses(rank, what):
    """Does all that releases a mesh over which nothing is sharded."""
    dist.new_group(pg_options=serry.Options(on_failure="continue"))
    serry.boundary()
    mesh = init_device_mesh("cpu", (3,))
    whole = distribute_tensor(torch.ones(3, 3), mesh, [Replicate()])
    assert (whole @ whole).placements == (Replicate(),)
    if what == "fsdp":
        fully_shard(torch.nn.Linear(3, 3), mesh=mesh)
    elif what == "partial":
        type(whole).from_local(torch.ones(3), mesh, [Partial()])
    elif what == "shard":
        whole.redistribute(mesh, [Shard(0)])
    ranks.die_last(2)
    with pytest.raises(serry.RankLost):
        total()
    try:
        return total()
    except serry.RankLost as error:
        assert "stays failed" in str(error) and serry.resume() == [0, 1] and total() == 2
        return "stopped"


@pytest.mark.parametrize(
    ("what", "variable", "result"),
    [
        ("fsdp", "", "stopped"),
        ("shard", "", "stopped"),
        ranks.long("partial", "", "stopped"),
        ("replicated", "", 2),
        ("fsdp", "raise", "stopped"),
        ("fsdp", "continue", "stopped"),
    ],
)
def test_nothing_releases_a_sharded_mesh(what, variable, result):
    assert ranks.run(handles_losses, 3, what, dead=[2], env={"SERRY_ON_FAILURE": variable}) == [result, result, None]


def shards_beside_own_collectives(rank, flatten):
    """Rank 3 shares a row of the mesh with rank 2, and a column with rank 1."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("column", "row"))
    own = dist.new_group()
    if flatten == "before":
        mesh._flatten()
    with pytest.warns(UserWarning, match="on_failure does not apply"):
        parts = DTensor.from_local(torch.ones(1), mesh, [Partial(), Partial()])
    if flatten == "after":
        mesh._flatten()
    assert int(parts.full_tensor()) == 4
    ranks.die_last(3)
    assert total(own) == 3
    for _ in range(2):
        if flatten:  # torch gives that mesh the default group
            with pytest.raises(serry.RankLost):
                total(mesh._flatten().get_group())
            continue
        assert total() == 3
        if rank:
            with pytest.raises(serry.RankLost, match="stays failed"):
                total(mesh.get_group(rank - 1))


@pytest.mark.parametrize("flatten", [None, "before", "after"])
def test_other_groups_obey_on_failure(flatten):
    if flatten and not hasattr(dist.device_mesh.DeviceMesh, "_get_root_mesh"):
        return  # DTensor does not use flattened meshes in such a torch
    ranks.run(shards_beside_own_collectives, 4, flatten, dead=[3], env={"SERRY_ON_FAILURE": "continue"})


def loses_two_with_collectives_in_flight(rank, folder):
    distribute_tensor(torch.ones(4), init_device_mesh("cpu", (4,)), [Shard(0)])
    ranks.die_last(3)
    works = [dist.all_reduce(torch.ones(1), async_op=True)]
    if rank == 0:  # it sees the error before it issues the next one, unlike the others
        with pytest.raises(RuntimeError, match="were lost"):
            works[0].get_future().wait()
    works.append(dist.all_reduce(torch.ones(1), async_op=True))
    for work in works:
        with pytest.raises(serry.RankLost) as caught:
            work.wait()
        assert caught.value.ranks == (3,)
    pathlib.Path(folder, str(rank)).touch()
    while len(list(pathlib.Path(folder).iterdir())) < 3:
        time.sleep(0.01)
    if rank == 2:
        die()
    while rank == 0 and serry.active_ranks()[2]:
        time.sleep(0.01)
    for _ in range(rank):  # a stopped group needs no peer to raise
        with pytest.raises(serry.RankLost):
            total()
    assert serry.resume() == [0, 1, 2]
    with pytest.raises(serry.RankLost) as caught:
        total()
    return caught.value.ranks, serry.resume(), total()


def test_survivors_stop_alike_under_continue(tmp_path):
    how = {"dead": [2, 3], "env": {"SERRY_ON_FAILURE": "continue"}}
    results = ranks.run(loses_two_with_collectives_in_flight, 4, str(tmp_path), **how)
    assert results[:2] == [((2,), [0, 1], 2)] * 2


def answers_with_shards(rank, folder):
    import moe_models
    import transformers

    whole, batch = moe_models.make("qwen3_moe"), moe_models.batch(0)
    if rank == 0:
        whole.save_pretrained(folder)
    dist.barrier()
    config = transformers.DistributedConfig(tp_size=2, ep_size=2)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, distributed_config=config)
    with torch.no_grad():
        torch.testing.assert_close(model(batch).logits, whole(batch).logits)
        ranks.die_last(1)
        for _ in range(2):
            with pytest.raises(RuntimeError, match="stays failed"):
                model(batch).logits.sum().item()


@pytest.mark.parametrize("mode", ["continue", "raise"])
def test_transformers_never_answers_without_a_shard(mode, tmp_path):
    env = {"SERRY_ON_FAILURE": mode, "LOCAL_WORLD_SIZE": "2"}
    ranks.run(answers_with_shards, 2, str(tmp_path), dead=[1], env=env, **HOW)


def saves_half(rank, folder):
    torch.manual_seed(0)
    model = torch.nn.Linear(6, 6)
    right = copy.deepcopy(model.state_dict())
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    dcp.save(model.state_dict(), checkpoint_id=folder)
    ranks.die_last(1)
    with pytest.raises(serry.RankLost):
        total()
    serry.shrink()
    with pytest.raises(dcp.CheckpointException, match="lack a part of"):
        dcp.save(model.state_dict(), checkpoint_id=folder)
    dcp.load(loaded := {name: torch.zeros_like(t) for name, t in right.items()}, checkpoint_id=folder)
    torch.testing.assert_close(loaded, right)


@torch_versions.needs_shrink_group
def test_a_single_survivor_keeps_the_last_checkpoint(tmp_path):
    ranks.run(saves_half, 2, str(tmp_path), dead=[1])


def make():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(6, 12), torch.nn.Tanh(), torch.nn.Linear(12, 6))


def build():
    size, model = dist.get_world_size(), make()
    mesh = init_device_mesh("cpu", (2, 2) if size == 4 else (1, size), mesh_dim_names=("replicate", "shard"))
    for module in model[0], model:
        fully_shard(module, mesh=mesh)
    return model, torch.optim.AdamW(model.parameters(), 0.01)


def loss(model, step, rank=0, size=1):
    return model(torch.randn(12, 6, generator=torch.Generator().manual_seed(step)).chunk(size)[rank]).square().mean()


def tears(rank, folder):
    """Without a barrier, ranks 0 and 2 apply the step in which rank 3 dies, and rank 1 does not."""
    model, optimizer = build()
    plain, calls = dist.all_reduce, itertools.count(1)
    if rank == 3:  # each step has two
        dist.all_reduce = lambda *args, **kwargs: plain(*args, **kwargs) if next(calls) < 4 else die_when_applied(folder)
    with pytest.raises(RuntimeError):
        for step in range(3):
            loss(model, step, rank, 4).backward()
            optimizer.step()
            pathlib.Path(folder, f"{rank} {step}").touch()
    assert serry.failure() is not None
    serry.shrink()
    with pytest.raises(dcp.CheckpointException, match="would mix two steps"):
        dcp.save(model.state_dict(), checkpoint_id=f"{folder}/torn")
    dcp.save(build()[0].state_dict(), checkpoint_id=f"{folder}/new")


def die_when_applied(folder):
    while len(list(pathlib.Path(folder).glob("[02] 1"))) < 2:
        time.sleep(0.01)
    die()


@torch_versions.needs_shrink_group
def test_no_checkpoint_mixes_two_steps(tmp_path):
    ranks.run(tears, 4, str(tmp_path), dead=[3])


def follows_the_recipe(rank, folder, victim, fatal):
    """The victim dies just before its collective with the given number, if it makes so many."""
    count = [0]

    def counting(plain):
        def call(*args, **kwargs):
            count[0] += 1
            return die() if rank == victim and count[0] == fatal else plain(*args, **kwargs)

        return call

    for name in "all_gather_single", "all_gather_into_tensor", "reduce_scatter_single", "reduce_scatter_tensor", "all_reduce", "barrier":
        setattr(dist, name, counting(getattr(dist, name)))
    guide = (pathlib.Path(__file__).parents[3] / "docs/reference/torch.md").read_text()
    scope = {"dist": dist, "dcp": dcp, "serry": serry, "get_state_dict": get_state_dict, "set_state_dict": set_state_dict}
    scope |= {"build": build, "loss": lambda model, step: loss(model, step, dist.get_rank(), dist.get_world_size())}
    scope |= {"step": 0, "steps": 3, "folder": folder}
    exec(re.search(r"(?s)```python\n(model, optimizer = build\(\).*?)```", guide)[1], scope)

    plain = make()
    optimizer = torch.optim.AdamW(plain.parameters(), 0.01)
    for step in range(3):
        optimizer.zero_grad()
        loss(plain, step).backward()
        optimizer.step()
    torch.testing.assert_close({name: t.full_tensor() for name, t in scope["model"].state_dict().items()}, plain.state_dict())
    return dist.get_world_size(), count[0]


@torch_versions.needs_shrink_group
@pytest.mark.parametrize(
    ("victim", "fatal"), [(3, 15), *(ranks.long(victim, n) for victim in (0, 3) for n in range(1, 17) if (victim, n) != (3, 15))]
)
def test_hsdp_goes_on_without_a_checkpoint(victim, fatal, tmp_path):
    results = ranks.run(follows_the_recipe, 4, str(tmp_path), victim, fatal, dead=[victim])
    assert [result[0] for result in results if result] == [3] * 3


@torch_versions.needs_shrink_group
@pytest.mark.parametrize("fatal", [15, *map(ranks.long, range(1, 15))])
def test_hsdp_goes_on_under_raise(fatal, tmp_path):
    results = ranks.run(follows_the_recipe, 4, str(tmp_path), 3, fatal, dead=[3], env={"SERRY_ON_FAILURE": "raise"})
    assert [result[0] for result in results if result] == [3] * 3


@pytest.mark.long
def test_those_kills_cover_two_steps(tmp_path):
    assert ranks.run(follows_the_recipe, 4, str(tmp_path), None, 0) == [(4, 3 * 8)] * 4


def shrinks_while_one_waits(rank, folder):
    assert not serry.joined().replacement
    ranks.die_last(1)
    with pytest.raises(serry.RankLost):
        total()
    serry.shrink()
    pathlib.Path(folder, "shrunk").touch()
    while not serry.waiting():
        time.sleep(0.01)
    with pytest.warns(UserWarning, match="cannot join a group that has shrunk"):
        assert [serry.boundary() for _ in range(50) if not time.sleep(0.005)] == [[]] * 50
    return total()


@torch_versions.needs_shrink_group
def test_boundary_admits_nobody_after_shrink(tmp_path):
    with ranks.Ranks(shrinks_while_one_waits, 2, str(tmp_path)) as r:
        r.until((tmp_path / "shrunk").exists, dead=[1])
        r.add(shrinks_while_one_waits, 1, str(tmp_path), SERRY_REJOIN="1")
        assert r.results(dead=[1, 2])[0] == 1
