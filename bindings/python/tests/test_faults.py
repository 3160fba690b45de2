"""Ranks die in the middle of anything, and the others go on, alike."""

import itertools
import os
import pathlib
import random
import time

import pytest
import torch
import torch.distributed as dist

import ranks

pytestmark = pytest.mark.serry

LARGE = 300_000  # more than goes through a slot at once


def issue(rank, step, kind, stop):
    """One step of the program: the works to wait for, and the tensor whose first elements say who took part and whether to stop."""
    t = torch.zeros(LARGE if kind == "large" else 2, dtype=torch.int64)
    t[0], t[1] = 1 << rank, stop
    if kind == "asynchronous":  # several at once, as DistributedDataParallel does
        others = [torch.full((k,), 1 << rank) for k in (1, 1000, 40_000)]
        return [*(dist.all_reduce(o, async_op=True) for o in others), dist.all_reduce(t, async_op=True)], t
    if kind == "mixed" and step % 2:
        every = torch.zeros(dist.get_world_size(), 2, dtype=torch.int64)
        work = dist.all_gather_single(every, t, async_op=True)
        work.wait()
        return [], every.sum(0)
    return [dist.all_reduce(t)], t


def program(rank, folder, kind):
    """Steps until one rank sees the file stop. What it returns is the story of all steps, alike ones counted."""
    import serry

    story = []
    for step in itertools.count():
        try:
            works, t = issue(rank, step, kind, os.path.exists(f"{folder}/stop"))
            lost = []
            for w in filter(None, works):
                try:
                    w.wait()
                except serry.RankLost as e:
                    lost.append((e.ranks, e.epoch))
            happened = ("lost", lost) if lost else ("sum", t[0].item())
        except serry.RankLost as e:
            happened = "lost", [(e.ranks, e.epoch)]
        if story and story[-1][0] == happened:
            story[-1][1] += 1
        else:
            story.append([happened, 1])
        if step == 0:
            pathlib.Path(folder, f"began{rank}").touch()
        if happened[0] == "sum" and t[1]:
            return story


def killed(folder, kind, size, victims, seed, **how):
    """Runs the program, kills one after the other at moments drawn from seed, and gives the survivors' stories."""
    draw = random.Random(seed)
    with ranks.Ranks(program, size, str(folder), kind, **how) as r:
        r.until(lambda: len(list(folder.glob("began*"))) == size)
        for v in victims:
            time.sleep(draw.uniform(0.05, 0.4))
            r.signal(v)
        time.sleep(0.5)
        (folder / "stop").touch()
        return [s for s in r.results(dead=victims) if s]


@pytest.mark.parametrize("seed", [0, ranks.long(1)])
@pytest.mark.parametrize("kind", ["small", "large", "asynchronous", "mixed"])
def test_raise(kind, seed, tmp_path):
    """All survivors get the same error at the same place of the program, and go on without the dead."""
    victims = random.Random(seed).sample(range(4), 2)
    stories = killed(tmp_path, kind, 4, victims, seed)
    assert len(stories) == 2 and stories[0] == stories[1]
    sums = [happened[1] for happened, _ in stories[0] if happened[0] == "sum"]
    left = [15, 15 - (1 << victims[0]), 15 - (1 << victims[0]) - (1 << victims[1])]
    assert sums == left or sums == [left[0], left[2]]  # the second may die before anybody has gone on without the first
    named = {r for happened, _ in stories[0] if happened[0] == "lost" for ranks_, _ in happened[1] for r in ranks_}
    assert named == set(victims)


def test_raise_when_only_one_is_left(tmp_path):
    stories = killed(tmp_path, "small", 3, [0, 2], 5)
    assert stories[0][-1][0] == ("sum", 2)


def survivors(rank, folder):
    """on_failure="continue": no error, and each result says who took part."""
    import serry

    shown = torch.zeros(4, dtype=torch.int32)
    group = dist.new_group(pg_options=serry.Options(on_failure="continue", active_ranks=shown))
    seen = []
    while True:
        t = torch.tensor([1 << rank, os.path.exists(f"{folder}/stop")])
        work = dist.all_reduce(t, group=group, async_op=True)
        work.wait()
        part = t[0].item()
        assert work.active == part
        assert all(part >> r & 1 for r in range(4) if shown[r]), (part, shown)  # it may show already that one has died since
        assert work.lost == tuple(r for r in range(4) if not part >> r & 1)
        if not seen:
            pathlib.Path(folder, f"began{rank}").touch()
        if not seen or seen[-1] != (part, work.epoch):
            seen.append((part, work.epoch))
        if t[1]:
            assert serry.active_ranks(group).tolist() == shown.tolist() and serry.epoch(group) == work.epoch
            dist.barrier(group)  # no rank leaves before all have checked that
            return seen


@pytest.mark.parametrize("victims", [ranks.long([1, 3]), [0, 2], ranks.long([0, 1, 2])])
def test_continue(victims, tmp_path):
    with ranks.Ranks(survivors, 4, str(tmp_path)) as r:
        r.until(lambda: len(list(tmp_path.glob("began*"))) == 4)
        for v in victims:
            time.sleep(random.Random(v).uniform(0.05, 0.3))
            r.signal(v)
        time.sleep(0.5)
        (tmp_path / "stop").touch()
        seen = [s for s in r.results(dead=victims) if s]
    assert all(s == seen[0] for s in seen)
    assert seen[0][0][0] == 15 and seen[0][-1][0] == 15 - sum(1 << v for v in victims)


