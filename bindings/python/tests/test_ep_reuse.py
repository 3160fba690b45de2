"""When a combine has returned, the program may write to its input, however late the other ranks read their results."""

import os
import signal
from typing import Any

import ep_reference as ref
import psutil
import pytest
import ranks
import serry
import torch
import torch.distributed as dist

pytestmark = pytest.mark.serry

EXPERTS, TOKENS, HIDDEN = 12, 64, 2048


def with_a_stopped_reader(rank: int) -> None:
    """Rank 1 starts its combine, and is stopped until rank 0 has finished the step and has overwritten its results."""
    buffer, b = serry.ep.Buffer(num_experts=EXPERTS), ref.batch(rank, tokens=TOKENS, hidden=HIDDEN)
    pids: list[Any] = [None, None]
    dist.all_gather_object(pids, os.getpid())
    for memory in "received", "numpy", "results", "other":
        for with_hook in False, True:
            rows, counts, handle, _, _ = buffer.low_latency_dispatch(b.x, b.ids, TOKENS, use_fp8=False)
            results = buffer.get_next_low_latency_combine_buffer(handle) if memory in ("results", "other") else rows
            y = ref.padded_experts(buffer.local_experts(), rows, counts, into=None if memory == "other" else results)
            alias = torch.from_numpy(y.view(torch.int16).numpy()) if memory == "numpy" else results[:]
            before = y[0, : counts[0]].clone()
            while rank == 0 and psutil.Process(pids[1]).status() != psutil.STATUS_STOPPED:
                os.sched_yield()
            out, _, hook = buffer.low_latency_combine(y, b.ids, b.weights, handle, return_recv_hook=with_hook or rank == 1)
            ref.equal(y[0, : counts[0]], before)
            if rank == 0:
                alias.zero_()
                assert memory == "other" or not y[0, : counts[0]].any()
            os.kill(pids[1], signal.SIGSTOP if rank == 1 else signal.SIGCONT)
            if hook:
                hook()
            ref.equal(out, ref.combined(b)[0])
            dist.barrier()


def test_a_stopped_rank_reads_the_results_as_they_were() -> None:
    ranks.run(with_a_stopped_reader, 2)


def with_slower_readers(rank: int) -> None:
    """Rank 0 has the fewest sums to make, so it is done first."""
    buffer, tokens = serry.ep.Buffer(num_experts=2), 1 if rank == 0 else 512
    x, ids, weights = torch.ones(tokens, HIDDEN), torch.arange(2).repeat(tokens, 1), torch.ones(tokens, 2)
    kept = []
    for _ in range(20):
        rows, *_, handle, _ = buffer.dispatch(x, topk_idx=ids)
        first = buffer.combine(rows, handle)[0]
        rows[-1] = 0
        second = buffer.run(x, ids, weights, lambda rows, _: kept.append(rows) or rows)[0]
        kept.pop()[-1] = 0
        assert first.eq(2).all() and second.eq(2).all()


def test_combine_and_run_return_the_received_tensor_to_the_program() -> None:
    ranks.run(with_slower_readers, 2)
