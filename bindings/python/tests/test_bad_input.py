"""Mistakes: the same kind of exception as gloo's, and a sentence that names what is wrong. Nothing hangs, and a mistake that a rank can
see by itself leaves the group as it was."""

import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import ranks

ROOT = 0


def ones(*shape, **how):
    return torch.ones(*shape, **how)


def at_root(call, **how):
    """Only the root makes the mistake, and only it calls."""
    return call(**how) if dist.get_rank() == ROOT else dist.all_gather([ones(1)], ones(1))


def use_destroyed():
    group = dist.new_group()
    backend = group._get_backend(torch.device("cpu"))
    dist.all_reduce(ones(1), group=group)
    dist.destroy_process_group(group)
    backend.allreduce([ones(1)]).wait()


# What each rank of three does, and what the sentence has to name.
LIKE_GLOO = {
    "all_gather: an output of another shape": (lambda: dist.all_gather([ones(3), ones(3), ones(3)], ones(2)), ["[3]", "[2]"]),
    "all_gather_single: the output is too small": (lambda: dist.all_gather_single(ones(5), ones(2)), ["[5]", "[2]"]),
    "all_gather_single: another type": (lambda: dist.all_gather_single(ones(6, dtype=torch.int32), ones(2)), ["Int", "Float"]),
    "reduce_scatter_single: does not divide": (lambda: dist.reduce_scatter_single(ones(2), ones(7)), ["[7]", "[2]"]),
    "reduce_scatter: too few inputs": (lambda: dist.reduce_scatter(ones(2), [ones(2)] * 2), ["2", "3"]),
    "broadcast: a root that is not there": (lambda: dist.broadcast(ones(2), group_src=9), ["rank 9"]),
    "broadcast: a negative root": (lambda: dist.broadcast(ones(2), group_src=-2), ["rank -2"]),
    "reduce: a root that is not there": (lambda: dist.reduce(ones(2), group_dst=3), ["rank 3"]),
    "all_to_all_single: splits that do not add up": (lambda: dist.all_to_all_single(ones(6), ones(6), [2, 2, 2], [2, 2, 1]), ["[2, 2, 1]", "5", "6"]),
    "all_to_all_single: too few splits": (lambda: dist.all_to_all_single(ones(6), ones(6), [3, 3], [3, 3]), ["2", "3"]),
    "all_to_all_single: a negative split": (lambda: dist.all_to_all_single(ones(6), ones(6), [2, 2, 2], [8, -1, -1]), ["[8, -1, -1]"]),
    "all_to_all_single: does not divide": (lambda: dist.all_to_all_single(ones(7), ones(7)), ["7", "3"]),
    "all_to_all: too few tensors": (lambda: dist.all_to_all([ones(2)] * 2, [ones(2)] * 3), ["2", "3"]),
    "all_reduce: bits of floats": (lambda: dist.all_reduce(ones(2), dist.ReduceOp.BAND), ["band", "f32"]),
    "all_reduce: the maximum of sparse tensors": (lambda: dist.all_reduce(ones(2).to_sparse(), dist.ReduceOp.MAX), ["sparse"]),
    "a second init": (lambda: dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1), ["twice"]),
}
# Here gloo hangs, crashes, or does something.
BETTER = {
    "all_gather: too many outputs": (lambda: dist.all_gather([ones(2) for _ in range(4)], ones(2)), ["4", "3"]),
    "gather: the root wants too few": (lambda: at_root(dist.gather, tensor=ones(2), gather_list=[ones(2)], dst=ROOT), ["1", "3"]),
    "scatter: the root gives too few": (lambda: at_root(dist.scatter, tensor=ones(2), scatter_list=[ones(2)], src=ROOT), ["1", "3"]),
    "send: nobody is there": (lambda: dist.send(ones(2), group_dst=17), ["rank 17"]),
    "recv: nobody is there": (lambda: dist.recv(ones(2), group_src=17), ["rank 17"]),
    "a group that is destroyed": (use_destroyed, ["destroyed"]),
}
if torch.__version__ < "2.13":  # 2.9's gloo aborts the process
    BETTER["reduce_scatter_single: does not divide"] = LIKE_GLOO.pop("reduce_scatter_single: does not divide")


def caught(call):
    """The classes of the exception, and its text."""
    try:
        call()
    except Exception as e:
        return [c.__name__ for c in type(e).__mro__], str(e)
    return [], "no error"


def mistakes(_rank, names):
    found = {}
    for name in names:
        found[name] = caught({**LIKE_GLOO, **BETTER}[name][0])
        t = ones(1)
        dist.all_reduce(t)
        assert t.item() == dist.get_world_size(), f"after {name!r}"
    return found


def check(found, kind, words):
    kinds, text = found
    assert kind in kinds, text
    for word in words:
        assert word.lower() in text.lower(), text


@pytest.fixture(scope="module")
def gloo():
    return ranks.run(mistakes, 3, list(LIKE_GLOO), backend="gloo")[1]


@pytest.fixture(scope="module")
def ours():
    if ranks.BACKEND == "gloo":
        pytest.skip("these are gloo's own answers")
    return ranks.run(mistakes, 3, [*LIKE_GLOO, *BETTER])


