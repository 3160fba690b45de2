"""Times low-latency steps of expert parallelism, or transfers of KV blocks, on GPUs. It prints one line of JSON for each case.

  python gpu_steps.py ep          through the module deep_ep, with a rank on each GPU: eagerly, and replayed from a CUDA graph
  python gpu_steps.py mooncake    the same through mooncake.ep
  python gpu_steps.py transfer    through mooncake.engine, from the first GPU to the last

It uses only those interfaces, so a Python that has DeepEP or Mooncake itself gives their times. It exits with 77 if the module is
missing, or if --theirs is given and the module is serry's. With SERRY_EP_KERNELS=on, serry's steps run in kernels.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import importlib.util
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

if importlib.util.find_spec("torch") is None:
    print(f"{sys.executable} has no torch")
    sys.exit(77)

import torch
import torch.distributed as dist
import torch.multiprocessing

Row = dict[str, Any]


def timed(step: Callable[[], None], calls: int, **case: Any) -> Row:
    """Returns the times of a step, including the wait for its stream. The first fifth of the calls warm up."""
    took = []
    for _ in range(calls):
        began = time.perf_counter()
        step()
        torch.accelerator.current_stream().synchronize()
        took.append((time.perf_counter() - began) * 1e6)
    took = sorted(took[calls // 5 :])
    return case | {"median_us": round(statistics.median(took), 1), "p99_us": round(took[len(took) * 99 // 100], 1)}


def interface(name: str, device: torch.device, tokens: int, hidden: int, experts: int) -> tuple[Callable[..., Any], Callable[..., Any]]:
    """Returns the dispatch and the combine of a new buffer."""
    ranks = dist.get_world_size()
    if name == "mooncake":
        kind = importlib.import_module("mooncake.mooncake_ep_buffer").Buffer
        active = torch.ones(ranks, dtype=torch.int32, device=device)
        buffer = kind(dist.group.WORLD, kind.get_ep_buffer_size_hint(tokens, hidden, ranks, experts))
        return (
            lambda x, ids: buffer.dispatch(x, ids, active, tokens, experts, -1, use_fp8=True),
            lambda y, ids, weights, handle, out: buffer.combine(y, ids, weights, active, -1, handle, out=out),
        )
    kind = importlib.import_module("deep_ep").Buffer
    size, more = kind.get_low_latency_rdma_size_hint(tokens, hidden, ranks, experts), {"enable_shrink": True} if is_ours() else {}
    buffer = kind(dist.group.WORLD, 0, size, low_latency_mode=True, num_qps_per_rank=experts // ranks, **more)
    return lambda x, ids: buffer.low_latency_dispatch(x, ids, tokens, experts), buffer.low_latency_combine


def is_ours() -> bool:
    return "serry.ep" in sys.modules


def ep(
    device: torch.device, calls: int, name: str = "ep", tokens: int = 128, hidden: int = 7168, local_experts: int = 32, top_k: int = 8
) -> list[Row]:
    """Dispatches FP8 and combines bf16. On 8 GPUs the default sizes are DeepSeek-V3's."""
    ranks = dist.get_world_size()
    experts = local_experts * ranks
    torch.manual_seed(dist.get_rank())
    made = torch.randn(tokens, hidden).bfloat16(), torch.rand(tokens, experts).topk(top_k).indices, torch.rand(tokens, top_k)
    x, ids, weights = (t.to(device) for t in made)
    y = torch.ones(local_experts, ranks * tokens, hidden, dtype=torch.bfloat16).to(device)
    out = torch.empty_like(x)
    dispatch, combine = interface(name, device, tokens, hidden, experts)

    def step() -> Any:
        handle = dispatch(x, ids)[2]
        combine(y, ids, weights, handle, out=out)
        return handle

    in_kernels = type(step()).__name__ == "LaneHandle" or not is_ours()

    def checked(case: str, run: Callable[[], None]) -> Row:
        out.zero_()
        row = timed(run, calls, case=case, in_kernels=in_kernels, ranks=ranks, tokens=tokens, hidden=hidden)
        torch.testing.assert_close(out.cpu()[:, 0].float(), made[2].sum(1), rtol=2e-2, atol=0)
        return row

    eager = checked("dispatch and combine", step)
    return [eager, checked("replayed dispatch and combine", captured(step, with_breaks=not in_kernels))]


