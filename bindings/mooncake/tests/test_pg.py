"""mooncake.pg as programs use it that were written for Mooncake: programs.py has them, here is what must come out."""

import os
import pathlib
import subprocess
import sys
import types

import programs
import pytest
from mooncake.pg import ProposalStatus

ALL = [1, 1, 1]


def test_operations(meeting):
    with meeting.start(programs.operations, 3) as ranks:
        ranks.results()


def test_objects_and_a_second_group(meeting):
    with meeting.start(programs.objects, 3) as ranks:
        ranks.results()


def test_short_forms_and_functional_collectives(meeting):
    with meeting.start(programs.short_forms, 2) as ranks:
        ranks.results()


def test_what_is_not_ours(meeting):
    with meeting.start(programs.unlike, 2) as ranks:
        assert ranks.results() == 2 * [[False, None, True, True, True, True]]


# ---- a rank dies ----


@pytest.mark.parametrize("victim", [0, 1, 2])
def test_the_others_go_on(meeting, victim):
    with meeting.start(programs.survive, 3, victim) as ranks:
        results = ranks.results(dead=[victim])
    mask = [int(r != victim) for r in range(3)]
    size = 2 if victim == 2 else 3
    for before, rows, pause, synced in filter(None, results):
        assert before == ((6, True, [0, 0, 0]), (ALL, 3, 1))
        less = 6 - (victim + 1)
        assert rows == [((less, False, [1 - m for m in mask]), (mask, size, 2))] + 2 * [((less, True, [0, 0, 0]), (mask, size, 2))]
        assert pause < 1, "Mooncake's own takes 30 s"
        assert synced == ["Reconciled", "NoPending"]


def test_who_has_the_data_is_dead(meeting):
    with meeting.start(programs.sourceless, 3) as ranks:
        for rank, result in enumerate(ranks.results(dead=[1])):
            if rank != 1:
                assert result == ([rank, False, [0, 1, 0], rank, False, rank, False], 2)


def test_sizes_follow(meeting):
    with meeting.start(programs.shrunk, 3) as ranks:
        ranks.processes[2].join(20)
        meeting.store.set("gone", "")
        assert ranks.results(dead=[2]) == [([1, 1, 0], 2, 2)] * 2 + [None]


def test_the_program_decides(meeting):
    with meeting.start(programs.manual, 3) as ranks:
        meeting.store.wait(["gone"])
        ranks.add(programs.manual, 1, 3, True)
        results = ranks.results(dead=[1])
    assert results.pop() == ((6, True, [0, 0, 0]), (ALL, 3, 3))
    for result in results[0], results[2]:
        rows = [((6, True, [0, 0, 0]), ALL), ((4, False, [0, 1, 0]), ALL), ((4, True, [0, 0, 0]), [1, 0, 1])]
        assert result == (rows, (6, True, [0, 0, 0]), (ALL, 3, 3))


def test_a_death_at_the_beginning(meeting):
    with meeting.start(programs.hasty, 3) as ranks:
        a, _, b = ranks.results(dead=[1])
    assert a == b == ((ALL, 3, 1), (4, False, [0, 1, 0]), ([1, 0, 1], 3, 2))


def test_sends_after_an_exit(meeting):
    with meeting.start(programs.sends_after_an_exit, 3) as ranks:
        ranks.processes[1].join(20)
        meeting.store.set("gone", "")
        a, _, b = ranks.results(dead=[1])
    good, failed = (True, [0, 0, 0]), (False, [0, 1, 0])
    assert a[:3] == ([failed, good, good], 2, [1, 0, 1]) and b[:2] == ([good, good], 0)
    assert a[3:] == b[3:] == ((2, *failed), (2, *good), ([1, 0, 1], 3, 2)), "collectives still report the same on all ranks"


