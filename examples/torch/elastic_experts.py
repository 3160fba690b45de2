"""Two mixture-of-experts layers whose experts are repaired after a loss. It needs no download:

    serry run -n 4 --max-restarts 3 -- python examples/torch/elastic_experts.py

Kill a process with kill -9 and watch: the survivors copy the experts that have one replica left, and the restarted rank fetches its
experts from them. Every rank compares every output with that of a single process, and stops if one bit differs.
After SIGTERM, a rank hands its experts over and exits with 0. A rank whose experts are broken exits with their error.
"""

import argparse
import contextlib
import functools
import math
import os
import signal
import sys
import threading
import time
import traceback
import warnings

import serry
import torch
import torch.distributed as dist

LAYERS, EXPERTS, TOP_K, HIDDEN, INNER = 2, 12, 2, 128, 256


@functools.cache
def checkpoint(layer: int, expert: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Stands for reading an expert's two matrices from a file."""
    generator = torch.Generator().manual_seed(layer * EXPERTS + expert)
    return torch.randn(INNER, HIDDEN, generator=generator) / 11, torch.randn(HIDDEN, INNER, generator=generator) / 16


def ffn(up: torch.Tensor, down: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
    """One expert. in_blocks keeps the bits of a row independent of the other rows, which change when a rank is lost."""
    return serry.ep.in_blocks(lambda block: torch.nn.functional.silu(block @ up.T) @ down.T, rows)


def guarded_ffn(up: torch.Tensor, down: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
    """Keeps an expert's error from failing the step on all ranks. A bad row gives NaN, which only its sender sees."""
    try:
        return ffn(up, down, rows)
    except Exception as error:
        warnings.warn(f"an expert raised {error!r}", stacklevel=1)
    try:
        ffn(up, down, torch.zeros(1, HIDDEN))
    except Exception:  # this rank is broken: the others see a loss, and use the replicas
        sys.exit(traceback.format_exc())
    results = torch.full_like(rows, math.nan)
    for i, row in enumerate(rows):
        with contextlib.suppress(Exception):
            results[i] = ffn(up, down, row[None])[0]
    return results


def compute(up: torch.Tensor, down: torch.Tensor, slots: list[int], rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
    """This rank's experts of one layer. A rank that has just joined has none."""
    parts = [guarded_ffn(up[slot], down[slot], part) for slot, part in zip(slots, rows.split(counts) if slots else (), strict=True)]
    return torch.cat(parts) if parts else rows


def in_one_process(layer: int, x: torch.Tensor, ids: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    results = torch.empty(len(x), TOP_K, HIDDEN)
    for expert in ids.unique().tolist():
        token, choice = (ids == expert).nonzero(as_tuple=True)
        results[token, choice] = ffn(*checkpoint(layer, expert), x[token])
    return functools.reduce(torch.add, (results[:, k] * weights[:, k, None] for k in range(TOP_K)))


def drained(repair: serry.ep.Repair) -> bool:
    """Whether this rank can leave. While the others lack the room, it goes on serving."""
    try:
        return repair.drain()
    except serry.ep.NoRoom as error:
        warnings.warn(str(error), stacklevel=1)
        return False


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=1_000_000, help="stop after so many steps")
    steps = parser.parse_args().steps
    torch.set_num_threads(1)
    dist.init_process_group("serry", "serry://")
    rank, size, joined = dist.get_rank(), dist.get_world_size(), serry.joined()
    if size < 2:
        sys.exit("this example needs at least 2 ranks: start it with serry run -n 4")

    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun", strict=True)
    slots = min(EXPERTS, math.ceil(2 * EXPERTS / max(size - 2, 1)) + 1)  # room for two replicas after two losses, and one to move
    layers = [(torch.empty(slots, INNER, HIDDEN), torch.empty(slots, HIDDEN, INNER)) for _ in range(LAYERS)]

    def load(layer: int, expert: int, slot: int) -> None:
        up, down = layers[layer]
        up[slot], down[slot] = checkpoint(layer, expert)

    repair = serry.ep.Repair(buffer, layers, loaded=[], load=load, avoid_slow_ranks=True)

    step, before = int(joined.attached or 0), ""
    while step < steps:
        serry.boundary(str(step).encode)  # replacements enter here
        status = repair.sync()
        if stopping.is_set() and drained(repair):
            serry.leave()
            print(f"rank {rank} (pid {os.getpid()}), step {step}: drained", flush=True)
            break
        if status.missing:  # the ranks are loading, at the start or after a loss
            time.sleep(0.01)
            continue
        active, x = buffer.active_ranks(), torch.randn(5 + rank + step % 30, HIDDEN)
        for layer, (up, down) in enumerate(layers):
            weights, ids = x[:, :EXPERTS].softmax(1).topk(TOP_K)
            experts = functools.partial(compute, up, down, repair.select(layer))
            try:
                out, _ = buffer.run(x, ids, weights, experts, layer=layer)
            except serry.ep.StepFailed as error:  # all ranks get it, and the next step works
                warnings.warn(str(error), stacklevel=1)
                break
            if out.isnan().any():
                print(f"rank {rank}: the experts failed on the batch of step {step}", file=sys.stderr)
                x = x[:0]  # the others still need this rank in the remaining layers
                continue
            if not torch.equal(out, in_one_process(layer, x, ids, weights)):
                sys.exit(f"rank {rank}: the output of layer {layer} in step {step} differs from that of a single process")
            x = x + out
        state = "copying experts" if status.busy else "can lose a rank" if status.survives_rank else "cannot lose a rank"
        if (now := f"{len(active)} ranks, {state}, {len(buffer.local_experts())} experts here") != before or step % 500 == 0:
            print(f"rank {rank} (pid {os.getpid()}), step {step}: {now}; all outputs are bit-identical\n", end="", flush=True)
        step, before = step + 1, now
        time.sleep(0.01)
    buffer.destroy()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
