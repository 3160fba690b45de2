"""serry.weights, and its example."""

import contextlib
import multiprocessing
import pathlib
import re
import runpy

import gpu_torch
import pytest
import ranks
import torch
import torch.distributed as dist
from loopback import free_port

pytestmark = pytest.mark.serry

EXAMPLE = pathlib.Path(__file__).parents[3] / "examples/torch/weight_updates.py"


def matrix(version):
    t = torch.randn(64, 48, generator=torch.Generator().manual_seed(0)).bfloat16()
    t[version] = -0.0
    return t


def test_the_versions_of_a_run_share_its_number():
    from serry import weights

    tensors, runs = {"w": matrix(0)}, []
    for _ in range(2):
        with weights.Publisher(tensors, stall=60) as publisher, weights.Receiver(None, peers=publisher.address, stall=60) as receiver:
            assert receiver.run == 0
            for version in 1, 2:
                publisher.publish(version, {"w": matrix(version)})
                receiver.update(version, wait=60)
                runs.append(receiver.run)
    assert 0 != runs[0] == runs[1] != runs[2] == runs[3]


def halves(weights, address, rank, **options):
    half = {"w": weights.Slice(torch.full((2,), 1.0 + rank), (4,), (2 * rank,))}
    return half, weights.Publisher(half, rank=rank, ranks=2, **options, **({"peers": [address]} if rank else {"listen": address}))


@pytest.mark.filterwarnings("ignore:serry.weights. without run")
@pytest.mark.parametrize("run", [1, None])
def test_a_rank_publishes_before_rank_0_runs(run):
    from serry import weights

    address, target = f"127.0.0.1:{free_port()}", torch.zeros(4)
    with contextlib.ExitStack() as stack:
        for rank in 1, 0:
            half, publisher = halves(weights, address, rank, run=run)
            stack.enter_context(publisher).publish(1, half)
        stack.enter_context(weights.Receiver({"w": target}, peers=[address])).update(1, wait=60)
    assert target.tolist() == [1, 1, 2, 2]


def test_ranks_with_different_runs_are_reported(capfd):
    from serry import weights

    address = f"127.0.0.1:{free_port()}"
    with contextlib.ExitStack() as stack:
        for rank in 0, 1:
            half, publisher = halves(weights, address, rank, run=f"run {rank}", stall=60)
            stack.enter_context(publisher).publish(3, half)
        with pytest.raises(weights.NoHolder):
            stack.enter_context(weights.Receiver({"w": torch.zeros(4)}, peers=[address], stall=60)).update()
    assert capfd.readouterr().err.count("the trainer's ranks differ in run") == 1


def test_views_extra_state_and_another_type():
    from serry import weights

    class Module(torch.nn.Linear):
        def get_extra_state(self):
            return {"not": "a tensor"}

    z, trained, served = torch.tensor([1 + 2j]), Module(4, 4), Module(4, 4, dtype=torch.bfloat16)
    views = {"z": z, "conjugated": z.conj(), "negated": z.conj().imag}
    targets = {name: torch.zeros(1, dtype=t.dtype) for name, t in views.items()}
    for source, target, dtype in (views, targets, None), (trained, served, torch.bfloat16):
        with weights.Publisher(source, dtype=dtype, stall=60) as publisher, weights.Receiver(target, peers=publisher.address) as receiver:
            publisher.publish(1, source)
            receiver.update(1, wait=60)
    assert [t.item() for t in targets.values()] == [1 + 2j, 1 - 2j, -2] and torch.equal(served.weight, trained.weight.bfloat16())
    with pytest.raises(ValueError, match="conjugated or negated view"):
        weights.Receiver(views)


def instance(rank):
    """Each rank is a trainer of half of the rows, and a worker with half of the columns."""
    from serry import weights

    def rows(version):
        return {"w": weights.Slice(matrix(version)[32 * rank :][:32], (64, 48), (32 * rank, 0)), "step": torch.tensor(version)}

    columns, step, peers = torch.zeros(64, 24, dtype=torch.bfloat16), torch.tensor(0), [None, None]
    tensors = {"w": weights.Slice(columns, (64, 48), (0, 24 * rank)), "step": step}

    def has(version):
        return torch.equal(columns.view(torch.int16), matrix(version).chunk(2, 1)[rank].view(torch.int16)) and step == version

    with weights.Publisher(rows(0), rank=rank, ranks=2, stall=60) as publisher:
        dist.all_gather_object(peers, publisher.address)
        with weights.Receiver(tensors, peers=peers, stall=60) as receiver:
            publisher.publish(1, rows(1))
            assert receiver.update(1, dist.group.WORLD, wait=60) == 1 and has(1)
            publisher.publish(2, iter(rows(2).items()))
            with pytest.raises(weights.NoHolder if rank else weights.Disagreement, match="version 9" if rank else "none has switched"):
                receiver.update(9 if rank else 2, dist.group.WORLD, wait=0 if rank else 60)
            assert receiver.version == 1 and has(1)
            assert receiver.update(2, dist.group.WORLD) == 2 and has(2)
            publisher.wait()
            dist.barrier()
            publisher.publish(3, rows(3))
            receiver.fetch(3, wait=60)
            receiver.wait()
            dist.barrier()
            if rank:
                columns.share_memory_()
            with pytest.raises(ValueError if rank else weights.Disagreement, match="'w' has moved" if rank else "none has switched"):
                receiver.switch(dist.group.WORLD)
            assert has(2)
            dist.barrier()


