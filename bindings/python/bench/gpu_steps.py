"""Times low-latency steps of expert parallelism, or transfers of KV blocks, on GPUs. It prints one line of JSON for each case.

  python gpu_steps.py ep          through the module deep_ep, with a rank on each GPU: eagerly, and replayed from a CUDA graph
  python gpu_steps.py mooncake    the same through mooncake.ep
  python gpu_steps.py streams     8 ranks of serry's mooncake.ep as streams of one process on one GPU, replayed
  python gpu_steps.py transfer    through mooncake.engine, from the first GPU to the last

Steps have DeepSeek-V3's shape, with FP8 out and bfloat16 back, and their sums are checked. Their experts take no time.
It uses only those interfaces, so a Python that has DeepEP or Mooncake itself gives their times. It exits with 77 if the module is
missing, or if --theirs is given and the module is serry's. With SERRY_EP_KERNELS=on, serry's steps run in kernels.
"""

from __future__ import annotations

import argparse
import functools
import importlib.metadata
import importlib.util
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

if importlib.util.find_spec("torch") is None:
    print(f"{sys.executable} has no torch")
    sys.exit(77)

import torch
import torch.distributed as dist
import torch.multiprocessing

Row = dict[str, Any]
Calls = tuple[Callable[..., Any], Callable[..., Any]]


class Shape(NamedTuple):
    tokens: tuple[int, ...] = (1, 16, 128)
    hidden: int = 7168
    experts: int = 256
    top_k: int = 8
    steps: int = 100  # in a graph


DEEPSEEK = Shape()


