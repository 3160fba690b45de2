"""serry's uses of private parts of torch and accelerate, with other backends and with parts that have changed shape."""

import ast
import graphlib
import importlib.util
import inspect
import pathlib
import pickle
import types
import warnings

import pytest
import ranks
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

pytestmark = pytest.mark.serry

HAS_WEIGHTS_ONLY = "weights_only" in inspect.signature(dist.all_gather_object).parameters


def ours(_group):
    return True


@pytest.fixture
def patches():
    """serry's patches, with no warning given yet. A warning that a test does not expect is an error."""
    from serry import _patches, _private

    _private.step_aside.cache_clear()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        yield _patches
    _private.step_aside.cache_clear()


def warns_once(target, call):
    with pytest.warns(RuntimeWarning, match=f"{target} is not as this release of serry expects") as said:
        results = call(), call()
    assert len(said) == 1
    return results[1]


class Unsafe:
    pass


def objects(rank):
    for group in dist.group.WORLD, dist.new_group(backend="gloo"):
        dist.all_gather_object(out := [None] * 2, rank, group=group)
        assert out == [0, 1]
        if HAS_WEIGHTS_ONLY:
            dist.all_gather_object(out, -rank, group=group, weights_only=True)
            assert out == [0, -1]
            with pytest.raises(pickle.UnpicklingError):
                dist.all_gather_object(out, Unsafe(), group=group, weights_only=True)


def test_object_collectives_of_serry_and_gloo():
    ranks.run(objects, 2)


def test_the_installed_versions_need_no_warning(patches, monkeypatch):
    import accelerate.state
    from serry import _attached, _callbacks, _private

    state = accelerate.state.PartialState
    for owner, name in (distributed_c10d, "_tensor_to_object"), (torch._C, "_collect_all"), (state, "_prepare_backend"):
        monkeypatch.setattr(owner, name, getattr(owner, name))  # restores it afterwards
    patches._skip_objects_of_lost_ranks(ours)
    patches._allow_in_accelerate(accelerate.state)
    _callbacks._order_collect_all()
    assert _attached.unpack(_attached.pack(b"x")) == (distributed_c10d._world.group_count, b"x")
    for name in "pg_map", "pg_group_ranks":
        assert _private.world_state(name, dict, "") is getattr(distributed_c10d._world, name)


def test_unpickling_passes_on_unknown_arguments(patches, monkeypatch):
    monkeypatch.setattr(distributed_c10d, "_tensor_to_object", lambda new, tensor, tensor_size, group=None, *, newer: (new, newer))
    patches._skip_objects_of_lost_ranks(lambda group: group == "ours")
    assert distributed_c10d._tensor_to_object(1, [128], 1, "ours", newer=2) == (1, 2)
    assert distributed_c10d._tensor_to_object(1, [0], 0, newer=2) == (1, 2)
    assert distributed_c10d._tensor_to_object(1, [0], 0, group="ours", newer=2) is None


@pytest.mark.parametrize("changed", [None, len, lambda data, group: data], ids=["missing", "native", "renamed"])
def test_unpickling_has_changed(patches, monkeypatch, changed):
    monkeypatch.setattr(distributed_c10d, "_tensor_to_object", changed)
    warns_once("_tensor_to_object", lambda: patches._skip_objects_of_lost_ranks(ours))
    assert distributed_c10d._tensor_to_object is changed


def barrier(monkeypatch, condition):
    """Puts a function that returns the condition in the place of monitored_barrier."""
    scope = {"Backend": dist.Backend, "get_backend": lambda group, new: new}
    function = eval(f"lambda group: {condition}", scope)
    monkeypatch.setattr(distributed_c10d, "monitored_barrier", function)
    return function


def test_monitored_barrier_passes_on_unknown_arguments(patches, monkeypatch):
    function = barrier(monkeypatch, "(get_backend(group, new='nccl'), Backend.GLOO)")
    patches._allow_monitored_barrier(ours)
    assert "get_backend" not in function.__code__.co_names and function("another group") == ("nccl", "gloo")


