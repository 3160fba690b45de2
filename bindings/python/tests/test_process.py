"""A process that has loaded us is still a process: signals, forks, threads, tools, its end."""

import contextlib
import ctypes
import faulthandler
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import threading
import time

import pytest
import torch
import torch.distributed as dist

import ranks
from loopback import free_port

pytestmark = pytest.mark.serry


def await_file(path):
    while not os.path.exists(path):
        time.sleep(0.01)


def interrupted(rank, folder):
    """Rank 0 gets a Ctrl-C while it waits. The time at which it has the exception; the others, what they are told."""
    if rank == 2:
        await_file(f"{folder}/sent")
        time.sleep(1)
    pathlib.Path(folder, f"waits{rank}").touch()
    try:
        dist.all_reduce(torch.ones(1))
    except KeyboardInterrupt:
        return time.monotonic()
    except dist.DistBackendError as e:
        return str(e)


def test_ctrl_c(tmp_path):
    """Within 200 ms, and the others need not wait for who is gone."""
    took = []
    for i in range(3):  # on busy cores one may take longer
        folder = tmp_path / str(i)
        folder.mkdir()
        with ranks.Ranks(interrupted, 3, str(folder)) as r:
            r.until(lambda: len(list(folder.glob("waits*"))) == 2)
            time.sleep(0.3)
            sent = time.monotonic()
            r.signal(0, signal.SIGINT)
            (folder / "sent").touch()
            at, *told = r.results()
        assert all("rank 0" in t for t in told), told
        took.append(at - sent)
        if took[-1] < 0.2:
            return
    pytest.fail(f"KeyboardInterrupt came after {took} s")


def handled(_rank):
    """A handler that returns does not end the operation."""
    seen = []
    signal.signal(signal.SIGALRM, lambda *_: seen.append(dist.get_rank()))
    if dist.get_rank() == 1:
        time.sleep(0.8)
    else:
        signal.setitimer(signal.ITIMER_REAL, 0.2)
    t = torch.ones(1)
    dist.all_reduce(t)
    return t.item(), seen


def test_signal_handler():
    assert ranks.run(handled, 2) == [(2, [0]), (2, [])]


class Squares(torch.utils.data.Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, i):
        return torch.tensor([float(i * i)])


def loads(_rank):
    """Workers that are forked while groups are there, and end before and after them."""
    total = 0.0
    for _ in range(2):
        for batch in torch.utils.data.DataLoader(Squares(), batch_size=8, num_workers=2, multiprocessing_context="fork"):
            s = batch.sum()
            dist.all_reduce(s)
            total += s.item()
    return total


def test_data_loader():
    assert ranks.run(loads, 2) == [4.0 * sum(i * i for i in range(40))] * 2


def forked(rank):
    """A child of fork that calls a collective is refused at once, and its parent does not notice."""
    dist.barrier()
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        signal.alarm(10)
        try:
            dist.all_reduce(torch.ones(1))
            os.write(write, b"no error")
        except Exception as e:
            os.write(write, f"{type(e).__name__}: {e}".encode())
        os._exit(0)
    os.close(write)
    said = b"".join(iter(lambda: os.read(read, 1000), b"")).decode()
    assert os.waitpid(child, 0)[1] == 0
    t = torch.ones(1)
    dist.all_reduce(t)
    return t.item(), said


def test_forked_child():
    for total, said in ranks.run(forked, 2):
        assert total == 2 and "fork" in said, said


def lingering(rank):
    """Rank 1 dies while a child that it has forked lives on."""
    dist.barrier()
    if rank == 1 and os.fork() == 0:
        time.sleep(5)
        os._exit(0)
    ranks.die_last(1)
    began = time.monotonic()
    try:
        dist.barrier()
    except dist.DistBackendError:
        return time.monotonic() - began


def test_death_is_seen_though_a_child_lives():
    assert ranks.run(lingering, 2, dead=[1])[0] < 2


def aborted(rank):
    """Another thread gives a group up while this one waits in it."""
    group = dist.new_group()
    dist.barrier(group)
    aborted_at = []
    if rank == 0:
        threading.Timer(0.3, lambda: (aborted_at.append(time.monotonic()), group.abort())).start()
    if rank == 2:
        dist.barrier()  # so only the abort can end the others' wait
    began = time.monotonic()
    with pytest.raises(dist.DistBackendError, match="abort"):
        dist.all_reduce(torch.ones(1), group=group)
    ended = time.monotonic()
    if rank != 2:
        dist.barrier()
    t = torch.ones(1)
    dist.all_reduce(t)  # the default group is another one
    return max([began, *aborted_at]), ended, t.item()


def test_abort_from_another_thread():
    results = ranks.run(aborted, 3, group_timeout=3600)
    aborted_at = results[0][0]  # the processes of a host share this clock
    for began, ended, total in results:
        assert ended - max(began, aborted_at) < 0.6 and total == 3


def waits(rank, folder):
    """Rank 0 waits until both stacks have been seen."""
    if rank == 1:
        await_file(f"{folder}/seen")
    else:
        PR_SET_PTRACER, ANY = 0x59616D61, ctypes.c_ulong(-1)
        ctypes.CDLL(None).prctl(PR_SET_PTRACER, ANY, 0, 0, 0)  # py-spy may look, also where only parents may (Ubuntu)
        pathlib.Path(folder, "waits").touch()
    dist.all_reduce(torch.ones(1))