@pytest.mark.parametrize(("poll", "automatic"), [("mask", True), ("peer", True), ("none", True), ("mask", False)])
def test_a_rank_deactivates_itself(meeting, poll, automatic):
    with meeting.start(programs.deactivates_itself, 3, poll, automatic) as ranks:
        a, b, last = ranks.results()
    whole = 3, True, [0, 0, 0]
    assert a == b == ([(([1, 1, 0], 2, epoch), (2, True, [0, 0, 0]), [0, 1]) for epoch in (2, 4)], whole) and last[1] == whole


# ---- ranks come ----


def test_a_replacement_that_dies_at_once(meeting):
    with meeting.start(programs.short, 3) as ranks:
        ranks.processes[1].join(20)
        ranks.add(programs.short, 1, 3, True)
        a, _, b, _ = ranks.results(dead=[1, 3])
    assert a == b and a[0].status == ProposalStatus.Applied and a[1:] == ((ALL, 3, 3), (4, False, [0, 1, 0]), ([1, 0, 1], 3, 4))


@pytest.mark.parametrize("victim", [0, 2])
def test_a_replacement(meeting, victim):
    with meeting.start(programs.replaced, 3, victim) as ranks:
        ranks.processes[victim].join(20)
        ranks.add(programs.replaced, victim, 3, victim, True)
        *survivors, newcomer = ranks.results(dead=[victim])
    whole = (6, True, [0, 0, 0]), (ALL, 3, 3)
    assert newcomer == (((victim + 1, True, [0, 0, 0]), ([int(r == victim) for r in range(3)], 3)), *whole)
    assert [s for s in survivors if s] == 2 * [(6 - (victim + 1), *whole)]


def test_more_ranks(meeting):
    with meeting.start(programs.grown, 4, 2, 5) as ranks:
        assert ranks.results() == [([2, 4] if r < 2 else [4, 4], 0 if r == 3 else r, ([1, 1, 1, 1, 0], 4, 2)) for r in range(4)]


def test_one_comes_back_and_another_does_not(meeting):
    """The one that is ready waits, and the others go on without it until both can enter."""
    with meeting.start(programs.together, 4) as ranks:
        for victim in 1, 2:
            ranks.processes[victim].join(20)
        ranks.add(programs.together, 1, 4, True)
        meeting.store.wait(["one is ready"])
        ranks.add(programs.together, 2, 4, True)
        assert ranks.results(dead=[1, 2]) == [({2}, 4), None, None, ({2}, 4), 4, 4]


def test_the_same_process_comes_back(meeting):
    with meeting.start(programs.left, 3) as ranks:
        results = ranks.results()
    back = 6, ALL
    assert results == [[(4, [1, 0, 1]), back], [(2, [0, 1, 0]), back], [(4, [1, 0, 1]), back]]


@pytest.mark.parametrize("asks", [False, pytest.param(True, marks=pytest.mark.long)])
def test_who_was_left_out_comes_back(meeting, asks):
    with meeting.start(programs.late, 3, asks) as ranks:
        whole = 6, True, [0, 0, 0]
        others = [6, (4, False, [0, 1, 0]), whole]
        assert ranks.results() == [others, [6, whole], others]


def test_as_sglang_does_it(meeting):
    with meeting.start(programs.serve, 3) as ranks:
        for victim in 0, 2:
            meeting.store.wait([f"died {victim}"])
            ranks.add(programs.serve, victim, 3, True)
        survivor, *others = [rows for rows in ranks.results(dead=[0, 2]) if rows]
    assert len(others) == 2
    for rows in others:
        assert rows == survivor[-len(rows):], "all that are there see the same in each step"
    assert survivor[0][1:] == survivor[-1][1:] == (3, 3, [ALL, ALL]) and {row[1] for row in survivor} > {3}


def test_groups_of_new_ranks(meeting):
    with meeting.start(programs.subgroups, 4) as ranks:
        results = ranks.results()
    for rank, (before, after, last) in enumerate(results):
        pair, ours = ([0, 2], 4) if rank % 2 == 0 else ([1, 3], 6)
        assert before == ([rank + 1, 3] if rank < 2 else [rank + 1, rank + 1])
        assert after == [(ours, ([1, 1], 2)), (10, ([1, 1, 1, 1], 4))], pair
        assert last == 3


