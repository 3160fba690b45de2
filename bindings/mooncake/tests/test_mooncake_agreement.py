"""Survivors agree through mooncake.pg and mooncake.ep, with deaths in pairs and during joins (agreement.py of serry's tests)."""

import itertools

import agreement
import pytest
import ranks
import torch
import torch.distributed as dist
from agreement import IDS, ONES, SIZE, TOKENS, sources, total
from mooncake import pg
from mooncake.mooncake_elastic_buffer import ElasticBuffer
from mooncake.mooncake_ep_buffer import Buffer


class Collectives(agreement.Program):
    """Runs collectives, and recovers lost ranks in the order in which SGLang makes the calls."""

    calls = 200

    def run(self):
        self.init_process_group("mooncake-cpu", pg.MooncakeBackendOptions(SIZE, self.replacement))
        self.group = dist.group.WORLD
        if self.replacement:
            pg.join_group(self.group)
        self.buffer = self.make_buffer()
        self.meet()
        while True:
            self.work(self.begin(self.step + 1))
            t = self.mine()
            self.log_outcome("all_reduce", dist.all_reduce(t, async_op=True), t)
            self.recover()

    def make_buffer(self):
        return None

    def meet(self):
        """Tells replacements the number of the step."""
        dist.all_reduce(step := torch.tensor([self.step]), dist.ReduceOp.MAX)
        self.step, self.active = step.item(), pg.get_active_ranks(self.group).clone()

    def recover(self):
        lost = [rank for rank, active in enumerate(pg.get_active_ranks(self.group).tolist()) if not active]
        if not lost:
            return
        ready = all(pg.get_peer_state(self.group, lost))
        self.log("ready", ready)
        if ready:
            answer = pg.recover_ranks(self.group, lost)
            self.log("recover_ranks", [answer.status, answer.new_epoch])
            if self.buffer:
                self.buffer.update_ep_member()
            self.meet()

    def mine(self):
        return torch.tensor([1 << self.rank])

    def log_outcome(self, name, work, t, undefined_on_failure=False):
        work.wait()
        success = pg.get_local_success(work)
        self.log(name, [None if undefined_on_failure and not success else t.item(), success, pg.get_failed_ranks_hint(work).tolist()])
        self.log(f"group after {name}", [pg.get_active_ranks(self.group).tolist(), pg.get_current_epoch(self.group), dist.get_world_size()])

    def work(self, rng):
        t = self.mine()
        self.log_outcome("broadcast", dist.broadcast(t, rng.randrange(SIZE), async_op=True), t, undefined_on_failure=True)
        tensors = [self.mine() for _ in range(2)]
        for i, work in enumerate([dist.all_reduce(t, async_op=True) for t in tensors]):
            self.log_outcome(f"async {i}", work, tensors[i])


class Experts(Collectives):
    """Also runs a Buffer's steps, with a mask of its own or that of the group."""

    def make_buffer(self):
        return Buffer(self.group)

    def work(self, rng):
        mask = rng.choice([self.active, None])
        rows, counts, handle, _, _ = self.buffer.dispatch(self.x, IDS, mask, TOKENS, SIZE, -1, use_fp8=False)
        self.log("rows", [sources(rows, int(counts[0])), self.active.tolist()])
        out = self.buffer.combine(self.expert(rows), IDS, ONES, mask, -1, handle)[0]
        self.log("out", [total(out), self.active.tolist()])


class ElasticExperts(Collectives):
    """Also runs an ElasticBuffer's steps."""

    def make_buffer(self):
        return ElasticBuffer(self.group, num_max_tokens_per_rank=TOKENS, num_gpu_timeout_secs=agreement.TIMEOUT)

    def work(self, _):
        self.attempt("step", self.exchange)

    def exchange(self):
        rows, _, _, handle, _ = self.buffer.dispatch(self.x, topk_idx=IDS, topk_weights=ONES, num_experts=SIZE)
        self.log("rows", sources(rows))
        return total(self.buffer.combine(self.expert(rows), handle)[0])


class WithoutAGroup(agreement.Program):
    """Runs the steps of Buffer.create_elastic."""

    calls, replaceable = 200, False

    def run(self):
        self.buffer = Buffer.create_elastic(rank=self.rank, tcp_store_group=self.store, timeout_ms=int(agreement.TIMEOUT * 1e3))
        self.buffer.update_memory_buffers(SIZE, 1)
        self.buffer.connect_ranks(range(SIZE))
        for step in itertools.count():
            self.begin(step)
            rows, counts, handle, _, _ = self.buffer.dispatch(self.x, IDS, TOKENS, use_fp8=False)
            self.log("rows", [sources(rows, int(counts[0])), self.mask()])
            self.log("out", [total(self.buffer.combine(self.expert(rows), IDS, ONES, handle)[0]), self.mask()])
            self.buffer.barrier()
            self.log("barrier", self.mask())

    def mask(self):
        self.buffer.query_mask_buffer(status := torch.zeros(SIZE, dtype=torch.int32))
        return status.tolist()


@agreement.SEEDS
@pytest.mark.parametrize("program", [Collectives, Experts, *map(ranks.long, [ElasticExperts, WithoutAGroup])])
def test_survivors_agree(program, seed):
    agreement.check(program, seed)
