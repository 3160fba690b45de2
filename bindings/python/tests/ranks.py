"""Ranks as processes: what every test here starts them with.

A process costs a fork instead of an import of torch: they come from a server that has imported it (multiprocessing's
forkserver). A function that they run must lie in a module, and gives its result back by pickle.
"""

import contextlib
import faulthandler
import fcntl
import functools
import multiprocessing
import multiprocessing.connection
import multiprocessing.forkserver
import os
import pathlib
import pickle
import signal
import sys
import tempfile
import time
import traceback
from datetime import timedelta
from unittest import mock

BACKEND = "serry"  # the one under test; conftest.py sets it (--backend). Ranks ask torch instead
PRELOAD = ["warm"]  # what the server of warm processes has imported
TIMEOUT = 60.0  # seconds that a test's ranks may take, if it does not say otherwise

_context = multiprocessing.get_context("forkserver")


def long(*values):
    """A case of a parametrized test that runs only with -m long."""
    import pytest

    return pytest.param(*values, marks=pytest.mark.long)


class Failed(AssertionError):
    """Ranks raised, hung, or ended otherwise than they should have."""


def serve():
    """Starts the server of warm processes, if there is none yet. It gets ready beside us."""
    _start(multiprocessing.forkserver, PRELOAD)


def _start(server, modules, **env):
    server.set_forkserver_preload(modules)
    here = os.path.dirname(os.path.abspath(__file__))  # the server looks there for what it imports first
    with mock.patch.dict(os.environ, env, PYTHONPATH=os.pathsep.join(filter(None, [here, os.environ.get("PYTHONPATH")]))):
        server.ensure_running()


@functools.cache
def _server_with(library, module=None):
    """Returns a server whose processes have a library preloaded, which must happen before torch is imported, or a slow module."""
    if library is None and module is None:
        return multiprocessing.forkserver
    server = multiprocessing.forkserver.ForkServer()
    # A simulated kernel runs on any thread, also one that set_num_threads misses, and must round alike on each.
    env = {"LD_PRELOAD": library, "OMP_NUM_THREADS": "1"} if library else {}
    _start(server, [module] if module else ["pytest", "serry.ep"], **env)
    return server


class Ranks:
    """size processes that run f(rank, *args). With a group (the default), torch's default group over the backend is there
    when f begins, and destroyed after it. Leaving the with-block ends whoever is left."""

    def __init__(self, f, size, *args, backend=None, group=True, timeout=TIMEOUT, group_timeout=TIMEOUT, env=None, preload=None):
        serve()
        self.preload = preload
        self.deadline = time.monotonic() + timeout
        self.folder = tempfile.TemporaryDirectory(prefix="ranks-")
        self.init = {"backend": backend or BACKEND, "init_method": f"file://{self.folder.name}/store", "world_size": size,
                     "timeout": timedelta(seconds=group_timeout)} if group else None
        self.env = {"WORLD_SIZE": str(size), **(env or {})}
        self.processes, self.pipes, self.answers = [], [], {}
        try:
            for rank in range(size):
                self.add(f, rank, *args)
        except BaseException:
            self.__exit__()
            raise

    def add(self, f, rank, *args, **env):
        """Starts one more process, as a replacement, say, and returns its number here."""
        here, there = _context.Pipe(duplex=False)
        env = {"RANK": str(rank), "LOCAL_RANK": str(rank), **self.env, **env}
        p = _context.Process(target=_main, args=(there, self._log(len(self.processes)), f, rank, args, self.init, env), name=f"rank {rank}")
        with mock.patch.object(multiprocessing.forkserver, "connect_to_new_process", _server_with(env.get("LD_PRELOAD"), self.preload).connect_to_new_process):
            p.start()
        there.close()
        self.processes.append(p)
        self.pipes.append(here)
        return len(self.processes) - 1

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for p in self.processes:
            if p.is_alive():
                p.kill()
            p.join()
        for pipe in self.pipes:
            pipe.close()
        self.folder.cleanup()

    def signal(self, i, number=signal.SIGKILL):
        os.kill(self.processes[i].pid, number)

    def until(self, condition, dead=()):
        """Waits for something that the ranks do, but for those that are expected to be dead."""
        living = [i for i in range(len(self.processes)) if i not in dead]
        while not condition():
            if time.monotonic() > self.deadline or any(self.processes[i].exitcode or self.pipes[i].poll() for i in living):
                self.results(dead)
                raise Failed("the ranks have ended too early")
            time.sleep(0.01)

    def output(self, i):
        """What a process has printed."""
        return self._log(i).read_text(errors="replace") if self._log(i).exists() else ""

    def results(self, dead=()):
        """What each process returned, in the order in which they were started; None for those that are expected to be dead."""
        __tracebackhide__ = True
        wanted = [i for i in range(len(self.processes)) if i not in dead]
        while missing := [i for i in wanted if i not in self.answers]:
            left = self.deadline - time.monotonic()
            ready = multiprocessing.connection.wait([self.pipes[i] for i in missing], timeout=max(left, 0))
            for i in missing:
                if self.pipes[i] in ready:
                    self.answers[i] = self._answer(i)
                    if self.answers[i][0] != "ok":
                        self.deadline = min(self.deadline, time.monotonic() + 5)  # the others may only wait for this one
                elif not ready:
                    self.answers[i] = "hangs", "not done in time"
                    with contextlib.suppress(ProcessLookupError):
                        self.signal(i, signal.SIGUSR1)  # it prints its stacks
        bad = [i for i in wanted if self.answers[i][0] != "ok"]
        if bad:
            time.sleep(0.5)
            raise Failed("".join(f"\n--- {self.processes[i].name}: {self.answers[i][1]}\n{self.output(i)[-4000:]}" for i in bad))
        return [self.answers[i][1] if i in wanted else None for i in range(len(self.processes))]

    def _log(self, i):
        return pathlib.Path(self.folder.name, f"log{i}")

    def _answer(self, i):
        try:
            return pickle.loads(self.pipes[i].recv_bytes())
        except EOFError:
            self.processes[i].join(5)
            return "dead", f"ended with exit code {self.processes[i].exitcode} and without a result"


