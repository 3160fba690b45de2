"""The Python side of serry bench ep --python: dispatch and combine in bf16 over serry.ep, and over all_to_all_single on gloo.

Arguments: ranks, tokens, hidden, experts, top-k and steps. It prints the median step of the slowest rank in nanoseconds, as JSON.
"""

import json
import multiprocessing
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import serry
import torch
import torch.distributed as dist

Step = Callable[[], torch.Tensor]


def over_gloo(group: Any, x: torch.Tensor, ids: torch.Tensor, weights: torch.Tensor, experts: int) -> torch.Tensor:
    """The same exchange as serry's: one row for each token and expert, grouped by expert where it arrives."""
    size, local = group.size(), experts // group.size()
    order = ids.flatten().argsort(stable=True)
    sent = ids.flatten().bincount(minlength=experts)
    received = torch.empty_like(sent)
    dist.all_to_all_single(received, sent, group=group)
    to, of = sent.view(size, local).sum(1).tolist(), received.view(size, local).sum(1).tolist()
    rows, arrived = x.index_select(0, order // ids.shape[1]), x.new_empty(sum(of), x.shape[1])
    dist.all_to_all_single(arrived, rows, of, to, group=group)
    by_expert = torch.arange(local).repeat(size).repeat_interleave(received).argsort(stable=True)
    results = arrived.index_select(0, by_expert)  # the experts do nothing
    torch.index_select(results, 0, by_expert.argsort(), out=arrived)
    dist.all_to_all_single(rows, arrived, to, of, group=group)
    return rows.index_select(0, order.argsort()).view(*ids.shape, -1).mul_(weights.to(x.dtype)[:, :, None]).sum(1)


def median_time(step: Step, want: torch.Tensor, steps: int) -> float:
    times = []
    for _ in range(3 + steps):
        dist.barrier()
        begin = time.perf_counter_ns()
        out = step()
        times.append(time.perf_counter_ns() - begin)
    if not torch.equal(out, want):
        sys.exit("identity experts did not return their input")
    slowest = torch.tensor([statistics.median(times[3:])], dtype=torch.float64)
    dist.all_reduce(slowest, dist.ReduceOp.MAX)
    return float(slowest)


def rank_main(rank: int, folder: str, size: int, tokens: int, hidden: int, experts: int, top_k: int, steps: int) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("serry", f"file://{folder}/store", timedelta(minutes=5), size, rank)
    buffer, gloo = serry.ep.Buffer(num_experts=experts, on_failure="rerun"), dist.new_group(backend="gloo")
    torch.manual_seed(rank)
    x = (torch.arange(tokens * hidden) % 251).view(tokens, hidden).bfloat16()
    ids, weights = torch.rand(tokens, experts).topk(top_k).indices, torch.full((tokens, top_k), 1 / top_k)

    def low_latency() -> torch.Tensor:
        rows, _, handle, _, _ = buffer.low_latency_dispatch(x, ids, tokens, experts, use_fp8=False)
        return buffer.low_latency_combine(rows, ids, weights, handle)[0]

    times = {
        "low_latency": median_time(low_latency, x, steps),
        "run": median_time(lambda: buffer.run(x, ids, weights, lambda rows, _: rows)[0], x, steps),
        "gloo": median_time(lambda: over_gloo(gloo, x, ids, weights, experts), x, max(3, steps // 8)),
    }
    if rank == 0:
        print(json.dumps(times), flush=True)
    buffer.destroy()
    dist.destroy_process_group()


def main() -> None:
    size, *shape = map(int, sys.argv[1:])
    with tempfile.TemporaryDirectory() as folder:
        fork = multiprocessing.get_context("fork")  # so that torch is imported once
        ranks = [fork.Process(target=rank_main, args=(rank, folder, size, *shape), daemon=True) for rank in range(size)]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
    sys.exit(any(process.exitcode for process in ranks))


if __name__ == "__main__":
    main()