def test_one_asks_for_all(meeting):
    with meeting.start(programs.told, 3) as ranks:
        ranks.processes[2].join(20)
        ranks.add(programs.told, 2, 3, True)
        assert ranks.results(dead=[2]) == [3, 3, None, 3]


# ---- installing and configuring ----


def python(code, tmp_path, **env):
    source = pathlib.Path(__file__).parents[1] / "src"
    path = os.pathsep.join([str(tmp_path), str(source)])
    return subprocess.run([sys.executable, "-c", code], env=os.environ | {"PYTHONPATH": path} | env, capture_output=True, text=True, timeout=60)


def test_serry_does_not_load(tmp_path):
    (tmp_path / "serry.py").write_text("raise OSError('libserry.so.0: no such file')")
    p = python("try:\n import mooncake.pg\nexcept ModuleNotFoundError as e:\n print(e.name, e)", tmp_path)
    assert p.stdout.startswith("mooncake ") and "libserry.so.0: no such file" in p.stdout, p.stderr


def test_mooncake_is_installed_too(tmp_path):
    (tmp_path / "mooncake_transfer_engine_cuda13-0.3.14.dist-info").mkdir()
    p = python("import mooncake", tmp_path)
    assert "ImportError" in p.stderr and "serry-mooncake and mooncake-transfer-engine-cuda13 are both installed" in p.stderr


def test_options():
    import torch
    from mooncake.pg import MooncakeBackendOptions as Options

    mirror = torch.zeros(1, dtype=torch.int32)
    assert Options(mirror, True)._active_ranks is mirror, "a tensor with one element is no number"
    assert Options(mirror, True, 1)._capacity == Options(1, False, True, False)._capacity == 1
    for wrong, args in (("contiguous int32", (torch.zeros(2),)), ("at most 1024", (1025,)), ("needs auto_deactivate", (4, False, False, True))):
        with pytest.raises(ValueError, match=wrong):
            Options(*args)


def test_what_importing_registers():
    import torch.distributed as dist

    assert [dist.Backend.backend_capability[name] for name in ("mooncake-cpu", "mooncake")] == [["cpu"], ["cuda"]]
    assert not {"c", "p", "u"} & dist.Backend.default_device_backend_map.keys(), "letters are no devices"
    assert int(ProposalStatus.Applied) == 1


def test_who_was_not_started_is_not_ready(monkeypatch):
    """However long it takes to find out: only who has waited for other members asks for them."""
    from mooncake import _elastic

    monkeypatch.setattr(_elastic, "STOOD", 0)
    group = types.SimpleNamespace(capacity=2, joined=True, _in_vain=0, _catch_up=lambda _: None, deactivated=int, active=0b01,
                                  backend=types.SimpleNamespace(admit=lambda _: 0b01), tell_watchers=lambda: None)
    group.present = lambda: 0b01
    assert [_elastic.Elastic.ready(group, 0b11) for _ in range(3)] == [0b01] * 3
    group.present = lambda: 0b11
    assert [_elastic.Elastic.ready(group, 0b11) for _ in range(2)] == [0b01, 0b11]


def test_environment(monkeypatch):
    from mooncake._options import from_environment

    assert from_environment()._auto_deactivate
    monkeypatch.setenv("MOONCAKE_PG_AUTO_DEACTIVATE_ON_FAILURE", "0")
    with pytest.raises(ValueError, match="needs"):
        from_environment()
    monkeypatch.setenv("MOONCAKE_PG_AUTO_SYNC_ON_FAILURE", "0")
    assert not from_environment()._auto_deactivate
    monkeypatch.setenv("MOONCAKE_PG_AUTO_SYNC_ON_FAILURE", "maybe")
    with pytest.raises(ValueError, match="MOONCAKE_PG_AUTO_SYNC_ON_FAILURE='maybe'"):
        from_environment()
