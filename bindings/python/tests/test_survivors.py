"""What a group does after a loss: it stops, goes on with holes, or shrinks."""

import gc
import os
import pathlib
import pickle
import re
import signal
import subprocess
import sys
import threading
import time
from datetime import timedelta

import pytest
import ranks
import serry
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch_versions
from torch.distributed.tensor import DeviceMesh, Shard, distribute_tensor, init_device_mesh

pytestmark = pytest.mark.serry

WARNING = "goes on without a lost rank"


def begin(rank, folder, on_failure=None, size=3):
    options = serry.Options(on_failure=on_failure)
    dist.init_process_group("serry", f"file://{folder}/store", timedelta(seconds=60), size, rank, pg_options=options)


def total(group=None):
    dist.all_reduce(t := torch.ones(1), group=group)
    return int(t)


def stays_failed(group=None, text="stays failed"):
    for _ in range(3):
        with pytest.raises(dist.DistBackendError, match=text) as caught:
            total(group)
        assert caught.value.failure.code == serry.Code.RANK_LOST and caught.value.ranks == (2,)
        pickle.loads(pickle.dumps(caught.value))  # as a server does that sends it to its client
    work = dist.barrier(group, async_op=True)
    with pytest.raises(dist.DistBackendError, match=text):
        work.wait()


def sharded(rank):
    plain, wrapped = dist.new_group(), dist.new_group()
    DeviceMesh.from_group(wrapped, "cpu")
    t = distribute_tensor(torch.arange(6.0), init_device_mesh("cpu", (3,)), [Shard(0)])
    ranks.die_last(2)
    for _ in range(2):
        with pytest.raises(RuntimeError, match="a DeviceMesh uses it"):
            t.full_tensor().tolist()
    stays_failed(), stays_failed(wrapped)
    with pytest.raises(dist.DistBackendError, match="stays failed"):
        dist.send(torch.ones(1), 1 - rank)
    with pytest.raises(dist.DistBackendError):
        total(plain)
    assert [total(plain), total(plain), serry.resume(), total()] == [2, 2, [0, 1], 2]
    stays_failed(wrapped)


def made_after_the_loss(rank, folder, on_failure):
    begin(rank, folder, on_failure)
    ranks.die_last(2)
    with pytest.raises(dist.DistBackendError):
        total()
    whole, survivors = dist.new_group(), dist.new_group([0, 1])
    if on_failure is None:
        DeviceMesh.from_group(whole, "cpu")
    stays_failed(whole, "lost before this group was made.*stays failed")
    assert [total(survivors), serry.resume(whole), total(whole)] == [2, [0, 1], 2]


@pytest.mark.parametrize("on_failure", ["stop", None])
def test_a_group_that_is_made_with_a_lost_rank_starts_failed(tmp_path, on_failure):
    ranks.run(made_after_the_loss, 3, str(tmp_path), on_failure, group=False, dead=[2])


def test_the_groups_of_a_mesh_stay_failed():
    with ranks.Ranks(sharded, 3) as r:
        r.results(dead=[2])
        assert r.output(0).count(WARNING) == 1 and "SERRY_ON_FAILURE" in r.output(0)


def handles_losses(rank, folder, how):
    begin(rank, folder, "raise" if how == "option" else None)
    init_device_mesh("cpu", (3,))
    if how == "boundary":
        serry.boundary()
    ranks.die_last(2)
    with pytest.raises(dist.DistBackendError):
        total()
    if how.startswith(("from", "serry.")):  # as an except clause does, only now
        exec(how, {"serry": serry})
    return total()


@pytest.mark.parametrize(
    "how",
    ["serry.RankLost", *map(ranks.long, ["option", "variable", "boundary", "from serry.errors import RankLost", "from serry import *"])],
)
def test_a_program_that_handles_losses_goes_on(how, tmp_path):
    env = {"SERRY_ON_FAILURE": " Raise"} if how == "variable" else {}
    with ranks.Ranks(handles_losses, 3, str(tmp_path), how, group=False, env=env) as r:
        assert r.results(dead=[2]) == [2, 2, None]
        assert (WARNING in r.output(0)) == (how not in ("option", "variable"))


def stops_and_is_replaced(rank, folder):
    begin(rank, folder)
    group = dist.new_group()
    if not serry.joined().replacement:
        late = dist.barrier(group, async_op=True) if rank != 2 else None
        ranks.die_last(2)
        assert issubclass(serry.RankLost, RuntimeError)
        stays_failed(None, 'on_failure is "stop"'), stays_failed(group)
        assert serry.resume(group) == [0, 1]
        with pytest.raises(serry.RankLost):
            late.wait()
        assert total(group) == 2
        open(f"{folder}/stopped{rank}", "w").close()
    while not serry.boundary():
        time.sleep(0.01)
    return total(), total(group)


