"""A key has one value, in whichever forms and splits its tensor is upserted."""

import itertools
import types
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from mooncake.store import ParallelAxis, ReadTarget, ReplicateConfig, TensorParallelism
from pools import Pool

KEY = "layer.0 [w]"  # it has characters that a pattern must escape


@pytest.fixture(scope="module")
def shared_store(tmp_path_factory):
    with Pool(tmp_path_factory.mktemp("pool")) as pool:
        yield pool.start_master().store(16 << 20)


@pytest.fixture
def store(shared_store):
    assert shared_store.remove_all(force=True) >= 0
    return shared_store


def tensor(version):
    return torch.full((24, 24), float(version))


def tp(rank, size, dim=0):
    return ParallelAxis("tp", rank, size, split_dim=dim)


def dp(rank, size):
    return ParallelAxis("dp", rank, size)


def ep(rank, size):
    return ParallelAxis("ep", rank, size, expert_id=10 + rank)


def upsert(store, key, value, *axes, **keywords):
    return store.upsert_tensor_with_parallelism(key, value, TensorParallelism(list(axes)) if axes else None, **keywords)


# A form is a list of the calls that its ranks make.
def by_tp(size, dim=0):
    return [lambda s, k, t, rank=rank: upsert(s, k, t.chunk(size, dim)[rank], tp(rank, size, dim)) for rank in range(size)]


def by_writers(size):
    writers = [types.SimpleNamespace(rank=rank, size=size, split_dim=0) for rank in range(size)]
    return [lambda s, k, t, writer=writer: upsert(s, k, t, writer_partition=writer) for writer in writers]


def by_axes(*kinds):
    ranks = itertools.product(*([axis(rank, size) for rank in range(size)] for axis, size in kinds))
    return [lambda s, k, t, axes=axes: upsert(s, k, t, *axes) for axes in ranks]


def from_buffer(*axes):
    def call(store, key, value):
        assert store.upsert_tensor("source", value) == 0
        buffer = store.get_buffer("source")
        assert store.remove("source", force=True) == 0
        return store.upsert_tensor_with_parallelism_from(key, buffer.ptr(), len(buffer), TensorParallelism(list(axes)))

    return [call]


FORMS = {
    "whole": [lambda s, k, t: s.upsert_tensor(k, t)],
    "tp 2": by_tp(2),
    "tp 4": by_tp(4),
    "tp 4 by columns": by_tp(4, 1),
    "tp 24 without a manifest": from_buffer(tp(0, 24)),
    "2 writers": by_writers(2),
    "4 writers": by_writers(4),
    "dp 2": by_axes((dp, 2)),
    "dp 3": by_axes((dp, 3)),
    "ep 2, tp 2": by_axes((ep, 2), (tp, 2)),
    "ep 2, tp 4": by_axes((ep, 2), (tp, 4)),
    "dp 1, tp 3 without a manifest": from_buffer(dp(0, 1), tp(0, 3)),
}


def write(store, form, version, key=KEY):
    with ThreadPoolExecutor(4) as ranks:
        assert not any(ranks.map(lambda call: call(store, key, tensor(version)), FORMS[form]))


def versions(store):
    """Returns the versions that the readers of all forms get."""
    shards = [[tp(rank, size)] for size in (2, 4, 24) for rank in (0, size - 1)]
    shards += [[dp(1, 2)], [dp(2, 3)], [ep(1, 2), tp(1, 2)], [ep(1, 2), tp(3, 4)], [dp(0, 1), tp(2, 3)]]
    targets = [None, ReadTarget("full")] + [ReadTarget(mode, TensorParallelism(axes)) for axes in shards for mode in ("shard", "full")]
    values = store.batch_get_tensor_with_parallelism([KEY] * len(targets), targets)
    values += [store.get_tensor_with_tp(KEY, rank, 24) for rank in range(24)]
    return {version for value in values if value is not None for version in value.unique().tolist()}


@pytest.mark.parametrize("new", FORMS)
def test_upsert_leaves_nothing_of_another_form(store, new):
    write(store, new, 2)
    objects = store.remove_all(force=True)
    for old in FORMS:
        write(store, old, 1)
        assert versions(store) == {1}
        write(store, new, 2)
        assert versions(store) == {2}, old
        assert store.remove_all(force=True) == objects, old


def test_upsert_leaves_other_keys(store):
    for key in KEY + "2", "a " + KEY, KEY.replace(".", "-"):
        write(store, "dp 2", 1, key)
    write(store, "dp 2", 1)
    write(store, "whole", 2)
    assert store.remove_all(force=True) == 3 * 3 + 1


@pytest.mark.parametrize("old", ["whole", "tp 4", "dp 2"])
def test_failed_upsert_keeps_the_old_form(store, old):
    write(store, old, 1)
    config = ReplicateConfig()
    config.replica_num = 0
    assert upsert(store, KEY, tensor(2), dp(0, 3), config=config) == -600
    assert upsert(store, KEY, torch.zeros(32 << 20, dtype=torch.uint8), dp(0, 3)) == -200
    assert versions(store) == {1}
    write(store, "dp 3", 2)
    assert versions(store) == {2}


def test_longest_key(store):
    assert store.batch_upsert_tensor(["k" * 4096, "k" * 4097], [tensor(1)] * 2) == [0, -600]
