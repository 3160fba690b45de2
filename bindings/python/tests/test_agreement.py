"""Survivors agree through torch.distributed and serry.ep, with deaths in pairs and during joins (agreement.py)."""

import time

import agreement
import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from agreement import IDS, ONES, SIZE, TOKENS, sources, total

pytestmark = pytest.mark.serry


class Raise(agreement.Program):
    """Runs collectives, in the world and in a subgroup."""

    on_failure = "raise"

    def run(self):
        shown = torch.zeros(SIZE, dtype=torch.int32)
        self.init_process_group("serry", serry.Options(on_failure=self.on_failure, active_ranks=shown, rejoin=self.replacement))
        self.subgroup = dist.new_group(list(range(1, SIZE)))
        for rng in self.steps():
            self.log("shown after the boundary", shown.tolist())
            for call in rng.sample(self.choices(), 3):
                self.attempt(call.__name__, call)
                self.log(f"shown after {call.__name__}", shown.tolist())
            if self.rank:
                self.attempt("subgroup", self.all_reduce, self.subgroup)

    def choices(self):
        return [self.all_reduce, self.all_gather, self.objects, self.broadcast, self.all_to_all, self.average, self.three, dist.barrier]

    def mine(self):
        return torch.tensor([(1 << self.rank) + (self.step << SIZE)])  # a sum of different steps shows

    def all_reduce(self, group=None):
        t = self.mine()
        return self.outcome(dist.all_reduce(t, group=group, async_op=True), t)

    def outcome(self, work, t):
        work.wait()
        return t.item(), work.lost, work.epoch

    def all_gather(self):
        dist.all_gather_into_tensor(t := torch.full((SIZE,), -1), self.mine())
        return t.tolist()

    def objects(self):
        dist.all_gather_object(got := [0] * SIZE, "r" * self.rank)
        return got

    def broadcast(self):
        dist.broadcast(t := self.mine(), self.step % SIZE)
        return t.item()

    def all_to_all(self):
        dist.all_to_all_single(t := torch.full((SIZE,), -1), self.mine().repeat(SIZE))
        return t.tolist()

    def average(self):
        dist.all_reduce(t := self.mine().float(), dist.ReduceOp.AVG)
        return t.item()

    def three(self):
        tensors = [self.mine() for _ in range(3)]
        works = [dist.all_reduce(t, async_op=True) for t in tensors]
        for i, (work, t) in enumerate(zip(works, tensors, strict=True)):
            self.attempt(f"async {i}", self.outcome, work, t)


class Continue(Raise):
    on_failure = "continue"


class Monitored(Raise):
    """Deaths fall into monitored barriers."""

    calls = 40

    def choices(self):
        return [self.monitored, self.monitored_twice, self.all_reduce]

    def log(self, name, value):
        if self.on_failure == "continue" or not name.startswith("shown after"):  # a monitored barrier that raises is like a failed message
            super().log(name, value)

    def monitored(self):
        dist.monitored_barrier(wait_all_ranks=True)

    def monitored_twice(self):
        self.monitored(), self.monitored()


class MonitoredContinue(Monitored):
    on_failure = "continue"


class Resume(Raise):
    """Handles each loss with serry.resume, as ddp_survives.py does, and at a different time on each rank."""

    calls = 60

    def choices(self):
        return [self.blocking, self.waited, self.future]

    def blocking(self):
        return self.resuming(dist.all_reduce)

    def waited(self):
        return self.resuming(lambda t: dist.all_reduce(t, async_op=True).wait())

    def future(self):
        return self.resuming(lambda t: dist.all_reduce(t, async_op=True).get_future().wait())

    def resuming(self, all_reduce):
        t = self.mine()
        try:
            all_reduce(t)
        except RuntimeError:
            time.sleep(0.05 * self.rank)
            serry.active_ranks()  # a look at a later loss must not change the result
            if self.rank:
                serry.resume(self.subgroup)
            return "resumed", serry.resume()
        return t.item()


