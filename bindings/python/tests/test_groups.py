"""Groups: how ranks find each other, groups within groups, and their ends."""

import contextlib
import os
import threading
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import ranks
import torch_versions
from loopback import free_port


def total(group=None):
    """The sum of 2**rank: says who took part."""
    t = torch.tensor([2 ** dist.get_rank()])
    dist.all_reduce(t, group=group)
    return t.item()


def meet(rank, size, backend, how, place):
    if how == "TCPStore":
        store = dist.TCPStore("127.0.0.1", int(place), size, rank == 0, timeout=timedelta(seconds=30))
        dist.init_process_group(backend, store=store, rank=rank, world_size=size)
    elif how == "FileStore":
        dist.init_process_group(backend, store=dist.FileStore(place, size), rank=rank, world_size=size)
    elif how == "PrefixStore":
        store = dist.PrefixStore("a/b", dist.TCPStore("127.0.0.1", int(place), size, rank == 0))
        dist.init_process_group(backend, store=store, rank=rank, world_size=size)
    elif how == "env://":
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=place)
        dist.init_process_group(backend)
    else:
        dist.init_process_group(backend, init_method=f"{how}{place}", rank=rank, world_size=size)
    try:
        return total()
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("how", ["TCPStore", "FileStore", "PrefixStore", "env://", "tcp://127.0.0.1:", "file://"])
def test_rendezvous(how, tmp_path):
    place = str(tmp_path / "store") if how in ("FileStore", "file://") else str(free_port())
    assert ranks.run(meet, 3, 3, ranks.BACKEND, how, place, group=False) == [7, 7, 7]


def again(rank, backend, folder):
    """Groups after each other in one process, of changing sizes."""
    seen = []
    for i in range(5):
        if rank < 3 - i % 2:
            dist.init_process_group(backend, init_method=f"file://{folder}/{i}", rank=rank, world_size=3 - i % 2)
            seen.append(total())
            dist.destroy_process_group()
    return seen


def test_destroy_and_init_again(tmp_path):
    assert ranks.run(again, 3, ranks.BACKEND, str(tmp_path), group=False) == [[7, 3, 7, 3, 7], [7, 3, 7, 3, 7], [7, 7, 7]]


def subgroups(rank):
    """Groups that overlap, one within another's members, of one rank; ranks are those of the group where torch says so."""
    sums = {}
    for members in [0, 2], [3, 1], [1, 2, 3], [2], None:
        group = dist.new_group(members)
        if members is None or rank in members:
            sums[str(members)] = total(group)
            assert dist.get_rank(group) == (sorted(members).index(rank) if members else rank)
            got = torch.tensor([rank])
            dist.broadcast(got, group=group, group_src=0)
            assert got.item() == min(members or [0])
    return sums


def test_subgroups():
    got = ranks.run(subgroups, 4)
    want = {"[0, 2]": 5, "[3, 1]": 10, "[1, 2, 3]": 14, "[2]": 4, "None": 15}
    assert got == [{k: v for k, v in want.items() if k == "None" or str(r) in k} for r in range(4)]


def local(rank, times):
    """Only the members call, the two groups at the same time. Torch gives a group the name of the destroyed one before it."""
    mine = [0, 3] if rank in (0, 3) else [1, 2]
    out = []
    for _ in range(times):
        group = dist.new_group(mine, use_local_synchronization=True)
        out.append(total(group))
        dist.destroy_process_group(group)
    dist.barrier()
    return out


def test_local_synchronization():
    times = 1 if ranks.BACKEND == "gloo" else 3  # gloo finds what the group before has left in the store, and hangs
    assert ranks.run(local, 4, times) == [[9] * times, [6] * times, [6] * times, [9] * times]


def concurrent(rank):
    """A thread for each group, all at once."""
    groups = [dist.new_group() for _ in range(4)]
    wrong = []

    def work(group, k):
        for i in range(200):
            t = torch.full((k + 1,), float(rank + i))
            dist.all_reduce(t, group=group)
            if not t.eq(3 * i + 3).all():
                wrong.append((k, i, t))

    threads = [threading.Thread(target=work, args=(g, k)) for k, g in enumerate(groups)]
    for t in threads:
        t.start()
    for t in threads:
        t.join()
    return len(wrong)


def test_groups_in_threads():
    assert ranks.run(concurrent, 3) == [0, 0, 0]


def split(rank):
    """What torch.distributed.split_group does below: it asks for an accelerator first."""
    world = dist.group.WORLD
    half = world.split_group([0, 2] if rank % 2 == 0 else [1, 3], timedelta(seconds=30))
    t = torch.tensor([2**rank])
    half.allreduce([t]).wait()
    none = world.split_group([1, 2])
    if none is not None:
        none.allreduce([t]).wait()
    return t.item()


@pytest.mark.serry
def test_split():
    assert ranks.run(split, 4) == [5, 15, 15, 10]


def shrink(rank):
    """Without rank 1, which does not call; the rest have new numbers."""
    old = dist.new_group()
    total(old)
    if rank == 1:
        return None
    new = dist.shrink_group([1], group=old)
    t = torch.tensor([2**rank])
    dist.all_reduce(t, group=new)
    return dist.get_rank(new), dist.get_world_size(new), t.item()


def shrink_default(rank):
    total()
    if rank == 0:
        return None
    dist.shrink_group([0])
    t = torch.tensor([1])
    dist.all_reduce(t)
    return dist.get_rank(), dist.get_world_size(), t.item()


@pytest.mark.serry
@torch_versions.needs_shrink_group
def test_shrink():
    assert ranks.run(shrink, 4) == [(0, 3, 13), None, (1, 3, 13), (2, 3, 13)]
    assert ranks.run(shrink_default, 3) == [None, (0, 2, 2), (1, 2, 2)]


def late(rank, timeout):
    """Rank 1 does not come to an operation: the others are told in time, and by name."""
    if rank == 1:
        time.sleep(timeout + 2)
        return None
    began = time.monotonic()
    try:
        total()
    except RuntimeError as e:
        return time.monotonic() - began, type(e).__name__, str(e)


def test_timeout_of_group():
    for waited, kind, text in ranks.run(late, 3, 2, group_timeout=2)[::2]:
        assert 1.9 < waited < 5, text
        if ranks.BACKEND == "serry":
            assert kind == "RankLost" and "1" in text, text


def own_timeout(rank):
    """A timeout for one group alone, set anew."""
    group = dist.new_group(timeout=timedelta(seconds=30))
    group.set_timeout(timedelta(seconds=1))
    if rank == 1:
        time.sleep(3)
        return None
    began = time.monotonic()
    with contextlib.suppress(RuntimeError):
        total(group)
        return "no error"
    return time.monotonic() - began


@pytest.mark.serry
@pytest.mark.long
def test_timeout_of_subgroup():
    assert 0.9 < ranks.run(own_timeout, 2)[0] < 2.9


def test_many_groups():
    """Groups cost memory and descriptors only while they live."""
    for before, after in ranks.run(many, 2):
        assert after - before < 10


def many(_rank):
    def once():
        group = dist.new_group()
        total(group)
        dist.destroy_process_group(group)
        return len(os.listdir("/proc/self/fd"))

    before = [once() for _ in range(3)][-1]
    return before, [once() for _ in range(30)][-1]
