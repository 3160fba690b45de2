"""Sends and receives: none is lost or reordered between two running ranks, and what gloo accepts works."""

import multiprocessing
import os
import signal
import time
from datetime import timedelta

import pytest
import ranks
import torch
import torch.distributed as dist

pytestmark = pytest.mark.serry


def kill_rank_2(rank):
    """Rank 2 dies once the others are here. They return when they know it, without having taken notice of the loss."""
    import serry

    if rank == 2:
        for peer in 0, 1:
            dist.recv(torch.zeros(1), peer, tag=99)
        os.kill(os.getpid(), signal.SIGKILL)
    dist.isend(torch.zeros(1), 2, tag=99)
    while serry.active_ranks()[2]:
        time.sleep(0.005)


def across_a_loss(rank, how):
    import serry

    early = torch.zeros(1)
    if rank == 0:
        works = [dist.isend(torch.tensor([i]), 1) for i in range(3)]
    elif rank == 1:
        works = [dist.irecv(early, 0, tag=1)]
    kill_rank_2(rank)
    if how == "resume":
        serry.resume()
    else:
        with pytest.raises(serry.RankLost):
            dist.barrier()
    got = []
    if rank == 0:
        works += [dist.isend(torch.tensor([i]), 1) for i in range(3, 6)] + [dist.isend(torch.ones(1), 1, tag=1)]
    else:
        for _ in range(6):
            dist.recv(t := torch.tensor([-1]), 0)
            got.append(t.item())
    for work in works:
        work.wait()
    return got, early.item()


@pytest.mark.parametrize("how", ["resume", "collective"])
def test_messages_survive_the_loss_of_a_third_rank(how):
    assert ranks.run(across_a_loss, 3, how, dead=[2])[1] == ([0, 1, 2, 3, 4, 5], 1)


def reported_once(rank):
    import serry

    kill_rank_2(rank)
    raised = 0
    for i in range(6):
        t = torch.tensor([i if rank == i % 2 else -1])
        exchange = dist.send if rank == i % 2 else dist.recv
        try:
            exchange(t, 1 - rank)
        except serry.RankLost:
            raised += 1
            exchange(t, 1 - rank)
        assert t == i
    with pytest.raises(serry.RankLost):  # the first collective still raises on all survivors
        dist.barrier()
    return raised


def test_a_loss_costs_messages_at_most_one_exception():
    assert max(ranks.run(reported_once, 3, dead=[2])[:2]) <= 1


def discarding(rank):
    import serry

    if rank == 0:
        dist.send(torch.tensor([1]), 1)
    kill_rank_2(rank)
    assert serry.resume(discard_messages=True) == [0, 1]
    t = torch.tensor([2 - 2 * rank])
    (dist.send, dist.recv)[rank](t, 1 - rank)
    return t.item()


def test_resume_can_discard_messages():
    assert ranks.run(discarding, 3, dead=[2]) == [2, 2, None]


def larger_buffer(rank):
    for t in torch.full((8,), 5.0), torch.full((8, 2), 5.0)[:, 0]:
        dist.send(torch.ones(3), 1) if rank == 0 else dist.recv(t, 0)
        assert rank == 0 or t.tolist() == [1] * 3 + [5] * 5
    if rank == 0:
        return dist.send(torch.ones(3), 1)
    with pytest.raises(RuntimeError, match="12"):
        dist.recv(torch.zeros(2), 0)
    dist.recv(t := torch.zeros(3), 0)  # the message is still there
    assert t.eq(1).all()


def test_receive_into_a_larger_buffer():
    ranks.run(larger_buffer, 2)


def posted_early(rank):
    group = dist.new_group()
    ts = [torch.zeros(2), torch.zeros(2, 2)[:, 0]]
    if rank == 0:
        dist.recv(torch.zeros(1), 1)
        for _ in ts:
            dist.send(torch.ones(2), 1, group=group)
        return dist.barrier()
    group.set_timeout(timedelta(seconds=0.2))
    works = [dist.irecv(t, 0, group=group) for t in ts]
    with pytest.raises(dist.DistBackendError):  # waiting does start the clock
        dist.recv(torch.zeros(1), 0, group=group, tag=1)
    time.sleep(0.2)
    dist.send(torch.zeros(1), 0)
    dist.barrier()
    for work in works:
        work.wait()
    assert all(t.eq(1).all() for t in ts)


def test_the_timeout_of_a_receive_counts_from_wait():
    ranks.run(posted_early, 2)


def send_and_die(rank):
    t = torch.full((3_000_000,), float(rank))
    if rank == 1:
        dist.send(t, 0)
        os.kill(os.getpid(), signal.SIGKILL)
    dist.recv(t, 1)
    assert t.eq(1).all()


@pytest.mark.parametrize("links", ["auto", "tcp"])
def test_a_send_that_has_returned_arrives(links):
    ranks.run(send_and_die, 2, dead=[1], env={"SERRY_LINKS": links})


def different_timeouts_and_many_groups(rank, folder):
    dist.init_process_group("serry", f"file://{folder}/store", timedelta(seconds=40 + 5 * rank), rank=rank, world_size=3)
    groups = [dist.new_group(timeout=timedelta(seconds=50 - rank)) for _ in range(64)]
    for group in groups:
        dist.all_reduce(t := torch.ones(8), group=group)
        assert t.eq(3).all()
    dist.barrier()


def test_different_timeouts_and_many_groups(tmp_path):
    ranks.run(different_timeouts_and_many_groups, 3, str(tmp_path), group=False)


def child(rank, folder, ending):
    """Rank 1 never calls destroy_process_group. Rank 0 saves what it has learned about its end."""
    import serry

    dist.init_process_group("serry", f"file://{folder}/store", rank=rank, world_size=2)
    if rank == 1:
        dist.recv(torch.zeros(1), 0)
        if ending == "raises":
            raise MemoryError
        return
    dist.isend(torch.zeros(1), 1)
    with open(f"{folder}/why", "w") as f:
        f.write(next(e for e in serry.events(60) if e.lost).why)


def parent(rank, folder, ending):
    p = multiprocessing.get_context("fork").Process(target=child, args=(rank, folder, ending))
    p.start()
    p.join()
    return p.exitcode


@pytest.mark.parametrize(("ending", "code", "left"), [("returns", 0, True), ("raises", 1, False)])
def test_the_end_of_a_forked_rank(ending, code, left, tmp_path):
    assert ranks.run(parent, 2, str(tmp_path), ending, group=False) == [0, code]
    why = (tmp_path / "why").read_text()
    assert ("left" in why) == left, why


def batches_to_itself(rank):
    got = torch.zeros(3, 2, 2)  # by element, source and tag, so that no receive is contiguous
    pairs = [(peer, tag) for peer in range(2) for tag in range(2)]
    ops = [dist.P2POp(dist.irecv, got[:, peer, tag], peer, tag=tag) for peer, tag in pairs]
    ops += [dist.P2POp(dist.isend, torch.full((3,), 1.0 + 10 * rank + tag), peer, tag=tag) for peer, tag in pairs[::-1]]
    send = dist.P2POp(dist.isend, torch.ones(2), rank)
    for wrong in [send], [send, dist.P2POp(dist.irecv, torch.ones(1), rank)]:
        with pytest.raises(RuntimeError, match="own rank.* needs a receive"):
            dist.batch_isend_irecv(wrong)
    for work in dist.batch_isend_irecv(ops):
        work.wait()
    return got.tolist()


def test_a_batch_may_have_messages_to_the_own_rank():
    assert ranks.run(batches_to_itself, 2) == [[[[1, 2], [11, 12]]] * 3] * 2
