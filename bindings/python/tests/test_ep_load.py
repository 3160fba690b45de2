"""A replacement loads its experts inside init_process_group, while the others serve."""

import os
import signal
import threading
import time

import pytest
import ranks

pytestmark = pytest.mark.serry

EXPERTS = 6
MOVED = [[e for e in range(EXPERTS) if e % 3 != rank] for rank in range(3)]


def join(rank, size, folder, load, **options):
    import serry
    import torch.distributed as dist

    chosen = serry.Options(on_failure="continue", load_experts=load, **options)
    dist.init_process_group("serry", f"file://{folder}/store", rank=rank, world_size=size, pg_options=chosen)


def step(buffer, weights):
    """Sends a token to every expert. The weights are taken by position, so wrong ones give wrong sums."""
    import torch

    def experts(rows, counts):
        return rows * torch.tensor(weights).repeat_interleave(torch.tensor(counts))[:, None]

    ids, ones = torch.arange(EXPERTS)[:, None], torch.ones(EXPERTS, 1)
    out, handle = buffer.run(ones, ids, ones, experts)
    assert torch.equal(out, ids + 1.0)
    return handle.active_ranks


def missing_checkpoint(name, experts):
    raise FileNotFoundError(name)


def worker(rank, folder, replacement):
    import serry
    import torch
    import torch.distributed as dist

    weights, calls = {}, []

    def load(name, experts):
        assert threading.current_thread() is threading.main_thread()
        if replacement:
            assert not dist.is_initialized()
            (folder / "loading").touch()
            while not all((folder / f"moved{other}").exists() for other in (0, 1)):
                time.sleep(0.01)
        weights[name] = [e + 1 for e in experts]
        calls.append(name)

    def serve():
        return [step(buffer, weights[name]) for name, buffer in buffers.items()]

    if replacement:
        with pytest.raises(FileNotFoundError, match="draft"):
            join(rank, 3, folder, missing_checkpoint, rejoin=True)
        dist.distributed_c10d._world.group_count = 0  # torch has used up the name of the default group
    join(rank, 3, folder, load, rejoin=replacement)
    buffers = {}
    for name in "main", "draft":
        buffers[name] = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun")
        buffers[name].load_experts(name)
    if not replacement:
        dist.barrier()
        if rank == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        loading = torch.zeros(1)
        while not loading:
            serve()
            assert not serry.boundary()
            loading += (folder / "loading").exists()
            dist.all_reduce(loading)
        buffers["main"].set_placement(MOVED)
        (folder / f"moved{rank}").touch()
        while not serry.boundary():
            serve()
    assert serve() == [(0, 1, 2)] * 2
    dist.destroy_process_group()
    return calls


def test_replacement_loads_first_and_again_after_a_change(tmp_path):
    with ranks.Ranks(worker, 3, tmp_path, False, group=False) as job:
        job.until(lambda: job.processes[2].exitcode is not None, dead=[2])
        job.add(worker, 2, tmp_path, True)
        first, _, _, replacement = job.results(dead=[2])
    assert first == ["main", "draft", "main"]
    assert replacement == ["draft", "main", "main"]


def bad_calls(rank, folder):
    import serry

    with pytest.raises(TypeError, match="must be a function"):
        serry.Options(load_experts="moe")
    join(rank, 1, folder, missing_checkpoint)
    with pytest.raises(ValueError, match="num_experts"):
        serry.ep.Buffer().load_experts("moe")
    buffer = serry.ep.Buffer(num_experts=EXPERTS)
    with pytest.raises(ValueError, match="non-empty string"):
        buffer.load_experts(0)
    with pytest.raises(FileNotFoundError, match="moe"):
        buffer.load_experts("moe")
    with pytest.raises(RuntimeError, match="has left the buffer"):
        step(buffer, [0] * EXPERTS)


def test_bad_calls(tmp_path):
    ranks.run(bad_calls, 1, tmp_path, group=False)
