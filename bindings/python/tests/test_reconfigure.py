"""torch's interface for groups whose members are chosen anew, which it has from 2.14 on, and its aborts and ephemeral timeouts."""

import os
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import ranks

pytestmark = [pytest.mark.serry, pytest.mark.skipif(not hasattr(dist, "_reconfigure"), reason="this torch does not have it")]


def choose(uuid, handles):
    dist._reconfigure(uuid, handles, timeout=timedelta(seconds=30)).wait()
    t = torch.tensor([2 ** int(os.environ["RANK"])])
    dist.all_reduce(t)
    for _ in range(1 + uuid % 2):  # the halves count differently
        dist.group.WORLD.monitored_barrier(timedelta(seconds=20))
    dist.barrier()
    return dist.get_rank(), dist.get_world_size(), t.item()


def chosen(rank, folder):
    store = dist.FileStore(f"{folder}/store", -1)
    dist.init_process_group("serry", store=store, rank=rank, world_size=4, enable_reconfigure=True)
    with pytest.raises(RuntimeError, match="reconfigure"):
        dist.barrier()
    store.set(f"handle{rank}", dist._get_reconfigure_handle())
    all_ = [store.get(f"handle{r}").decode() for r in range(4)]
    seen = [choose(1, all_)]
    side = dist.new_group([0, 3])
    seen.append(choose(2 + rank % 2, set(all_[rank % 2 :: 2])))  # two halves
    assert choose(10 + rank, [all_[rank]]) == (0, 1, 2**rank)
    seen.append(choose(4, all_[::-1]))  # all again, in another order
    with pytest.raises(RuntimeError, match="already used"):
        choose(4, all_)
    store.set(f"chosen{rank}", "")
    if rank == 2:
        store.wait([f"chosen{r}" for r in range(4)])  # a death could fail the barrier that they are in
        os.kill(os.getpid(), 9)
    seen.append(choose(5, [h for r, h in enumerate(all_) if r != 2]))
    if rank in (0, 3):
        dist.destroy_process_group(side)
    dist.destroy_process_group()
    return seen


def test_reconfigure(tmp_path):
    got = ranks.run(chosen, 4, str(tmp_path), group=False, dead=[2])
    assert got == [None if r == 2 else [(r, 4, 15), (r // 2, 2, 10 if r % 2 else 5), (3 - r, 4, 15), (r - r // 3, 3, 11)] for r in range(4)]


def scenarios(rank, folder):
    """Those of torch's test_c10d_fault_tolerance.py, which is not in its wheel, and a reconfigure after a death."""
    import serry

    store, uuids = dist.FileStore(f"{folder}/store", -1), iter(range(100, 10_000, 100))
    dist.init_process_group("serry", store=store, rank=rank, world_size=3, enable_reconfigure=True, timeout=timedelta(seconds=30))
    backend = dist.group.WORLD._get_backend(torch.device("cpu"))
    assert dist._supports_reconfigure() and backend.supports_reconfigure
    store.set(f"handle{rank}", dist._get_reconfigure_handle())
    handles = [store.get(f"handle{r}").decode() for r in range(3)]

    def split(*parts):
        uuid = next(uuids)
        for part in (part for part in parts if rank in part):
            assert choose(uuid + 2 * part[0], [handles[r] for r in part]) == (part.index(rank), len(part), sum(2**r for r in part))
            assert backend.get_error().name == "SUCCESS"

    everybody = [0, 1, 2]
    for parts in ([0],), (everybody,), (everybody,), ([0, 1],), ([0, 2],), ([0], [1], [2]), (everybody,), ([0], [1, 2]), (everybody,):
        split(*parts)
    got = torch.zeros(1)
    for work in backend.send([torch.tensor([1.0 * rank])], (rank + 1) % 3, 0), backend.recv([got], (rank - 1) % 3, 0):
        work.wait()
    assert got == (rank - 1) % 3
    dist.barrier()
    backend.abort()
    assert backend.get_error().name == "SUCCESS"
    split(everybody)

    unwaited = dist.barrier(async_op=True) if rank != 1 else None
    ranks.die_last(1)
    with pytest.raises(serry.RankLost):
        dist.barrier()
    assert backend.get_error().name == "REMOTE_ERROR"
    split([0, 2])
    with pytest.raises(serry.RankLost):
        unwaited.wait()
    assert backend.get_error().name == "SUCCESS"
    dist.destroy_process_group()


def test_torch_scenarios(tmp_path):
    ranks.run(scenarios, 3, str(tmp_path), group=False, dead=[1])


def aborts(rank, folder):
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})  # so that one rank is ahead of the other
    for turn in range(6):
        dist.init_process_group("serry", f"file://{folder}/store{turn}", timedelta(seconds=60), 2, rank)
        group = dist.new_group() if turn % 3 == 2 else None
        time.sleep(0.05 * (rank == turn % 2))
        dist.all_reduce(torch.ones(1), group=group)
        dist.distributed_c10d._abort_process_group()


@pytest.mark.parametrize("links", ["shm", ranks.long("tcp")])
def test_abort_after_a_collective_has_returned(links, tmp_path):
    ranks.run(aborts, 2, str(tmp_path), group=False, env={"SERRY_LINKS": links})


def extended(rank):
    import serry

    dist.barrier()
    dist.set_timeout(timedelta(seconds=0.2))
    dist.distributed_c10d._add_ephemeral_timeout_for_all_pgs(timedelta(seconds=600))
    time.sleep(rank)
    dist.barrier(async_op=True).wait()
    if rank == 1:
        list(serry.events())  # until it is evicted
    else:
        with pytest.raises(serry.RankLost):
            dist.barrier()


@pytest.mark.skipif(not hasattr(dist.ProcessGroup, "_add_ephemeral_timeout"), reason="this torch does not have it")
def test_ephemeral_timeout():
    ranks.run(extended, 2)
