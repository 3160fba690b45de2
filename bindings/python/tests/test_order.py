"""The order of collectives: tensors that go through staging buffers, and callbacks that issue collectives."""

import itertools
import os
import signal
import threading
import time
from datetime import timedelta

import pytest
import ranks
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.serry


def strided(n=4):
    return torch.ones(n, 2)[:, 0]


def late_peer(rank, issue):
    """Calls issue on rank 1 only after it has returned on rank 0, so rank 0's collectives are in flight and it must not block."""
    if rank == 1:
        dist.recv(torch.zeros(1), 0)
    issued = issue()
    if rank == 0:
        dist.send(torch.zeros(1), 1)
    return issued


def staged_results(rank):
    for n, wait_for_later in itertools.product((4, 300_000), (False, True)):
        t = strided(n)
        work = late_peer(rank, lambda t=t: dist.all_reduce(t, async_op=True))
        dist.barrier(async_op=True).wait() if wait_for_later else dist.barrier()
        assert t.eq(2).all() and work.is_completed()

    t = strided()
    late_peer(rank, lambda: dist.all_reduce(t, async_op=True) and None)  # the Work is dropped
    dist.barrier()
    assert t.eq(2).all()

    t = strided()
    work = dist.isend(torch.full((4,), 7.0), 1) if rank == 0 else dist.irecv(t, 0)
    while rank == 1 and not t.eq(7).all():  # a receive is copied back without a wait too
        time.sleep(0.001)
    work.wait()


def staged_inputs(rank):
    for kinds in ("staged", "staged"), ("staged", "dense"), ("dense", "staged"), ("dense", "staged", "dense", "staged"):
        for last_is_synchronous in False, True:
            whole = torch.ones(4, 2)
            views = [whole if kind == "dense" else whole[:, 0] for kind in kinds]
            last = views.pop() if last_is_synchronous else None
            works = late_peer(rank, lambda views=views: [dist.all_reduce(view, async_op=True) for view in views])
            dist.all_reduce(last) if last_is_synchronous else works[-1].wait()
            assert whole.tolist() == [[2 ** len(kinds), 2 ** kinds.count("dense")]] * 4, kinds


def version_counters(rank):
    weight = torch.ones(3, 2, requires_grad=True)
    for asynchronous in False, True:
        saved = torch.ones(2, 3).t()
        loss = (weight * saved).sum()
        for work in dist.broadcast(saved, 0, async_op=asynchronous), dist.all_reduce(saved, dist.ReduceOp.MAX, async_op=asynchronous):
            if work:
                work.wait()
        assert saved._version == 0
        loss.backward()
    t = torch.full((1,), 5.0).expand(4) if rank == 0 else torch.zeros(4)  # the root only reads
    dist.broadcast(t, 0)
    assert t.eq(5).all()


@pytest.mark.parametrize("program", [staged_results, staged_inputs, version_counters], ids=lambda f: f.__name__)
def test_staged_tensors(program):
    ranks.run(program, 2)


def labelled(label, group=None):
    """Starts a collective whose result shows whether all ranks passed the same label."""
    t = torch.tensor([label, -label])
    return dist.all_reduce(t, dist.ReduceOp.MAX, group=group, async_op=True).get_future(), t


def callbacks(rank):
    """Rank 0 attaches each callback before its future completes. Rank 1 attaches it afterwards, so there it runs inline."""
    other = dist.new_group()
    issued = []

    def issue(label, group=None):
        future, t = labelled(label, group)
        issued.append((label, t))
        if rank == 1:
            future.wait()
        return future

    def blocking(label, group=None):
        return lambda _: issue(label, group).wait()

    def chains():
        return [issue(i).then(blocking(i + 1)).then(blocking(i + 2)) for i in (10, 20, 30)]

    def attached_later_and_in_reverse():
        futures = [issue(i) for i in (10, 20, 30)]
        return [f.then(blocking(40 + i)) for i, f in enumerate(reversed(futures))]

    def branches():
        future = issue(1)
        child, sibling = future.then(blocking(2)), future.then(blocking(3))
        return [child.then(blocking(4)), sibling, issue(5)]

    def nested():
        issue(1).add_done_callback(lambda _: (issue(2).then(lambda _: issue(3)), issue(4)))
        return [issue(5)]

    def collected():
        return [torch.futures.collect_all([issue(1), issue(2)]).then(blocking(3)), issue(4)]

    def second_group():
        return [issue(i).then(blocking(i + 1, other)).then(blocking(i + 2)) for i in (10, 20, 30)]

    def failing():
        issue(1).then(lambda _: 1 / 0)
        return [issue(2)]

    for program in chains, attached_later_and_in_reverse, branches, nested, collected, second_group, failing:
        issued.clear()
        torch.futures.wait_all(late_peer(rank, program))
        dist.barrier()
        assert all(t.tolist() == [label, -label] for label, t in issued), (program.__name__, issued)