def test_faulthandler_and_py_spy(tmp_path):
    """The Python stack of a process that waits in an operation."""
    with ranks.Ranks(waits, 2, str(tmp_path)) as r:
        r.until((tmp_path / "waits").exists)
        time.sleep(0.3)
        r.signal(0, signal.SIGUSR1)
        r.until(lambda: "in all_reduce" in r.output(0) and "in waits" in r.output(0))
        spy = shutil.which("py-spy", path=os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"])
        if spy:
            dump = subprocess.run([spy, "dump", "--pid", str(r.processes[0].pid)], capture_output=True, text=True, timeout=60)
            assert "all_reduce" in dump.stdout and "waits" in dump.stdout, dump.stderr
        (tmp_path / "seen").touch()
        r.results()


@pytest.mark.skipif(not shutil.which("gdb"), reason="there is no gdb")
def test_gdb(tmp_path):
    """It finds our library in the stack of a process that waits in an operation, which goes on afterwards."""
    with ranks.Ranks(waits, 2, str(tmp_path)) as r:
        def seen():
            command = ["gdb", "-nx", "-batch", "-iex", "set auto-solib-add off", "-p", str(r.processes[0].pid)]  # torch's symbols take long
            gdb = subprocess.run([*command, "-ex", r"sharedlibrary libserry\|libc\.so", "-ex", "bt"], capture_output=True, text=True, timeout=60)
            if "ptrace: Operation not permitted" in gdb.stderr:
                pytest.skip("gdb may not attach here")
            print(gdb.stdout, gdb.stderr)
            return any(line.startswith("#") and "libserry" in line for line in gdb.stdout.splitlines())

        r.until((tmp_path / "waits").exists)
        r.until(seen)
        (tmp_path / "seen").touch()
        r.results()


def crashes(rank, when):
    import serry

    with contextlib.suppress(serry.RankLost):  # rank 0 may leave the barrier and crash before the other has left it
        dist.barrier()
    if rank == 0:
        if when == "after":
            faulthandler.enable(sys.__stderr__)
        ctypes.string_at(8)
    time.sleep(1)


@pytest.mark.parametrize("when", ["before", ranks.long("after")])
def test_crash_elsewhere_is_reported(when):
    """A segmentation fault of other code ends the process as ever, with faulthandler's report; it was on before we were loaded, or after."""
    with ranks.Ranks(crashes, 2, when) as r:
        r.results(dead=[0])
        r.processes[0].join(5)
        assert r.processes[0].exitcode == -signal.SIGSEGV
        assert "Segmentation fault" in r.output(0) and "in crashes" in r.output(0)


SCRIPT = """
import sys, threading, time
import torch, torch.distributed as dist
import serry
dist.init_process_group("serry", init_method="file://" + sys.argv[1], rank=int(sys.argv[2]), world_size=2)
group = dist.new_group()
t = torch.ones(100_000)
dist.all_reduce(t, group=group)
threading.Thread(target=lambda: [time.sleep(0.01) for _ in range(20)]).start()
work = dist.all_reduce(t, async_op=True)
if sys.argv[3] == "waits":
    work.wait()
if sys.argv[3] == "raises":
    raise SystemExit(3)
"""


@pytest.mark.parametrize("how", [ranks.long("waits"), "drops", ranks.long("raises")])
def test_end_without_destroy(how, tmp_path):
    """The interpreter ends in time and without a word, with groups and work left."""
    began = time.monotonic()
    both = [subprocess.Popen([sys.executable, "-c", SCRIPT, tmp_path / "store", str(r), how], stderr=subprocess.PIPE, text=True) for r in range(2)]
    for p in both:
        _, said = p.communicate(timeout=120)
        assert p.returncode == (3 if how == "raises" else 0), said
        assert "serry" not in said and "Fatal" not in said, said
    assert time.monotonic() - began < 100


CRASH = """
import sys
import torch, torch.distributed as dist
import serry
dist.init_process_group("serry", init_method="file://" + sys.argv[1], rank=1, world_size=2)
dist.recv(torch.zeros(1), 0)
raise MemoryError
"""


def beside_a_crash(rank, store):
    import serry

    with subprocess.Popen([sys.executable, "-c", CRASH, store]) as other:
        dist.init_process_group("serry", init_method=f"file://{store}", rank=0, world_size=2)
        dist.isend(torch.zeros(1), 1)
        why = next(e for e in serry.events(60) if e.lost).why
    return other.returncode, why


def test_an_uncaught_exception_is_a_death(tmp_path):
    [(code, why)] = ranks.run(beside_a_crash, 1, str(tmp_path / "store"), group=False, timeout=120)
    assert code == 1 and "left" not in why, why
    assert "rank 1 died" in why or "uncaught MemoryError" in why, why  # the kernel's notice may come before the rank's reason


def destroys_before_the_store(rank, port):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    dist.init_process_group("serry")
    dist.all_reduce(torch.ones(1))
    store = dist.distributed_c10d._get_default_store()
    if rank:
        del store
    began = time.monotonic()
    dist.destroy_process_group()
    if rank:
        return time.monotonic() - began
    time.sleep(1)  # the store lives, so the others must have waited for it


@pytest.mark.serry
def test_destroy_waits_for_the_store_of_rank_0():
    assert min(ranks.run(destroys_before_the_store, 3, free_port(), group=False)[1:]) >= 0.25