def run(f, size, *args, dead=(), **how):
    """The results of f(rank, *args) on size ranks, None for the dead; see Ranks."""
    __tracebackhide__ = True
    with Ranks(f, size, *args, **how) as ranks:
        return ranks.results(dead)


def same_as_gloo(f, size, *args, rtol=0, atol=0, **how):
    """Runs f(rank, *args) over gloo and over the backend under test. It returns tensors and numbers, in lists or dicts, which must
    be the same bits on each rank, or as close as is said."""
    import torch

    want = run(f, size, *args, backend="gloo", **how)
    got = run(f, size, *args, **how)
    torch.testing.assert_close(got, want, rtol=rtol, atol=atol)
    return got


def die_last(victim):
    """Kills the victim once all ranks have called this. Otherwise its death could fail an operation that others are still in."""
    import torch
    import torch.distributed as dist

    if dist.get_rank() != victim:
        dist.isend(torch.zeros(1), victim, tag=99)
        return
    for peer in set(range(dist.get_world_size())) - {victim}:
        dist.recv(torch.zeros(1), peer, tag=99)
    os.kill(os.getpid(), signal.SIGKILL)


def _die_with_the_test():
    """Has the kernel kill this process when the test's process ends, which closes its end of a pipe. That needs no thread."""
    test = multiprocessing.parent_process()
    fcntl.fcntl(test.sentinel, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(test.sentinel, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(test.sentinel, fcntl.F_SETFL, fcntl.fcntl(test.sentinel, fcntl.F_GETFL) | os.O_ASYNC)
    if not test.is_alive():
        os._exit(1)


def _main(pipe, log, f, rank, args, init, env):
    _die_with_the_test()
    with log.open("ab") as file:
        for fd in 1, 2:
            os.dup2(file.fileno(), fd)
    faulthandler.enable(sys.__stderr__)
    faulthandler.register(signal.SIGUSR1, file=sys.__stderr__, all_threads=True)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # also where the tests run in the background
    os.environ.update(env)
    import torch
    import torch.distributed as dist

    if not hasattr(dist, "all_gather_single"):
        import torch_versions

        torch_versions.add_present_names()
    torch.set_num_threads(1)  # as under torchrun: else the ranks' threads get in each other's way
    try:
        if init:
            dist.init_process_group(rank=rank, **init)
        answer = "ok", f(rank, *args)
        if init and dist.is_initialized():
            dist.destroy_process_group()
    except BaseException:
        answer = "error", traceback.format_exc()
    pipe.send_bytes(pickle.dumps(answer))  # not send, which would pass tensors as memory that we share, and we end here
    pipe.close()