def test_callbacks_issue_in_one_order():
    ranks.run(callbacks, 2)


def independent_groups(rank):
    """A pending callback holds back its own group only. Issuing on another one that has gone ahead is refused."""
    other = dist.new_group()
    if rank == 0:
        future = labelled(1)[0].then(lambda _: labelled(2, other))
    dist.barrier(other)
    if rank == 1:
        labelled(1)[0].wait()
    else:
        with pytest.raises(RuntimeError, match="order of these collectives could differ"):
            future.wait()
    dist.barrier(other)


def test_callbacks_and_independent_groups():
    ranks.run(independent_groups, 2)


def stuck_callback(rank):
    group = dist.new_group(timeout=timedelta(seconds=1))
    if rank == 1:
        dist.recv(torch.zeros(1), 0)
        labelled(1, group)[0].wait()
        return dist.recv(torch.zeros(1), 0)
    go_on = threading.Event()
    labelled(1, group)[0].then(lambda _: go_on.wait())
    dist.send(torch.zeros(1), 1)
    with pytest.raises(dist.DistBackendError, match="callback to return"):
        dist.barrier(group)
    go_on.set()
    dist.send(torch.zeros(1), 1)


@pytest.mark.long
def test_waiting_for_a_callback_has_a_deadline():
    ranks.run(stuck_callback, 2)


def loss_with_held_collectives(rank):
    import serry

    dist.barrier()
    if rank == 2:
        for peer in 0, 1:
            dist.recv(torch.zeros(1), peer)
        os.kill(os.getpid(), signal.SIGKILL)
    first = dist.all_reduce(torch.ones(1), async_op=True)
    if rank == 0:  # only here the second collective is held back
        first.get_future().then(lambda _: time.sleep(0.2))
    second = dist.all_reduce(torch.ones(1), async_op=True)
    dist.isend(torch.zeros(1), 2)
    for work in first, second:
        with pytest.raises(serry.RankLost):
            work.wait()
    dist.all_reduce(t := torch.ones(1))
    return t.item()


def test_held_collectives_fail_as_the_others_do():
    assert ranks.run(loss_with_held_collectives, 3, dead=[2]) == [2, 2, None]


def destroy_with_held_collectives(rank):
    group, ts = dist.new_group(), [strided() for _ in range(6)]
    works = late_peer(rank, lambda: [dist.all_reduce(t, group=group if i % 2 else None, async_op=True) for i, t in enumerate(ts)])
    dist.destroy_process_group()
    for work in works:
        work.wait()
    assert all(t.eq(2).all() for t in ts)


def test_destroy_completes_held_collectives():
    ranks.run(destroy_with_held_collectives, 2)


def power_sgd(rank, steps):
    def train(one_bucket_at_a_time):
        def hook(state, bucket):
            future = powerSGD_hook.powerSGD_hook(state, bucket)
            if one_bucket_at_a_time:
                future.wait()
            return future

        torch.manual_seed(0)
        model = DistributedDataParallel(torch.nn.Sequential(*[torch.nn.Linear(64, 64) for _ in range(4)]), bucket_cap_mb=0.01)
        model.register_comm_hook(powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2), hook)
        torch.manual_seed(rank + 1)
        for _ in range(steps):
            model.zero_grad()
            model(torch.randn(8, 64)).square().mean().backward()
            for p in model.parameters():
                p.data -= 0.1 * p.grad
        return torch.cat([p.detach().flatten() for p in model.parameters()])

    return train(True), train(False)


@pytest.mark.parametrize(("size", "steps"), [(2, 20), pytest.param(3, 300, marks=pytest.mark.long)])
def test_power_sgd_with_several_buckets(size, steps):
    first, *others = itertools.chain(*ranks.run(power_sgd, size, steps, timeout=ranks.TIMEOUT + steps))
    assert all(torch.equal(first, weights) for weights in others)
