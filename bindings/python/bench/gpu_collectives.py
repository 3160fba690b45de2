"""Times torch.distributed's collectives on CUDA tensors over serry and over NCCL, in turns, with one GPU for each rank.

The table gives median times in microseconds. It exits with 77 if there are too few GPUs. `serry bench peers` measures CPU tensors.
"""

from __future__ import annotations

import argparse
import gc
import json
import random
import statistics
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import serry  # noqa: F401  registers the backend
import torch
import torch.distributed as dist
import torch.multiprocessing

SIZES = [8, 1 << 10, 16 << 10, 1 << 20, 16 << 20]
Operation = Callable[[Any], object]  # takes the group


def operations(size: int, ranks: int, device: torch.device) -> dict[str, Operation]:
    """Returns calls in which a rank gives size bytes of float32, or at least one element for each rank."""
    n = max(size // 4, 1)
    t, whole, part = (torch.ones(count, device=device) for count in (n, n * ranks, max(n // ranks, 1)))
    parts, other = part.repeat(ranks), part.repeat(ranks)
    return {
        "all_reduce": lambda g: dist.all_reduce(t, group=g),
        "all_gather_single": lambda g: dist.all_gather_single(whole, t, group=g),
        "all_to_all_single": lambda g: dist.all_to_all_single(other, parts, group=g),
        "broadcast": lambda g: dist.broadcast(t, group_src=0, group=g),
        "reduce_scatter_single": lambda g: dist.reduce_scatter_single(part, parts, group=g),
    }


def turn(call: Operation, group: Any, calls: int) -> tuple[list[int], list[int]]:
    """Returns when each call began and ended, in nanoseconds. It ends when its stream is idle, since NCCL only enqueues."""
    entered, left, stream = [], [], torch.accelerator.current_stream()
    gc.disable()
    for _ in range(calls):
        entered.append(time.perf_counter_ns())
        call(group)
        stream.synchronize()
        left.append(time.perf_counter_ns())
    gc.enable()
    return entered, left


def measure(rank: int, ranks: int, folder: str, sizes: list[int], calls: int, rounds: int = 10, other: str = "nccl") -> None:
    """Runs one rank, and writes its clock readings into folder."""
    torch.accelerator.set_device_index(rank)
    accelerator = torch.accelerator.current_accelerator()
    assert accelerator is not None
    backend, store = f"cpu:serry,{accelerator.type}:serry", f"file://{folder}/store{ranks}"
    dist.init_process_group(backend, init_method=store, rank=rank, world_size=ranks, timeout=timedelta(seconds=120))
    groups = {"serry": dist.group.WORLD, "nccl": dist.new_group(backend=other)}
    readings = []
    for size in sizes:
        for name, call in operations(size, ranks, torch.device(accelerator.type, rank)).items():
            for group in groups.values():
                turn(call, group, 3)
            for seed in range(rounds):
                for who in random.Random(seed).sample(list(groups), len(groups)):
                    dist.barrier()
                    readings.append([name, size, who, *turn(call, groups[who], calls)])
    Path(folder, f"{ranks}.{rank}.json").write_text(json.dumps(readings))
    dist.barrier()
    dist.destroy_process_group()


def summarize(folder: str, ranks: int) -> list[dict[str, Any]]:
    """Returns a row for each operation and size. A call lasts from the last rank's entry to the last rank's return."""
    readings = [json.loads(Path(folder, f"{ranks}.{rank}.json").read_text()) for rank in range(ranks)]
    took: dict[tuple[str, int], dict[str, list[float]]] = {}
    for turns in zip(*readings, strict=True):
        name, size, who = turns[0][:3]
        entered, left = ([max(at) for at in zip(*(t[i] for t in turns), strict=True)] for i in (3, 4))
        took.setdefault((name, size), {}).setdefault(who, []).extend((b - a) / 1e3 for a, b in zip(entered, left, strict=True))

    def summary(us: list[float]) -> dict[str, float]:
        return {"p50": statistics.median(us), "p99": statistics.quantiles(us, n=100)[98], "mean": statistics.mean(us)}

    return [
        {"ranks": ranks, "operation": name, "bytes": size, "times": {who: summary(us) for who, us in times.items()}}
        for (name, size), times in took.items()
    ]


def table(rows: list[dict[str, Any]]) -> str:
    lines = [f"{'ranks':>5}  {'operation':<22}{'bytes':>10}{'serry':>10}{'NCCL':>10}{'ratio':>8}"]
    for row in rows:
        ours, theirs = row["times"]["serry"]["p50"], row["times"]["nccl"]["p50"]
        lines.append(f"{row['ranks']:>5}  {row['operation']:<22}{row['bytes']:>10}{ours:>10.1f}{theirs:>10.1f}{ours / theirs:>8.2f}")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", help="default: 2 and the number of GPUs")
    parser.add_argument("--sizes", type=int, nargs="+", default=SIZES, help="input bytes per rank")
    parser.add_argument("--calls", type=int, default=50, help="calls per backend in each of 10 rounds")
    parser.add_argument("--json", help="write the times to this file")
    args = parser.parse_args()
    gpus = torch.cuda.device_count()
    counts = args.ranks or sorted({2, max(gpus, 2)})
    if max(counts) > gpus:
        parser.exit(77, f"NCCL needs a GPU for each of {max(counts)} ranks, and torch finds {gpus}\n")
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        for ranks in counts:
            print(f"{ranks} ranks ...", flush=True)
            torch.multiprocessing.spawn(measure, (ranks, folder, args.sizes, args.calls), nprocs=ranks)
            rows += summarize(folder, ranks)
    if args.json:
        about = {"torch": torch.__version__, "gpu": torch.cuda.get_device_name(0), "nccl": torch.cuda.nccl.version(), "rows": rows}
        Path(args.json).write_text(json.dumps(about, indent=1))
    print(table(rows))


if __name__ == "__main__":
    main()