def lost_source(rank):
    """A broadcast whose root is dead fails on all, and the next operation works."""
    import serry

    group = dist.new_group(pg_options=serry.Options(on_failure="continue"))
    dist.barrier(group)
    if rank == 0:
        os.kill(os.getpid(), 9)
    t = torch.zeros(3)
    try:
        dist.broadcast(t, group_src=0, group=group)
    except serry.SourceLost as e:
        text = str(e)
        assert serry.failure(group).code == serry.Code.SOURCE_LOST
    t = torch.tensor([1])
    dist.all_reduce(t, group=group)
    return t.item(), "rank 0" in text


def test_dead_root():
    assert ranks.run(lost_source, 3, dead=[0]) == [None, (2, True), (2, True)]


def failed_backward(rank, folder):
    """DistributedDataParallel: a rank dies, the backward pass of the others raises; they resume, make the wrapper anew, and do the step
    again. A step counts for all survivors or for none."""
    import serry
    from torch.nn.parallel import DistributedDataParallel

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(20, 500), torch.nn.ReLU(), torch.nn.Linear(500, 5))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    def wrap():
        ddp = DistributedDataParallel(model, bucket_cap_mb=0.01, init_sync=False)
        ddp.register_comm_hook(None, serry.ddp_hook)
        return ddp

    ddp, steps, failures = wrap(), 0, []
    while True:
        optimizer.zero_grad()
        stop = torch.tensor([float(os.path.exists(f"{folder}/stop"))])
        try:
            ddp(torch.ones(4, 20) * (rank + 1)).square().mean().backward()
            dist.all_reduce(stop)  # its success says that all survivors have all gradients
        except RuntimeError as e:
            failures.append((steps, serry.failure().ranks, isinstance(e, dist.DistBackendError)))
            serry.resume()
            ddp = wrap()
            continue
        optimizer.step()
        steps += 1
        if steps == 1:
            pathlib.Path(folder, f"began{rank}").touch()
        if stop.item():
            return steps, failures, [p.detach() for p in model.parameters()]


def test_ddp_after_a_death(tmp_path):
    with ranks.Ranks(failed_backward, 3, str(tmp_path)) as r:
        r.until(lambda: len(list(tmp_path.glob("began*"))) == 3)
        time.sleep(0.3)
        r.signal(1)
        time.sleep(0.5)
        (tmp_path / "stop").touch()
        a, _, b = r.results(dead=[1])
    assert a[0] == b[0] and a[1] == b[1] and len(a[1]) == 1 and a[1][0][1] == (1,)
    torch.testing.assert_close(a[2], b[2], rtol=0, atol=0)


def documented_ddp(rank):
    """The settings of docs/guides/torch.md, with a model that has buffers. Rank 0 dies before DDP would have reordered its buckets."""
    import serry
    from torch.nn.parallel import DistributedDataParallel

    group = dist.new_group(pg_options=serry.Options(on_failure="continue"))
    model = torch.nn.BatchNorm1d(1)
    ddp = DistributedDataParallel(model, process_group=group, init_sync=False, broadcast_buffers=False, find_unused_parameters=True)
    ddp.register_comm_hook(group, serry.ddp_hook)
    gradients = []
    for step in range(4):
        if rank == 0 and step == 1:
            os.kill(os.getpid(), 9)
        ddp.zero_grad()
        ddp(torch.randn(4, 1)).sum().backward()
        gradients.append(model.bias.grad.item())
    return gradients


def test_documented_ddp_settings_survive_rank_0():
    assert ranks.run(documented_ddp, 3, dead=[0]) == [None, [4.0] * 4, [4.0] * 4]


def member(rank, folder, port, peers):
    """Steps until everybody has been here, left, and come back. A newcomer goes on at the step of the others."""
    import serry

    if peers:
        os.environ.update(SERRY_PEERS=peers, SERRY_REJOIN="1")
        dist.init_process_group("serry", init_method="serry://")
        assert serry.joined().replacement
        step = int(serry.joined().attached)
    else:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port)  # rank 0 serves torch's store there
        dist.init_process_group("serry")
        step = 0
        pathlib.Path(folder, f"invitation{rank}").write_text(serry.invite())
    side = dist.new_group([0, 1])  # a replacement makes its groups in the order of the founders
    seen = []
    while True:
        entered = serry.boundary(lambda: str(step).encode())
        if entered:
            seen.append(("came", entered, step))
        t = torch.tensor([1 << rank, os.path.exists(f"{folder}/stop")])
        try:
            dist.all_reduce(t)
            step += 1
            if rank < 2:
                dist.barrier(side)
        except serry.RankLost as e:
            seen.append(("lost", list(e.ranks)))
            continue
        if not seen or seen[-1] != t[0].item():
            seen.append(t[0].item())
            pathlib.Path(folder, f"rank{rank}with{t[0].item()}").touch()
        if t[1]:
            dist.destroy_process_group()
            return seen, step


def test_rank_0_is_replaced(tmp_path):
    """It had the store of env://. Who comes for it needs only to know one of the others."""
    from loopback import free_port

    with ranks.Ranks(member, 3, str(tmp_path), str(free_port()), "", group=False) as r:
        r.until(lambda: len(list(tmp_path.glob("rank*with7"))) == 3)  # they need the store no more
        r.signal(0)
        r.until(lambda: len(list(tmp_path.glob("rank*with6"))) == 2, dead=[0])
        (tmp_path / "rank0with7").unlink()
        r.add(member, 0, str(tmp_path), "", (tmp_path / "invitation2").read_text())
        r.until((tmp_path / "rank0with7").exists, dead=[0])
        (tmp_path / "stop").touch()
        _, a, b, new = r.results(dead=[0])
    assert a[1] == b[1] == new[1], "they do not stop at the same step"
    assert [s for s in b[0] if isinstance(s, int)] == [7, 6, 7] and new[0] == b[0][-2:]
    assert ("came", [0]) in [s[:2] for s in b[0] if not isinstance(s, int)]