def test_stop(tmp_path):
    with ranks.Ranks(stops_and_is_replaced, 3, str(tmp_path), group=False, env={"SERRY_ON_FAILURE": "STOP "}) as r:
        r.until(lambda: len(list(tmp_path.glob("stopped*"))) == 2, dead=[2])
        r.add(stops_and_is_replaced, 2, str(tmp_path), SERRY_REJOIN="1")
        assert r.results(dead=[2]) == [(3, 3), (3, 3), None, (3, 3)]


def variable(rank, folder):
    os.environ["SERRY_ON_FAILURE"] = "halt"
    with pytest.raises(ValueError, match="SERRY_ON_FAILURE must be"):
        begin(rank, folder, size=1)
    os.environ["SERRY_ON_FAILURE"] = "stop"
    with pytest.warns(UserWarning, match="ignoring SERRY_ON_FAILURE=stop"):
        begin(rank, f"{folder}/.", "continue", size=1)


def test_the_variable_is_obeyed_or_reported(tmp_path):
    ranks.run(variable, 1, str(tmp_path), group=False)


def saves(folder, expected):
    dcp.save({"weight": torch.full((4,), 3.0), "step": 7}, checkpoint_id=folder)
    dcp.load(loaded := {"weight": torch.zeros(4), "step": 0}, checkpoint_id=folder)
    assert loaded["weight"].eq(3).all() and loaded["step"] == 7 and total() == expected


def shrinks(rank, folder, on_failure):
    """Rank 0 dies, and rank 4 while the others shrink. Ranks 1 and 2 share a group that has lost nobody."""
    begin(rank, folder, on_failure, 5)
    pair = dist.new_group([1, 2])
    old = distribute_tensor(torch.arange(5.0), init_device_mesh("cpu", (5,)), [Shard(0)])
    assert serry.shrink() == [0, 1, 2, 3, 4]
    ranks.die_last(0)
    if rank == 2:
        with pytest.raises(dist.DistBackendError, match="abort"):
            total(pair)
    while rank != 2 and serry.active_ranks()[0]:
        time.sleep(0.005)
    if rank == 4:
        dist.shrink_group = lambda _: os.kill(os.getpid(), signal.SIGKILL)
    assert serry.shrink() == [1, 2, 3]
    assert (dist.get_rank(), dist.get_process_group_ranks(dist.group.WORLD)) == (rank - 1, [0, 1, 2])
    assert [total(dist.new_group()) for _ in range(3)] == [3] * 3
    with pytest.raises(RuntimeError):
        old.full_tensor().tolist()

    torch.manual_seed(rank)
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.BatchNorm1d(1)))
    for _ in range(3):
        ddp.zero_grad()
        (rank * ddp(torch.randn(2, 1)).sum()).backward()
        assert ddp.module[1].bias.grad.item() == pytest.approx(4)
    saves(f"{folder}/saved", 3)
    ranks.die_last(1)
    while serry.active_ranks()[1]:
        time.sleep(0.005)
    assert serry.shrink() == [0, 2] and total() == 2
    dist.destroy_process_group()


@torch_versions.needs_shrink_group
@pytest.mark.parametrize("on_failure", [None, ranks.long("continue")])
def test_shrink(on_failure, tmp_path):
    ranks.run(shrinks, 5, str(tmp_path), on_failure, group=False, dead=[0, 2, 4])


def follows_the_guide(rank):
    """Runs the guide's loop. Rank 0 dies in a backward pass."""

    def batch(step, new_rank, size):
        if step == 2 and rank == 0:
            model[0].weight.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
        return torch.ones(1, 1)

    guide = (pathlib.Path(__file__).parents[3] / "docs/guides/torch.md").read_text()
    model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1))
    torch.nn.init.zeros_(model[1].bias)
    scope = {"model": model, "optimizer": torch.optim.SGD([model[1].bias], lr=1), "batch": batch, "step": 0, "steps": 5}
    scope |= {"gc": gc, "dist": dist, "serry": serry, "DistributedDataParallel": torch.nn.parallel.DistributedDataParallel}
    exec(re.search(r"(?s)```python\n(ddp = None.*?)```", guide)[1], scope)
    return dist.get_world_size(), model[1].bias.item()


@torch_versions.needs_shrink_group
def test_the_loop_of_the_guide():
    assert ranks.run(follows_the_guide, 3, dead=[0]) == [None, (2, -5), (2, -5)]


def names_are_used_again(rank):
    dist.new_group([1, 2])
    if rank:
        dist.shrink_group([0])
        return [total(dist.new_group()) for _ in range(2)]


@torch_versions.needs_shrink_group
def test_new_groups_after_shrink_group():
    assert ranks.run(names_are_used_again, 4)[1:] == [[3, 3]] * 3


