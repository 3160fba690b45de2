"""The ends of groups, of works, of processes: who is done early leaves the others in peace."""

import os
import signal
import subprocess
import sys
import threading
import time

import pytest
import torch
import torch.distributed as dist

import ranks

pytestmark = pytest.mark.serry


def talk(group, until):
    """Ranks 1 and 2 send each other numbers until a time of the clock; rank 1 says when it has come."""
    other, count, t = 3 - dist.get_rank(), 0, torch.zeros(2)
    while not t[1]:
        if dist.get_rank() == 1:
            t = torch.tensor([float(count), float(time.time() > until)])
            dist.send(t, other, group=group)
        else:
            dist.recv(t, other, group=group)
        assert t[0] == count
        count += 1
    return count


def early(rank, all_of_it):
    """Rank 0 is done seconds before the others, which have a lot to say to each other."""
    groups = [dist.new_group() for _ in range(3)]
    dist.barrier()
    began = time.time()
    if rank > 0:
        assert talk(groups[-1 if all_of_it else 0], began + 4) > 10  # what rank 0 destroys first
    elif all_of_it:
        dist.destroy_process_group()
        return time.time() - began
    for g in groups:
        dist.destroy_process_group(g)
    took = time.time() - began
    if not all_of_it:
        assert ranks_there() == 3
    return took


def ranks_there():
    t = torch.ones(1)
    dist.all_reduce(t)
    return t.item()


@pytest.mark.parametrize("all_of_it", [ranks.long(False), True])
def test_destroyed_early(all_of_it):
    """One rank destroys its groups, or leaves altogether, while others use them."""
    took = ranks.run(early, 3, all_of_it)
    assert took[0] < 3.5, "it waits for the others more than once"
    assert max(took) < 8


def destroy_after_a_death(rank):
    """Nobody has been told of it when the others destroy their groups, one of them late."""
    group = dist.new_group()
    dist.barrier(group)
    ranks.die_last(1)
    time.sleep(0.8 if rank == 0 else 6)
    began = time.monotonic()
    dist.destroy_process_group(group)
    return time.monotonic() - began


@pytest.mark.long
def test_destroy_after_a_death():
    assert max(ranks.run(destroy_after_a_death, 3, dead=[1])[::2]) < 4


def ask_and_wait(rank, rounds):
    """One thread waits for works that hold the last references to their tensors; another one asks whether they have ended."""
    works, over = [], threading.Event()

    def ask():
        while not over.is_set():
            for w in list(works):
                w.is_completed()

    t = threading.Thread(target=ask)
    t.start()
    for _ in range(rounds):
        outs = [torch.empty(2, 10) for _ in range(8)]
        works[:] = [dist.all_gather_single(out, torch.ones(10), async_op=True) for out in outs]
        for w in works:
            w.wait()
    over.set()
    t.join()


@pytest.mark.parametrize("rounds", [30, ranks.long(300)])
def test_two_threads_and_a_work(rounds):
    ranks.run(ask_and_wait, 2, rounds)


def given_up(rank):
    """A Ctrl-C in an operation, with others queued behind and before it."""
    group = dist.new_group()
    if rank == 1:
        time.sleep(2)
        return "slept"
    works = [dist.all_reduce(torch.ones(10), group=group, async_op=True) for _ in range(5)]
    told = []
    for w in works[::2]:
        w.get_future().then(lambda f: told.append(type(f.value())))
    try:
        dist.all_reduce(torch.ones(1), group=group)
    except KeyboardInterrupt:
        time.sleep(1)
        assert all(w.is_completed() for w in works)
        return "interrupted"


def test_ctrl_c_with_queued_works():
    with ranks.Ranks(given_up, 2) as r:
        time.sleep(1.2)
        r.signal(0, signal.SIGINT)
        assert r.results() == ["interrupted", "slept"]