def timed(run: Callable[[], object], calls: int, steps: int = 1, **case: Any) -> Row:
    """Returns the times of a step, including its share of the wait for the stream. The first fifth of the calls warm up."""
    took, wait = [], torch.cuda.current_stream().synchronize
    for _ in range(calls):
        began = time.perf_counter()
        run()
        wait()
        took.append((time.perf_counter() - began) * 1e6 / steps)
    took = sorted(took[calls // 5 :])
    return case | {"median_us": round(statistics.median(took), 1), "p99_us": round(took[len(took) * 99 // 100], 1)}


def interface(name: str, device: torch.device, shape: Shape) -> Calls:
    """Returns the dispatch and the combine of a new buffer."""
    ranks, limit, hidden, experts = dist.get_world_size(), max(shape.tokens), shape.hidden, shape.experts
    if name == "mooncake":
        kind = importlib.import_module("mooncake.mooncake_ep_buffer").Buffer
        active = torch.ones(ranks, dtype=torch.int32, device=device)
        buffer = kind(dist.group.WORLD, kind.get_ep_buffer_size_hint(limit, hidden, ranks, experts))
        return (
            lambda x, ids: buffer.dispatch(x, ids, active, limit, experts, -1, use_fp8=True),
            lambda y, ids, weights, handle, out: buffer.combine(y, ids, weights, active, -1, handle, out=out),
        )
    kind = importlib.import_module("deep_ep").Buffer
    size, more = kind.get_low_latency_rdma_size_hint(limit, hidden, ranks, experts), {"enable_shrink": True} if is_ours() else {}
    buffer = kind(dist.group.WORLD, 0, size, low_latency_mode=True, num_qps_per_rank=experts // ranks, **more)
    return lambda x, ids: buffer.low_latency_dispatch(x, ids, limit, experts), buffer.low_latency_combine


def is_ours() -> bool:
    return "serry.ep" in sys.modules


class Step:
    """A step of one rank. Each expert's results are a small number of its own, so that the sums are exact."""

    def __init__(self, calls: Calls, device: torch.device, shape: Shape, tokens: int, rank: int, ranks: int) -> None:
        torch.manual_seed(rank)
        values, ids = torch.arange(shape.experts) % 7 + 1.0, torch.rand(tokens, shape.experts).topk(shape.top_k).indices
        x, weights = torch.randn(tokens, shape.hidden).bfloat16(), torch.randint(1, 5, ids.shape) / 4
        self.sums, (self.dispatch, self.combine) = (values[ids] * weights).sum(1, keepdim=True), calls
        self.x, self.ids, self.weights, self.out = (t.to(device) for t in (x, ids, weights, x))
        own = values.view(ranks, -1, 1, 1)[rank].bfloat16().to(device)
        self.results = own.expand(-1, ranks * max(shape.tokens), shape.hidden).contiguous()

    def run(self) -> Any:
        handle = self.dispatch(self.x, self.ids)[2]
        self.combine(self.results, self.ids, self.weights, handle, out=self.out)
        return handle

    def check(self) -> None:
        if not self.out.cpu().eq(self.sums).all():
            sys.exit("a step has given wrong sums")
        self.out.zero_()

    def captured(self, steps: int, with_breaks: bool) -> Callable[[], None]:
        """Returns the replay of a CUDA graph. The host's path of serry needs breaks, and all others get a whole graph."""
        if with_breaks:
            sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))
            graph = capture = importlib.import_module("gpu_torch").BreakableGraph()
        else:
            graph = torch.cuda.CUDAGraph()
            capture = torch.cuda.graph(graph)
        with torch.cuda.stream(torch.cuda.Stream()), capture:
            for _ in range(steps):
                self.run()
        replay: Callable[[], None] = graph.replay
        return replay


def ep(device: torch.device, calls: int, name: str = "ep", shape: Shape = DEEPSEEK) -> list[Row]:
    rows, buffer, ranks = [], interface(name, device, shape), dist.get_world_size()
    for tokens in shape.tokens:
        step = Step(buffer, device, shape, tokens, dist.get_rank(), ranks)
        in_kernels = type(step.run()).__name__ == "LaneHandle" or not is_ours()
        step.check()
        case = {"in_kernels": in_kernels, "ranks": ranks, "tokens": tokens}
        rows.append(timed(step.run, calls, case="eager", **case))
        step.check()
        rows.append(timed(step.captured(shape.steps, not in_kernels), calls // 20 + 1, shape.steps, case="replayed", **case))
        step.check()
    return rows


def streams(device: torch.device, calls: int, ranks: int = 8, shape: Shape = DEEPSEEK) -> list[Row]:
    """Shows what the protocol between ranks costs, without the latency of NVLink. Each rank has its share of the multiprocessors."""
    kind, store, limit = importlib.import_module("mooncake.ep").Buffer, dist.HashStore(), max(shape.tokens)
    buffers, queues = [kind.create_elastic(rank=rank, tcp_store_group=store) for rank in range(ranks)], []
    for buffer in buffers:
        buffer.update_memory_buffers(ranks, shape.experts // ranks, kind.get_rdma_size_hint(limit, shape.hidden, ranks, shape.experts))
        queues.append(torch.cuda.Stream(device))
    with ThreadPoolExecutor(ranks, initializer=torch.cuda.set_device, initargs=(device,)) as pool:
        list(pool.map(lambda buffer: buffer.connect_ranks(range(ranks)), buffers))
    rows = []
    for tokens in shape.tokens:
        steps = []
        for rank, b in enumerate(buffers):
            dispatch = functools.partial(b.dispatch, num_max_dispatch_tokens_per_rank=limit, num_experts=shape.experts)
            steps.append(Step((dispatch, b.combine), device, shape, tokens, rank, ranks))
        replays = [step.captured(shape.steps, False) for step in steps]

        def replay_all(replays: list[Callable[[], None]] = replays) -> None:
            for queue, replay in [*zip(queues, replays, strict=True)] * 4:  # the first has to wait for the others' launches
                with torch.cuda.stream(queue):
                    replay()
            torch.cuda.synchronize()

        rows.append(timed(replay_all, calls // 50 + 1, 4 * shape.steps, case="streams", in_kernels=True, ranks=ranks, tokens=tokens))
        for step in steps:
            step.check()
    for buffer in buffers:
        buffer.destroy()
    return rows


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
    if args.what == "transfer":
        rows = transfer(device, args.calls)
    else:
        rows = streams(device, args.calls) if args.what == "streams" else ep(device, args.calls, args.what)
    for row in rows if rank == 0 else ():
        print(json.dumps({"who": who, "gpu": torch.cuda.get_device_name(device)} | row), flush=True)
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["ep", "mooncake", "streams", "transfer"])
    parser.add_argument("--calls", type=int, default=1000, help="for each case; a graph is replayed less often (default: 1000)")
    parser.add_argument("--theirs", action="store_true", help="measure only a module that is not serry's")
    args = parser.parse_args()
    module = "deep_ep" if args.what == "ep" else "mooncake"
    who = ",".join(importlib.metadata.packages_distributions().get(module, [module]))
    if importlib.util.find_spec(module) is None or args.theirs and "serry" in who:
        print(f"{sys.executable} has no {module}{' other than serry' * args.theirs}")
        sys.exit(77)
    if not torch.cuda.is_available():
        sys.exit(f"the torch of {sys.executable} finds no GPU")
    ranks = {"transfer": 2, "streams": 1}.get(args.what, torch.cuda.device_count())
    if args.what == "streams":  # a stream that shares its hardware queue could wait behind a kernel that waits for it
        os.environ.update(SERRY_EP_KERNELS="on", SERRY_EP_SHARE_GPU="on", CUDA_DEVICE_MAX_CONNECTIONS="32")
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(rank_main, (ranks, folder, args, who), nprocs=ranks)


if __name__ == "__main__":
    main()