def saves_with_holes(rank, folder):
    begin(rank, folder, "continue")
    t = distribute_tensor(torch.arange(6.0), DeviceMesh.from_group(dist.new_group(), "cpu"), [Shard(0)])
    ranks.die_last(0)  # the default group goes on, because the shards have a group of their own
    saves(f"{folder}/saved", 2)
    for state in {"shards": t}, {f"stage{rank}": torch.ones(2)}:
        with pytest.raises(dcp.CheckpointException, match="would lack its part"):
            dcp.save(state, checkpoint_id=f"{folder}/part")
    assert not os.path.exists(f"{folder}/part/.metadata")


def test_checkpoints_with_holes(tmp_path):
    ranks.run(saves_with_holes, 3, str(tmp_path), group=False, dead=[0])


def monitors(rank, folder, on_failure, victim):
    """The victim dies while the ranks below 3 wait. Rank 3 comes when it knows of that."""
    begin(rank, folder, on_failure, 4)
    dist.barrier()
    if rank == victim:
        time.sleep(0.3)
        os.kill(os.getpid(), signal.SIGKILL)
    while rank == 3 and serry.active_ranks()[victim]:
        time.sleep(0.005)
    try:
        dist.monitored_barrier(timeout=timedelta(seconds=30))
    except serry.RankLost as lost:
        return lost.ranks
    finally:
        serry.resume()
        dist.barrier()


@pytest.mark.parametrize(("on_failure", "victim"), [("continue", 0), ("continue", 2), ranks.long("raise", 0), ranks.long("raise", 2)])
def test_a_death_during_monitored_barrier(on_failure, victim, tmp_path):
    results = ranks.run(monitors, 4, str(tmp_path), on_failure, victim, group=False, dead=[victim])
    assert results == [(victim,) if on_failure == "raise" and rank != victim else None for rank in range(4)]


def late_coordinator(rank):
    if rank == 0:
        dist.recv(torch.zeros(1), 1)
    with pytest.raises(RuntimeError, match="monitoredBarrier"):
        dist.monitored_barrier(timeout=timedelta(seconds=0.1))
    if rank == 1:
        dist.send(torch.zeros(1), 0)
    return total()


def test_monitored_barrier_fails_on_a_late_rank_0_too():
    assert ranks.run(late_coordinator, 2) == [2, 2]


def paused_coordinator(rank, pauses):
    """Rank 1 stops rank 0 at arbitrary points of a loop of monitored barriers, for longer than their timeout."""
    pids = [None] * 3
    dist.all_gather_object(pids, os.getpid())

    def pause():
        for _ in range(pauses):
            time.sleep(0.05)
            os.kill(pids[0], signal.SIGSTOP)
            time.sleep(0.2)
            os.kill(pids[0], signal.SIGCONT)

    pauser = threading.Thread(target=pause)
    if rank == 1:
        pauser.start()
    pausing = True
    while pausing:
        raised = 0
        try:
            dist.monitored_barrier(timeout=timedelta(seconds=0.05))
        except RuntimeError as error:
            assert "monitoredBarrier" in str(error)
            raised = 1
        counts = torch.tensor([raised, pauser.is_alive()])
        dist.all_reduce(counts)
        assert counts[0] in (0, 3)
        pausing = bool(counts[1])
    return total()


@pytest.mark.parametrize("pauses", [8, ranks.long(100)])
def test_monitored_barrier_has_one_verdict(pauses):
    assert ranks.run(paused_coordinator, 3, pauses) == [3, 3, 3]


RETURNS = """
import os, pathlib, sys, time
import serry, torch, torch.distributed as dist
dist.init_process_group("serry")
saved, size = pathlib.Path(sys.argv[1], "step"), dist.get_world_size()
step = int(saved.read_text()) if saved.exists() else 0
while step < 5:
    if step == 2 and os.environ["RANK"] == "0" and not saved.exists():
        os.kill(os.getpid(), 9)
    try:
        dist.all_reduce(t := torch.ones(1))
    except serry.RankLost:
        serry.shrink()
        continue
    step += 1
    print(f"step {step}: {int(t)} ranks", flush=True)
    if step == 4 and dist.get_world_size() < size:
        if dist.get_rank() == 0:
            saved.write_text(str(step))
        dist.barrier()
        sys.exit(1)
"""


@pytest.mark.long
@torch_versions.needs_shrink_group
def test_return_to_the_full_size(tmp_path):
    (tmp_path / "train.py").write_text(RETURNS)
    command = [sys.executable, "-m", "serry", "run", "-n", "3", "--max-restarts", "3", tmp_path / "train.py", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0 and done.stdout.count("step 4: 2 ranks") == 2 and done.stdout.count("step 5: 3 ranks") == 3, done
