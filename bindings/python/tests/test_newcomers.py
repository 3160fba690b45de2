"""Who comes into a running world: what it is given, who hears of it, and what comes after."""

import os
import pathlib
import time

import pytest
import torch
import torch.distributed as dist

import ranks
import torch_versions

pytestmark = pytest.mark.serry

STATE = bytes(range(256)) * 60_000  # 15 MB: memory of this size is unmapped as soon as nobody has it


def total(group=None):
    t = torch.tensor([2 ** dist.get_rank()])
    dist.all_reduce(t, group=group)
    return t.item()


def member(rank, folder, new):
    """Three ranks lose one and get it back. All end that world then, and begin another one in the same store."""
    import serry

    store = dist.FileStore(f"{folder}/store", -1)
    dist.init_process_group("serry", store=store, rank=rank, world_size=3)
    group = dist.new_group()
    if new:
        assert serry.joined() == serry.Joined(True, serry.joined().boundary, STATE)
        assert serry.boundary() == [1]  # it stands there still
    else:
        dist.barrier()
        ranks.die_last(1)
        with pytest.raises(serry.RankLost):
            while True:
                dist.barrier()
                time.sleep(0.01)
        with pytest.raises(TypeError, match="bytes"):
            serry.boundary("12")
        for attach in lambda: 1 / 0, lambda: "12":  # then nobody enters, and the next one is the same
            with pytest.raises((ZeroDivisionError, TypeError)):
                while not serry.boundary(attach):
                    time.sleep(0.01)
        came = []
        while not came:
            came = serry.boundary(lambda: bytes(memoryview(STATE)), group)  # any group of the world will do
        assert came == [1]
    with pytest.raises(serry.RankLost):  # the first operation of this group since then, on all alike
        total(group)
    assert total() == total(group) == 7
    dist.destroy_process_group()
    dist.init_process_group("serry", store=store, rank=rank, world_size=3)
    sum_ = total()
    dist.destroy_process_group()
    return sum_


def test_newcomer(tmp_path):
    with ranks.Ranks(member, 3, str(tmp_path), False, group=False) as r:
        r.processes[1].join(30)
        r.add(member, 1, str(tmp_path), True, SERRY_REJOIN="1")
        assert r.results(dead=[1]) == [7, None, 7, 7]


def returns(rank, folder):
    """Rank 1 leaves, and the same process comes back. Then all end that world, and begin another one in the same store."""
    import serry

    where = {"store": dist.FileStore(f"{folder}/store", -1), "rank": rank, "world_size": 2}
    dist.init_process_group("serry", **where)
    if rank == 1:
        dist.destroy_process_group()
        dist.init_process_group("serry", **where, pg_options=serry.Options(rejoin=True))
    else:
        while not serry.boundary():
            time.sleep(0.01)
    with pytest.raises(serry.RankLost):  # the first operation since then, on all alike
        total()
    assert total() == 3
    dist.destroy_process_group()
    dist.init_process_group("serry", **where)
    sum_ = total()
    dist.destroy_process_group()
    return sum_


def test_the_same_process_again(tmp_path):
    assert ranks.run(returns, 2, str(tmp_path), group=False) == [3, 3]


def meets(rank, port, folder, new):
    """Who comes for another rank than 0 finds the store of the founders: new groups of gloo need it."""
    import serry

    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
    if new:
        os.environ.update(SERRY_PEERS=pathlib.Path(folder, "invitation").read_text(), SERRY_REJOIN="1")
    dist.init_process_group("serry", "serry://")
    if rank == 0:
        pathlib.Path(folder, "invitation").write_text(serry.invite())
    if not new:
        dist.barrier()
        ranks.die_last(1)
        while not serry.boundary():
            time.sleep(0.01)
    with pytest.raises(serry.RankLost):
        total()
    sums = [total(dist.new_group(backend=b)) for b in ("serry", "gloo", "serry")]
    dist.barrier()
    dist.destroy_process_group()
    return sums


def test_new_groups_with_a_newcomer(tmp_path):
    from loopback import free_port

    with ranks.Ranks(meets, 3, port := str(free_port()), str(tmp_path), False, group=False) as r:
        r.processes[1].join(30)
        r.add(meets, 1, port, str(tmp_path), True)
        assert r.results(dead=[1]) == [[7, 7, 7], None, [7, 7, 7], [7, 7, 7]]


def loses_the_store(rank, port, folder):
    """Founders meet by env://, and rank 0 dies with the store."""
    import serry

    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
    dist.init_process_group("serry", "env://")
    if rank == 1:
        pathlib.Path(folder, "invitation").write_text(serry.invite())
    dist.barrier()
    ranks.die_last(0)
    with pytest.raises(serry.RankLost):
        total()
    with pytest.raises(dist.DistError):
        dist.group.WORLD.get_group_store().check(["anything"])


def shrinks(rank, port, folder):
    loses_the_store(rank, port, folder)
    everybody = dist.new_group()
    sums = [total(everybody), total(dist.new_group([1, 2, 3])), total(dist.shrink_group([0], everybody))]
    dist.shrink_group([0])
    sums += [total(), total(dist.new_group())]  # with new numbers
    dist.destroy_process_group()
    return sums


@torch_versions.needs_shrink_group
def test_new_groups_without_the_store(tmp_path):
    from loopback import free_port

    assert ranks.run(shrinks, 4, str(free_port()), str(tmp_path), group=False, dead=[0]) == [None] + 3 * [[14, 14, 14, 7, 7]]


def regains(rank, port, folder, new):
    """One group is made while rank 0 is away, and one with its replacement."""
    import serry

    if new:
        os.environ.update(SERRY_PEERS=pathlib.Path(folder, "invitation").read_text(), SERRY_REJOIN="1")
        dist.init_process_group("serry", "serry://")
    else:
        loses_the_store(rank, port, folder)
    before = dist.new_group()
    while not new and not serry.boundary():
        time.sleep(0.01)
    sums = [total(before), total(dist.new_group())]
    dist.barrier()
    dist.destroy_process_group()
    return sums


def test_new_groups_with_a_new_rank_0(tmp_path):
    from loopback import free_port

    with ranks.Ranks(regains, 3, port := str(free_port()), str(tmp_path), False, group=False) as r:
        r.processes[0].join(30)
        r.add(regains, 0, port, str(tmp_path), True)
        assert r.results(dead=[0]) == [None, [7, 7], [7, 7], [7, 7]]
