"""torch's interface for groups whose members are chosen anew. torch has it from 2.14 on."""

import os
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
