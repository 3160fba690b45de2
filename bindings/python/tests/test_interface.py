"""The corners of the backend and of the package that no everyday program comes to."""

import ast
import importlib.metadata
import inspect
import os
import pathlib
import signal
import time
import types
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ErrorType

import ranks
import test_collectives

pytestmark = pytest.mark.serry

CPU = torch.device("cpu")


def backend(group=None):
    return (group or dist.group.WORLD)._get_backend(CPU)


def is_shared(t):
    for line in pathlib.Path("/proc/self/maps").read_text().splitlines():
        span, rights = line.split()[:2]
        low, high = (int(x, 16) for x in span.split("-"))
        if low <= t.data_ptr() < high:
            return rights.endswith("s")


def allocated(rank):
    assert backend().supports_tensor_alloc(CPU)
    assert backend().allocate_tensor(0, dtype=torch.int8, device=CPU).shape == (0,)
    for n, device in (-1, CPU), (1, torch.device("meta")), (2**62 + 1, CPU):
        with pytest.raises(RuntimeError):
            backend().allocate_tensor(n, dtype=torch.float32, device=device)
    ramp = torch.arange(1_000_003.0)
    t = backend().allocate_tensor(len(ramp), dtype=torch.float32, device=CPU)
    assert is_shared(t) and not t.any()
    dist.all_reduce(t.copy_(ramp + rank))
    assert t.equal(3 * ramp + 3)
    part = (t if rank else t.clone()).copy_(ramp)[1:]  # not all need have such memory
    dist.all_reduce(part, async_op=True).wait()
    assert part.equal(3 * ramp[1:])
    return t


def sequence_numbers(rank):
    group = dist.new_group()
    number = backend(group)._get_sequence_number_for_group
    assert number() == 0
    dist.barrier(group, device_ids=[0])
    dist.all_reduce(torch.ones(1), group=group, async_op=True).wait()
    dist.barrier()  # another group's
    if rank < 2:
        (dist.send, dist.recv)[rank](torch.ones(1), 1 - rank, group=group)  # not all take part
    assert number() == 2


def premul_sum(rank):
    for dtype in torch.float32, torch.float64, torch.bfloat16:
        for factor in rank + 0.5, torch.tensor([rank + 0.5]):
            for n in 1, 100_001:
                t, op = torch.full((3 * n,), rank + 1, dtype=dtype), dist._make_nccl_premul_sum(factor)
                dist.reduce_scatter(part := torch.empty(n, dtype=dtype), list(t.chunk(3)), op)
                dist.all_reduce(t, op)
                assert t.eq(11).all() and part.eq(11).all()
    with pytest.raises((RuntimeError, ValueError), match="premul"):
        dist.all_reduce(torch.ones(1, dtype=torch.int32), dist._make_nccl_premul_sum(2.0))


def wrong_device():
    here, nowhere = torch.ones(2), torch.ones(2, device="meta")
    with pytest.raises(RuntimeError, match="serry.*meta"):
        backend().allreduce([nowhere])
    with pytest.raises(RuntimeError, match="serry.*meta"):
        backend().allgather([[here.clone(), nowhere, here.clone()]], [here])
    dist.all_reduce(here)
    assert here.eq(3).all()


def inference():
    """The result for a view is copied home by whoever ends the work, in whatever mode."""
    with torch.inference_mode():
        t = torch.ones(4, 3)
        a, b = (dist.all_reduce(t[:, i], async_op=True) for i in range(2))
    a.get_future().wait()
    b.wait()
    assert t.tolist() == [[3, 3, 1]] * 4


def corners(rank):
    t = allocated(rank).fill_(5)
    sequence_numbers(rank)
    premul_sum(rank)
    wrong_device()
    inference()
    dist.destroy_process_group()
    assert t.eq(5).all()  # it outlives the world


def test_corners():
    ranks.run(corners, 3)


def impatient(rank, folder):
    import serry

    store = dist.FileStore(f"{folder}/store", -1)
    if rank == 1:
        return store.wait(["over"])
    options = dist.AllreduceOptions()
    options.timeout = timedelta(seconds=0.5)
    with pytest.raises(serry.RankLost) as lost:
        dist.group.WORLD.allreduce([torch.ones(1)], options).wait()
    store.set("over", "")
    return lost.value.ranks


def test_timeout_of_an_operation(tmp_path):
    """That of the group is longer than the test may take."""
    assert ranks.run(impatient, 2, str(tmp_path), group_timeout=3600) == [(1,), None]


def watches(rank, folder):
    """Two ranks with room for four: a third one comes, and dies."""
    import serry

    store, shown = dist.FileStore(f"{folder}/store", -1), torch.zeros(4, dtype=torch.int32)
    dist.init_process_group("serry", store=store, rank=rank, world_size=max(2, rank + 1), pg_options=serry.Options(capacity=4, active_ranks=shown))
    pathlib.Path(folder, f"began{rank}").touch()
    while not serry.boundary():
        time.sleep(0.01)
    dist.all_reduce(t := torch.ones(1))
    assert t == 3 and shown.tolist() == [1, 1, 1, 0] and backend().get_error() == ErrorType.SUCCESS
    status = serry.status()
    assert (status["active"], status["capacity"], status["ranks"][rank]["pid"]) == ([0, 1, 2], 4, os.getpid())
    store.set(f"seen{rank}", "")
    if rank == 2:
        store.wait(["seen0", "seen1"])
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(serry.RankLost):
        dist.barrier()
    assert backend().get_error() == ErrorType.REMOTE_ERROR
    events = serry.events()
    came, went = next(e for e in events if 2 in e.joined), next(events)
    assert (came.active, went.active, went.lost) == ((0, 1, 2), (0, 1), (2,))
    assert came.epoch < went.epoch == serry.epoch() and went.why and not list(serry.events(0))
    dist.barrier()
    dist.destroy_process_group()