@pytest.mark.parametrize("name", LIKE_GLOO)
def test_same_kind_of_error_as_gloo(name, gloo, ours):
    for found in ours:
        check(found[name], gloo[name][0][0], LIKE_GLOO[name][1])


@pytest.mark.parametrize("name", BETTER)
def test_error_where_gloo_has_none(name, ours):
    check(ours[ROOT][name], "RuntimeError", BETTER[name][1])


# What rank 1 does while the others all_reduce two floats, and what all are told.
UNLIKE = {
    "length": (lambda g: dist.all_reduce(ones(3), group=g), ["12", "8"]),
    "type": (lambda g: dist.all_reduce(ones(2, dtype=torch.int32), group=g), ["i32", "f32"]),
    "reduction": (lambda g: dist.all_reduce(ones(2), dist.ReduceOp.MAX, group=g), ["max", "sum"]),
    "operation": (lambda g: dist.broadcast(ones(2), group=g, group_src=0), ["broadcast", "all_reduce"]),
    "nothing in it": (lambda g: dist.all_reduce(ones(0), group=g), ["0", "8"]),
    "many against one": (lambda g: dist.all_reduce_coalesced([ones(2), ones(2)], group=g), ["16", "8"]),
}


def unlike(rank, names):
    found = {}
    for name in names:
        group = dist.new_group()
        call = UNLIKE[name][0] if rank == 1 else lambda g: dist.all_reduce(ones(2), group=g)
        found[name] = caught(lambda call=call, group=group: call(group)), caught(lambda group=group: dist.barrier(group))
        dist.barrier()
    return found


@pytest.fixture(scope="module")
def unlike_ranks():
    return ranks.run(unlike, 3, list(UNLIKE))


@pytest.mark.serry
@pytest.mark.parametrize("name", UNLIKE)
def test_ranks_that_do_not_do_the_same(name, unlike_ranks):
    """All are told who did what, and told again: the group is over."""
    for found in unlike_ranks:
        for error in found[name]:
            check(error, "DistBackendError", ["rank 1", *UNLIKE[name][1]])


def splits(rank):
    """Rank 2 expects 3 rows from rank 1, which gives it 2."""
    return caught(lambda: dist.all_to_all_single(ones(7 if rank == 2 else 6), ones(6), [2, 3, 2] if rank == 2 else [2, 2, 2], [2, 2, 2]))


@pytest.mark.serry
def test_splits_that_do_not_fit():
    for found in ranks.run(splits, 3):
        check(found, "DistBackendError", ["rank 1", "rank 2", "8", "12"])


def alone(rank, backend, folder, seconds):
    began = time.monotonic()
    error = caught(lambda: dist.init_process_group(backend, init_method=f"file://{folder}/store", rank=rank, world_size=3,
                                                   timeout=timedelta(seconds=seconds)))
    return *error, time.monotonic() - began


def test_rank_that_never_comes(tmp_path):
    for kinds, text, waited in ranks.run(alone, 2, ranks.BACKEND, str(tmp_path), 3, group=False):
        assert "RuntimeError" in kinds and waited < 3 + 3, text
        if ranks.BACKEND == "serry":
            assert "rank 2" in text, text


def dying_store(rank, backend, port):
    """Rank 2, which serves the store, dies in the middle of init."""
    if rank == 2:
        store = dist.TCPStore("127.0.0.1", port, 3, True, wait_for_workers=False)
        time.sleep(3)
        del store
        return None
    store = dist.TCPStore("127.0.0.1", port, 3, False, timeout=timedelta(seconds=10))
    began = time.monotonic()
    error = caught(lambda: dist.init_process_group(backend, store=store, rank=rank, world_size=3, timeout=timedelta(seconds=10)))
    return *error, time.monotonic() - began


def test_store_that_dies():
    from loopback import free_port

    for kinds, text, waited in ranks.run(dying_store, 3, ranks.BACKEND, free_port(), group=False)[:2]:
        assert "RuntimeError" in kinds and waited < 12, text
        if ranks.BACKEND == "serry":
            assert "store" in text, text


def options(rank, folder):
    import serry

    init = {"init_method": f"file://{folder}/store", "rank": rank, "world_size": 1}
    return {"unknown": caught(lambda: serry.Options(capasity=4)), "value": caught(lambda: serry.Options(on_failure="panic")),
            "type": caught(lambda: dist.init_process_group("serry", pg_options={"capacity": 4}, **init)),
            "mirror": caught(lambda: serry.Options(active_ranks=torch.zeros(4))), "list": caught(lambda: serry.Options(active_ranks=[1, 1])),
            "short": caught(lambda: dist.init_process_group("serry", pg_options=serry.Options(active_ranks=torch.zeros(0, dtype=torch.int32)), **init))}


@pytest.mark.serry
def test_options(tmp_path):
    [found] = ranks.run(options, 1, str(tmp_path), group=False)
    check(found["unknown"], "TypeError", ["capasity"])
    check(found["value"], "ValueError", ["panic", "raise", "continue"])
    check(found["type"], "TypeError", ["dict", "Options"])
    check(found["mirror"], "ValueError", ["int32", "float32"])
    check(found["list"], "ValueError", ["int32", "list"])
    check(found["short"], "ValueError", ["0", "1"])
