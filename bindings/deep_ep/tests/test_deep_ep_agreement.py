"""Survivors agree through deep_ep, with deaths in pairs and during joins (agreement.py of the serry package's tests)."""

import agreement
import deep_ep
import pytest
import ranks
import serry
import torch
import torch.distributed as dist
from agreement import HIDDEN, IDS, ONES, SIZE, TOKENS, sources, total


class Shrink(agreement.Program):
    """Runs the steps of a Buffer, and queries its mask after each call."""

    calls = 900

    def run(self):
        self.init_process_group("serry", serry.Options(on_failure="continue", rejoin=self.replacement))
        self.buffer = deep_ep.Buffer(dist.group.WORLD, low_latency_mode=True, enable_shrink=True)
        for rng in self.steps():
            self.log("mask after the boundary", self.mask())
            for call in rng.sample([self.low_latency, self.overlapped, self.normal, self.clean], 3):
                self.attempt(call.__name__, call)

    def mask(self):
        self.buffer.low_latency_query_mask_buffer(status := torch.zeros(SIZE, dtype=torch.int32))
        return status.tolist()

    def low_latency(self):
        rows, counts, handle, _, _ = self.buffer.low_latency_dispatch(self.x, IDS, TOKENS, SIZE, use_fp8=False)
        self.log("low-latency rows", [sources(rows, int(counts[0])), self.mask()])
        return total(self.buffer.low_latency_combine(self.expert(rows), IDS, ONES, handle)[0]), self.mask()

    def overlapped(self):
        sent = [self.buffer.low_latency_dispatch(self.x, IDS, TOKENS, SIZE, use_fp8=False, return_recv_hook=True) for _ in range(2)]
        combines = []
        for i, (rows, counts, handle, _, hook) in enumerate(sent):
            hook()
            self.log(f"overlapped rows {i}", [sources(rows, int(counts[0])), self.mask()])
            combines.append(self.buffer.low_latency_combine(self.expert(rows), IDS, ONES, handle, return_recv_hook=True))
        for i, (out, _, hook) in enumerate(combines):
            hook()
            self.log(f"overlapped out {i}", [total(out), self.mask()])

    def normal(self):
        per_expert = self.buffer.get_dispatch_layout(IDS, SIZE)[2]
        rows, _, weights, _, handle, _ = self.buffer.dispatch(self.x, topk_idx=IDS, topk_weights=ONES, num_tokens_per_expert=per_expert)
        self.log("normal rows", [sources(rows), self.mask()])
        out, summed, _ = self.buffer.combine(self.expert(rows), handle, topk_weights=self.expert(weights))
        self.log("normal out", [total(out), total(summed), self.mask()])
        self.log("cached rows", [sources(self.buffer.dispatch(self.x, handle=handle)[0]), self.mask()])
        return total(self.buffer.combine(self.expert(rows), handle)[0]), self.mask()

    def clean(self):
        self.buffer.clean_low_latency_buffer(TOKENS, HIDDEN, SIZE)
        return self.mask()


class Elastic(agreement.Program):
    """Runs the steps of an ElasticBuffer."""

    calls = 900

    def run(self):
        self.init_process_group("serry", serry.Options(on_failure="continue", rejoin=self.replacement))
        self.buffer = deep_ep.ElasticBuffer(
            dist.group.WORLD, num_max_tokens_per_rank=TOKENS, hidden=HIDDEN, num_gpu_timeout_secs=agreement.TIMEOUT
        )
        for rng in self.steps():
            for expand in False, True:
                self.attempt(f"step {expand}", self.exchange, expand, rng.random() < 0.5)
            self.attempt("barrier", self.buffer.barrier)

    def exchange(self, expand, cached):
        rows, _, weights, handle, _ = self.buffer.dispatch(self.x, topk_idx=IDS, topk_weights=ONES, num_experts=SIZE, do_expand=expand)
        self.log(f"rows {expand}", [sources(rows), handle.psum_num_recv_tokens_per_scaleup_rank.tolist()])
        out, summed, _ = self.buffer.combine(self.expert(rows), handle, topk_weights=self.expert(weights))
        self.log(f"out {expand}", [total(out), None if summed is None else summed.tolist()])
        if not cached:
            return None
        self.log(f"cached rows {expand}", sources(self.buffer.dispatch(self.x, handle=handle, do_expand=expand)[0]))
        return total(self.buffer.combine(self.expert(rows), handle)[0])


@agreement.SEEDS
@pytest.mark.parametrize("program", [Shrink, ranks.long(Elastic)])
def test_survivors_agree(program, seed):
    agreement.check(program, seed)