def test_an_instance_switches_together():
    ranks.run(instance, 2)


def bad_input(rank):
    from serry import weights

    good = {"w": matrix(1), "b": torch.ones(3)}
    with weights.Publisher(good, secret="one") as publisher:
        publisher.publish(1, good)
        for tensors, text in ({"w": matrix(2)}, "lacks the tensor 'b'"), (good | {"b": torch.ones(4)}, "not made with a tensor 'b'"):
            with pytest.raises(ValueError, match=text):
                publisher.publish(2, tensors)
        with pytest.raises(ValueError, match="from 2 on"):
            publisher.publish(1, good)
        for tensors, text in (
            ({"x": torch.zeros(3)}, 'has no tensor "x"'),
            ({"b": torch.zeros(4)}, r"float32 \[4\] here, but float32 \[3\]"),
            ({"b": torch.zeros(3).half()}, "float16"),
            ({"w": matrix(0).T}, "contiguous"),
            ({"b": weights.Slice(torch.zeros(3), [3], [1])}, "outside"),
            ({"b": [1]}, "dense tensor"),
            (torch.nn.Linear(1, 1), 'has no tensor "weight"'),
        ):
            with pytest.raises(ValueError, match=text):
                weights.Receiver(tensors, peers=publisher.address, secret="one", stall=60).update()
        with weights.Receiver(mine := {"b": torch.zeros(3)}, peers=publisher.address, secret="one", stall=60) as receiver:
            mine["b"].untyped_storage().resize_(0)
            with pytest.raises(ValueError, match="'b' has moved"):
                receiver.update()
        with pytest.raises(weights.NoHolder, match="authentication failed"):
            weights.Receiver(None, peers=publisher.address, stall=60).update()
        with weights.Receiver(None, peers=publisher.address, secret="one", stall=60) as receiver:
            assert receiver.update() == 1 and publisher.address in receiver.peers
            torch.testing.assert_close(dict(receiver.tensors()), good, rtol=0, atol=0)
        with weights.Receiver(None, peers=publisher.address, secret="one", stall=60) as receiver:
            w = receiver.published()["w"]
            receiver.select([("w", weights.Slice(w[:, :8], w.shape, (0, start))) for start in (8, 40)])
            receiver.update()
            ((_, got),) = receiver.tensors()
            assert torch.equal(got[:, 8:16], good["w"][:, 8:16]) and torch.equal(got[:, 40:], good["w"][:, 40:])
    with pytest.raises(RuntimeError, match="closed"):
        receiver.update()


def test_bad_input():
    ranks.run(bad_input, 1, group=False)


def on_a_gpu(rank):
    from serry import weights

    device = gpu_torch.device(0)
    target = torch.zeros(64, 48, dtype=torch.bfloat16).to(device)
    with weights.Publisher({"w": target}) as publisher, weights.Receiver({"w": target}, peers=publisher.address, stall=60) as receiver:
        for version in 1, 2:
            publisher.publish(version, {"w": matrix(version).to(device)})
            assert receiver.update() == version and torch.equal(target.cpu(), matrix(version))


@pytest.mark.gpu
def test_gpu_tensors():
    ranks.run(on_a_gpu, 1, group=False, env=gpu_torch.environment())


def example(rank):
    try:
        runpy.run_path(str(EXAMPLE), run_name="__main__")
    finally:  # this process may be killed before its exit ends them
        for child in multiprocessing.active_children():
            child.kill()


def test_example():
    with ranks.Ranks(example, 1, group=False) as r:
        r.results()
        output = r.output(0)
    sums = dict(re.findall(r"published version (\d), checksum (\w+)", output))
    workers = re.findall(r"worker (\d) has version (\d), checksum (\w+)", output)
    assert workers == [(worker, version, sums[version]) for worker, version in ("01", "11", "21", "12", "22", "02")], output
