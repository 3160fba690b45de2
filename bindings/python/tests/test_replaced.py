"""What the adapter keeps for itself must agree with a replacement, which has none of it."""

import os
import signal
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import ranks

pytestmark = pytest.mark.serry

PATIENCE = timedelta(seconds=20)


def begin(rank, folder, mode):
    import serry

    store = dist.FileStore(f"{folder}/store", -1)
    dist.init_process_group("serry", store=store, rank=rank, world_size=3, timeout=PATIENCE, pg_options=serry.Options(on_failure=mode))
    return store, not serry.joined().replacement


def replace(rank, store):
    """Rank 2 dies when all are here, and the others wait for its replacement."""
    import serry

    store.set(f"here{rank}", "")
    store.wait(["here0", "here1", "here2"])
    if rank == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    while not serry.boundary():
        time.sleep(0.01)


def run(f, *args):
    with ranks.Ranks(f, 3, *args, group=False) as r:
        r.until(lambda: not r.processes[2].is_alive(), dead=[2])
        r.add(f, 2, *args, SERRY_REJOIN="1")
        return r.results(dead=[2])


def counts(rank, folder, mode):
    import serry

    store, founder = begin(rank, folder, mode)
    groups = [dist.group.WORLD, dist.new_group()]
    if founder:
        for g in groups:
            g.monitored_barrier(PATIENCE)
            dist.barrier(g)
        replace(rank, store)
    for g in groups:
        serry.resume(g)
        g.monitored_barrier(PATIENCE)
        dist.barrier(g)
    numbers = [g._get_backend(torch.device("cpu"))._get_sequence_number_for_group() for g in groups]
    dist.destroy_process_group()
    return numbers


@pytest.mark.parametrize("mode", ["raise", "continue"])
def test_monitored_barrier_and_sequence_numbers(mode, tmp_path):
    assert run(counts, str(tmp_path), mode) == [[1, 1], [1, 1], None, [1, 1]]


def parts(rank, folder, mode):
    """Rank 0 destroys a group before rank 2 is replaced, the others after that."""
    import serry

    store, founder = begin(rank, folder, mode)
    group = dist.new_group([0, 1, 2], use_local_synchronization=True, timeout=PATIENCE)
    if rank == 0:
        dist.destroy_process_group(group)
    if founder:
        replace(rank, store)
    serry.resume()
    if rank != 0:
        dist.destroy_process_group(group)
    group = dist.new_group([0, 1, 2], use_local_synchronization=True, timeout=PATIENCE)  # the same name: it waits for the end of the first
    t = torch.ones(1)
    dist.all_reduce(t, group=group)
    dist.destroy_process_group()
    return t.item()


@pytest.mark.parametrize("mode", ["raise", ranks.long("continue")])
def test_group_destroyed_before_and_after(mode, tmp_path):
    assert run(parts, str(tmp_path), mode) == [3, 3, None, 3]


def repeats(rank, folder):
    """The replacement runs the founders' program, in which a group has come and gone."""
    store, founder = begin(rank, folder, "continue")
    gone = dist.new_group(timeout=PATIENCE)
    if not founder:
        with pytest.raises(RuntimeError, match="destroyed"):
            dist.barrier(gone)
    dist.destroy_process_group(gone)
    old = dist.new_group(timeout=timedelta(days=365_000))
    if founder:
        replace(rank, store)
    t = torch.ones(1)
    for group in old, dist.new_group(timeout=PATIENCE):
        dist.all_reduce(t, group=group)
    dist.destroy_process_group()
    return t.item()


def test_group_destroyed_before(tmp_path):
    assert run(repeats, str(tmp_path)) == [9, 9, None, 9]