def handled(rank):
    """What a signal handler may not do while its thread waits is refused there, and does not end the waiting."""
    import serry

    group = dist.new_group()
    never = dist.irecv(torch.zeros(1), 1 - rank, tag=9)
    tries = {
        "collective": lambda: dist.barrier(group), "group": dist.new_group, "boundary": serry.boundary, "resume": serry.resume,
        "leave": serry.leave, "wait": never.wait,
    }
    said = {}

    def handler(*_):
        for name, f in tries.items():
            try:
                f()
            except RuntimeError as e:
                said[name] = "signal handler" in str(e)
        dist.destroy_process_group(group)  # gives it up, and does not wait

    dist.barrier()
    signal.signal(signal.SIGALRM, handler)
    if rank == 1:
        time.sleep(2)
    else:
        signal.setitimer(signal.ITIMER_REAL, 0.3)
    assert ranks_there() == 2
    assert rank == 1 or said == dict.fromkeys(tries, True), said
    dist.send(torch.zeros(1), 1 - rank, tag=9)
    never.wait()


def test_calls_in_a_signal_handler():
    ranks.run(handled, 2)


def leaves(rank):
    """The first attempt to leave fails: rank 1 has not taken yet what was sent to it."""
    import serry

    t = torch.ones(10_000_000)
    dist.barrier()
    if rank == 0:
        dist.isend(t, 1)
        dist.isend(t, 1)  # for this one there is no room yet
        try:
            serry.leave(timeout=0.2)
        except RuntimeError:
            assert len(serry.active_ranks().nonzero()) == 2, "it has left"
            dist.barrier()
            serry.leave()
            return "left"
    dist.barrier()
    dist.recv(t, 0)
    dist.recv(t, 0)
    try:
        dist.barrier()
    except serry.RankLost as e:
        return e.ranks


def test_leave_again():
    assert ranks.run(leaves, 2) == ["left", (0,)]


def monitored(rank):
    import serry
    from datetime import timedelta

    dist.barrier()
    ranks.die_last(2)
    time.sleep(0.8)
    try:
        dist.group.WORLD.monitored_barrier(timedelta(seconds=2), wait_all_ranks=True)
    except serry.RankLost as e:
        with pytest.raises(serry.RankLost):  # an operation returns it to all alike
            dist.barrier()
        dist.group.WORLD.monitored_barrier(timedelta(seconds=20))
        return e.ranks


def test_monitored_barrier_after_a_death():
    """It blames the dead, not the living."""
    assert ranks.run(monitored, 4, dead=[2]) == [(2,), (2,), None, (2,)]


LAST = """
import sys, time
import torch, torch.distributed as dist
import serry
dist.init_process_group("serry", init_method="file://" + sys.argv[1], rank=int(sys.argv[2]), world_size=2)
dist.barrier()
if sys.argv[2] == "0":  # the other rank never comes to any of these
    for i in range(2000):
        dist.all_reduce(torch.ones(10), async_op=True)
        if i % 3:
            dist.all_reduce(torch.ones(10), async_op=True).get_future().then(lambda f: torch.ones(3))
time.sleep(1)
"""


@pytest.mark.long
def test_end_with_works_that_never_end(tmp_path):
    both = [subprocess.Popen([sys.executable, "-c", LAST, tmp_path / "store", str(r)], stderr=subprocess.PIPE, text=True) for r in range(2)]
    for p in both:
        _, said = p.communicate(timeout=60)
        assert p.returncode == 0, said


def same_name(rank):
    """A local group gets the name of the destroyed one before it, with which rank 1 is not through. Rank 2 dies meanwhile."""
    import serry

    def make():
        dist.distributed_c10d._world.group_count = 1  # older versions of torch repeat the name anyway; newer ones hash this count into it
        return dist.new_group([0, 1, 2], use_local_synchronization=True)

    group = make()
    dist.barrier()
    if rank == 2:
        time.sleep(3)
        os.kill(os.getpid(), signal.SIGKILL)
    if rank == 1:
        time.sleep(5)
        with pytest.raises(serry.RankLost):
            dist.barrier(group)
    dist.destroy_process_group(group)
    began = time.monotonic()
    group = make()
    took = time.monotonic() - began
    t = torch.ones(1)
    dist.all_reduce(t, group=group)
    return took, t.item()


@pytest.mark.long
def test_same_name_again():
    a, b, _ = ranks.run(same_name, 3, dead=[2])
    assert a[1] == b[1] == 2 and a[0] > 2 > b[0]