class EPFail(agreement.Program):
    """Runs each kind of step of a serry.ep.Buffer."""

    on_failure, calls = "fail", 900

    def run(self):
        self.init_process_group("serry", serry.Options(on_failure="continue", rejoin=self.replacement))
        self.buffer = serry.ep.Buffer(num_experts=SIZE, on_failure=self.on_failure)
        choices = [self.whole, self.normal, self.overlapped, self.set_placement]
        if self.on_failure != "renormalise":  # it has no backward pass
            choices.append(self.backward)
        for rng in self.steps():
            for call in rng.sample(choices, 3):
                self.attempt(call.__name__, call)
                self.buffer.synchronize()

    def whole(self):
        out, handle = self.buffer.run(self.x, IDS, ONES, lambda rows, _: self.expert(rows))
        return total(out), handle.active_ranks, handle.missing_experts.tolist(), handle.lost_weight.tolist()

    def normal(self):
        rows, _, weights, _, handle, _ = self.buffer.dispatch(self.x, topk_idx=IDS, topk_weights=ONES)
        self.log("normal rows", sources(rows))
        out, summed, _ = self.buffer.combine(self.expert(rows), handle, topk_weights=self.expert(weights))
        self.log("normal out", [total(out), total(summed), handle.active_ranks])
        self.log("cached rows", sources(self.buffer.dispatch(self.x, handle=handle)[0]))
        return total(self.buffer.combine(self.expert(rows), handle)[0]), handle.active_ranks

    def overlapped(self):
        sent = [self.buffer.low_latency_dispatch(self.x, IDS, TOKENS, SIZE, use_fp8=False, return_recv_hook=True) for _ in range(2)]
        combines = []
        for i, (rows, counts, handle, _, hook) in enumerate(sent):
            hook()
            self.log(f"overlapped rows {i}", sources(rows, int(counts[0])))
            out, _, hook = self.buffer.low_latency_combine(self.expert(rows), IDS, ONES, handle, return_recv_hook=True)
            combines.append((hook, out, handle))
        for i, combine in enumerate(combines):
            self.attempt(f"overlapped out {i}", self.combined, *combine)

    def combined(self, hook, out, handle):
        hook()
        return total(out), handle.active_ranks

    def backward(self):
        x, weights = self.x.clone().requires_grad_(), ONES.clone().requires_grad_()
        out, handle = self.buffer.run(x, IDS, weights, lambda rows, _: rows * (1 << self.rank))
        self.log("forward", handle.active_ranks)
        out.sum().backward()
        return total(x.grad), [round(value / (1 << self.rank), 2) for value in weights.grad[0].tolist()]

    def set_placement(self):
        self.buffer.set_placement(None)


class EPRerun(EPFail):
    on_failure = "rerun"


class EPDrop(EPFail):
    on_failure = "drop"


class EPRenormalise(EPFail):
    on_failure = "renormalise"


@agreement.SEEDS
@pytest.mark.parametrize(
    "program", [Raise, Resume, Continue, EPDrop, *map(ranks.long, [EPFail, EPRerun, EPRenormalise, Monitored, MonitoredContinue])]
)
def test_survivors_agree(program, seed):
    agreement.check(program, seed)


def shown_after_a_collective(rank):
    """Rank 2 dies after a collective. The others know of that when they wait for it and exchange a message."""
    shown = torch.zeros(3, dtype=torch.int32)
    group = dist.new_group(pg_options=serry.Options(on_failure="continue", active_ranks=shown))
    work = dist.barrier(group, async_op=True)
    work.get_future().wait()
    ranks.die_last(2)
    while serry.active_ranks(group)[2]:
        time.sleep(0.005)
    work.wait()
    (dist.send, dist.recv)[rank](torch.zeros(1), 1 - rank, group)
    before = shown.tolist()
    work = dist.barrier(group, async_op=True)
    if rank == 0:
        work.get_future().wait()
    work.wait()
    return before, shown.tolist()


def test_active_ranks_follows_the_collectives():
    assert ranks.run(shown_after_a_collective, 3, dead=[2])[:2] == [([1, 1, 1], [1, 1, 0])] * 2