def test_capacity_status_events_and_error(tmp_path):
    with ranks.Ranks(watches, 2, str(tmp_path), group=False) as r:
        r.until(lambda: len(list(tmp_path.glob("began*"))) == 2)
        r.add(watches, 2, str(tmp_path), SERRY_REJOIN="1")
        r.results(dead=[2])


def over_tcp(rank):
    import serry

    c = test_collectives
    for operation in c.broadcast, c.all_gather, c.gather_scatter, c.all_to_all, c.send_recv, c.coalesced, c.ordered:
        operation(rank, False)
    with pytest.raises(serry.RankLost) as lost:
        for step in range(5):
            work = dist.all_reduce(t := torch.ones(1_000_003), async_op=True)
            if rank == 1 and step == 2:
                os.kill(os.getpid(), signal.SIGKILL)
            work.wait()
            assert t.eq(3).all()
    dist.all_reduce(t.fill_(1))
    assert lost.value.ranks == (1,) and t.eq(2).all()
    return step


def test_operations_and_a_death_over_tcp():
    a, _, b = ranks.run(over_tcp, 3, dead=[1], env={"SERRY_LINKS": "tcp"})
    assert a == b


def beside_nccl(rank, folder):
    import serry

    if not torch.cuda.is_available():  # NCCL's group cannot be made then: torch gets gloo's in its place
        class StandIn(dist.ProcessGroupGloo):
            Options = dist.ProcessGroupNCCL.Options

            def __init__(self, store, rank, size, options):
                super().__init__(store, rank, size)

        dist.distributed_c10d.ProcessGroupNCCL = StandIn
        # Newer versions look it up like any other backend.
        dist.Backend._plugins["NCCL"] = dist.Backend._BackendPlugin(lambda store, rank, size, _: StandIn(store, rank, size, None), False)
    dist.init_process_group("cpu:serry,cuda:nccl", f"file://{folder}/store", rank=rank, world_size=2)
    for group in dist.group.WORLD, dist.new_group():
        assert backend(group).name() == "serry" != group._get_backend(torch.device("cuda")).name()
        dist.all_reduce(t := torch.ones(1), group=group)
        assert t == 2 and serry.active_ranks(group).tolist() == [1, 1]
    dist.all_reduce(t)
    dist.destroy_process_group()


@pytest.mark.skipif(not dist.is_nccl_available(), reason="this torch has no NCCL")
def test_beside_nccl(tmp_path):
    ranks.run(beside_nccl, 2, str(tmp_path), group=False)


def test_entry_point():
    import serry

    (point,) = importlib.metadata.entry_points(group="torch.distributed.backends", name="serry")
    assert point.load() is serry.register
    serry.register()  # once more, after the import
    assert dist.Backend.backend_capability["serry"] == ["cpu", "cuda"]


def loads(rank):
    import serry  # noqa: F401

    maps = pathlib.Path("/proc/self/maps")
    assert "libserry" not in maps.read_text()
    dist.init_process_group("serry", store=dist.HashStore(), rank=0, world_size=1)
    assert "libserry" in maps.read_text()
    dist.destroy_process_group()


def test_go_is_loaded_at_first_use():
    ranks.run(loads, 1, group=False)


def stubs(rank):
    import serry

    def compare(node, real):
        said = {n.target.id if isinstance(n, ast.AnnAssign) else n.name: n for n in node.body if isinstance(n, ast.AnnAssign | ast.FunctionDef | ast.ClassDef)}
        if not hasattr(dist, "_reconfigure"):
            said.pop("apart", None)
        has = getattr(real, "__members__", None) or vars(real)
        assert set(said) - {"__init__"} == {name for name in has if not name.startswith("_") or name in ("__enter__", "__exit__")}, real
        for name, n in said.items():
            if isinstance(n, ast.ClassDef):
                assert all(issubclass(has[name], eval(ast.unparse(b), names)) for b in n.bases), name
                compare(n, has[name])
            elif inspect.isfunction(has[name]):  # added in Python
                assert len(n.args.args) == len(inspect.getfullargspec(has[name]).args), name
            elif isinstance(n, ast.FunctionDef) and not isinstance(has[name], property):
                assert len(n.args.args) == getattr(real, name).__doc__.splitlines()[0].count(": "), name  # pybind11's signature

    folder, module = pathlib.Path(serry.__file__).parent, serry._native.load()
    tree, names = ast.parse((folder / "_torch.pyi").read_text()), dict(vars(module))
    exec("\n".join(ast.unparse(n) for n in tree.body if isinstance(n, ast.Import | ast.ImportFrom)), names)
    compare(tree, module)
    assert (folder / "py.typed").exists()


def test_stubs():
    ranks.run(stubs, 1, group=False)


def not_with_reconfigure(rank):
    import serry

    about = types.SimpleNamespace(group_size=1, group_id="0", timeout=timedelta(1), global_ranks_in_group=[], enable_reconfigure=True)  # as of torch 2.14
    for options in serry.Options(capacity=2), serry.Options(active_ranks=torch.zeros(1, dtype=torch.int32)):
        with pytest.raises(ValueError, match="enable_reconfigure"):
            serry._backend.create(about, options)


def test_options_that_reconfigure_cannot_keep():
    ranks.run(not_with_reconfigure, 1, group=False)