def captured(step: Callable[[], None], with_breaks: bool) -> Callable[[], None]:
    """Returns the replay of a CUDA graph of a step. The host's path of serry needs breaks, and all others get a whole graph."""
    if with_breaks:
        sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))
        graph = capture = importlib.import_module("gpu_torch").BreakableGraph()
    else:
        graph = torch.cuda.CUDAGraph()
        capture = torch.cuda.graph(graph)
    with torch.cuda.stream(torch.cuda.Stream()), capture:
        step()
    replay: Callable[[], None] = graph.replay
    return replay


def transfer(device: torch.device, calls: int, blocks: int = 4096, block: int = 32 << 10) -> list[Row]:
    """Writes from rank 0 to rank 1: one range, and the same bytes as scattered blocks."""
    engine, rank, size = importlib.import_module("mooncake.engine").TransferEngine(), dist.get_rank(), blocks * block
    memory = torch.full((size,), 1 - rank, dtype=torch.uint8).to(device)
    if engine.initialize("127.0.0.1", "P2PHANDSHAKE", "rdma", "") or engine.register_memory(memory.data_ptr(), size):
        sys.exit("the engine cannot start, or cannot register GPU memory")
    store = dist.distributed_c10d._get_default_store()
    store.set(f"engine {rank}", f"127.0.0.1:{engine.get_rpc_port()} {memory.data_ptr()}")
    peer, remote = store.get("engine 1").decode().split()
    rows = []
    for count in (1, blocks) if rank == 0 else ():
        places, length = torch.randperm(count).tolist(), size // count
        batch = [memory.data_ptr() + i * length for i in range(count)], [int(remote) + i * length for i in places], [length] * count

        def step(batch: tuple[list[int], ...] = batch) -> None:
            if engine.batch_transfer_sync_write(peer, *batch):
                sys.exit("a transfer has failed")

        rows.append(timed(step, calls, case="write", blocks=count, bytes=size))
    store.set(f"done {rank}", "")
    store.wait(["done 0"])
    if not memory.cpu().eq(1).all():
        sys.exit("the transfers have left wrong bytes")
    return rows


def rank_main(rank: int, ranks: int, folder: str, args: argparse.Namespace, who: str) -> None:
    device = torch.device("cuda", rank if args.what != "transfer" else rank * (torch.cuda.device_count() - 1))
    torch.cuda.set_device(device)
    backend = "nccl" if args.what == "ep" and ranks > 1 else "gloo"
    if args.what == "mooncake":
        importlib.import_module("mooncake.pg")  # registers the backend
        backend = "mooncake"
    dist.init_process_group(backend, f"file://{folder}/store", timedelta(minutes=5), ranks, rank)
    rows = transfer(device, args.calls) if args.what == "transfer" else ep(device, args.calls, args.what)
    for row in rows if rank == 0 else ():
        print(json.dumps({"who": who} | row), flush=True)
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["ep", "mooncake", "transfer"])
    parser.add_argument("--calls", type=int, default=200, help="for each case (default: 200)")
    parser.add_argument("--theirs", action="store_true", help="measure only a module that is not serry's")
    args = parser.parse_args()
    module = "deep_ep" if args.what == "ep" else "mooncake"
    who = ",".join(importlib.metadata.packages_distributions().get(module, [module]))
    if importlib.util.find_spec(module) is None or args.theirs and "serry" in who:
        print(f"{sys.executable} has no {module}{' other than serry' * args.theirs}")
        sys.exit(77)
    if not torch.cuda.is_available():
        sys.exit(f"the torch of {sys.executable} finds no GPU")
    ranks = torch.cuda.device_count() if args.what != "transfer" else 2
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(rank_main, (ranks, folder, args, who), nprocs=ranks)


if __name__ == "__main__":
    main()