@pytest.mark.parametrize("condition", ["group.name == Backend.GLOO", "group.get_backend() == get_backend(group) == Backend.GLOO"])
def test_monitored_barrier_has_changed(patches, monkeypatch, condition):
    function = barrier(monkeypatch, condition)
    code = function.__code__
    warns_once("monitored_barrier", lambda: patches._allow_monitored_barrier(ours))
    assert function.__code__ is code


def test_monitored_barrier_that_accepts_every_backend_is_left_alone(patches, monkeypatch):
    function = barrier(monkeypatch, "get_backend(group)")
    code = function.__code__
    patches._allow_monitored_barrier(ours)
    assert function.__code__ is code


def accelerate_with(prepare):
    return types.SimpleNamespace(PartialState=type("PartialState", (), {"_prepare_backend": prepare}))


def test_accelerate_passes_on_unknown_arguments_and_results(patches):
    state = accelerate_with(lambda self, new, backend=None: ("gloo", "cpu", new))
    patches._allow_in_accelerate(state)
    assert state.PartialState()._prepare_backend(1, backend="serry") == ("serry", "cpu", 1)
    assert state.PartialState()._prepare_backend(1, "nccl") == ("gloo", "cpu", 1)


@pytest.mark.parametrize("changed", [None, staticmethod(lambda backend: backend), lambda self, name: name], ids=["gone", "static", "new"])
def test_accelerate_has_changed(patches, changed):
    state = accelerate_with(changed)
    warns_once("_prepare_backend", lambda: patches._allow_in_accelerate(state))
    assert vars(state.PartialState)["_prepare_backend"] is changed


def test_accelerate_returns_something_else(patches):
    state = accelerate_with(lambda self, backend: {"backend": "gloo"})
    patches._allow_in_accelerate(state)
    choose = state.PartialState()._prepare_backend
    assert choose("nccl") == warns_once("_prepare_backend", lambda: choose("serry")) == {"backend": "gloo"}


def test_collect_all(patches, monkeypatch):
    from serry import _callbacks

    monkeypatch.setattr(torch._C, "_collect_all", lambda futures, *, new: (futures, new))
    _callbacks._order_collect_all()
    assert torch._C._collect_all([1], new=2) == ([1], 2)
    monkeypatch.delattr(torch._C, "_collect_all")
    warns_once("_collect_all", _callbacks._order_collect_all)
    assert not hasattr(torch._C, "_collect_all")


def test_registry_of_groups_has_changed(patches, monkeypatch):
    from serry import _attached

    monkeypatch.setattr(distributed_c10d, "_world", types.SimpleNamespace(group_count="many"))
    assert _attached.unpack(warns_once("group_count", lambda: _attached.pack(b"x"))) == (0, b"x")


class WithoutBackend(dist.ProcessGroup):
    _device_types = [torch.device("cpu")]


def beside_a_python_group(rank):
    """Another package's group lists a device that has no backend."""
    foreign = WithoutBackend(0, 1)
    data = torch.frombuffer(bytearray(pickle.dumps("text")), dtype=torch.uint8)
    assert distributed_c10d._tensor_to_object(data, len(data), foreign) == "text"
    if hasattr(dist, "shrink_group"):
        distributed_c10d._world.pg_map[foreign] = "foreign", None
        if rank == 0:
            assert dist.group.WORLD._get_backend(torch.device("cpu")).shrink([1], 0, None).size() == 1
        assert distributed_c10d._world.pg_map.pop(foreign) == ("foreign", None)


def test_beside_a_group_that_is_written_in_python():
    ranks.run(beside_a_python_group, 2)


def test_imports_have_no_cycle():
    """Imports inside functions count too."""
    root, graph = pathlib.Path(__file__).parents[1] / "src", {}
    files = {".".join(f.relative_to(root).with_suffix("").parts).removesuffix(".__init__"): f for f in root.glob("serry/**/*.py")}
    for name, file in files.items():
        package = ".".join(file.parent.relative_to(root).parts)
        graph[name] = set()
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.ImportFrom) and node.level:
                base = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
                graph[name] |= {f"{base}.{a.name}" if f"{base}.{a.name}" in files else base for a in node.names}
    graphlib.TopologicalSorter(graph).prepare()
