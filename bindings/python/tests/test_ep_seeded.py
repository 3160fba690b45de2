"""Layers with different weights share a buffer, while ranks go wrong in drawn ways and at drawn points, and are replaced.

No rank may get a wrong sum, and the healthy ones must see nothing but a loss, unless the victim fails a step itself.
"""

import contextlib
import itertools
import os
import pickle
import random
import signal
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import ranks
import test_hosts
import torch
import torch.distributed as dist

pytestmark = pytest.mark.serry

SIZE, EXPERTS = 4, 12
KINDS = ["kill", "hang", "uncaught", "caught", "handler", "signal in a wait", "extra step", "missing step"]
ENDINGS = ["exit", "destroy_process_group", "destroy"]
#: The columns of the board, which has a row for each rank. The test writes the last two.
PASSES, FULL_PASSES, FAILED_STEPS, ENDED, TIMEOUT, PAUSE = range(6)


class Fault(NamedTuple):
    kind: str
    layer: int
    point: float  # the share of the step's lines of Python that run before it
    ending: str


class Injected(Exception):
    pass


def board_in(folder: Path) -> Any:
    return np.memmap(folder / "board", np.int64, "r+", shape=(SIZE, PAUSE + 1))


def traced(run: Callable[[], None], at: int, act: Callable[[], None]) -> int:
    """Calls act before a line of run or its callees, and returns the number of lines."""
    lines = itertools.count()

    def trace(frame: Any, event: str, _: Any) -> Any:
        if event == "line" and next(lines) == at:
            act()
        return trace

    sys.settrace(trace)
    try:
        run()
    finally:
        sys.settrace(None)
    return next(lines)


class Worker:
    def __init__(self, rank: int, folder: Path, layers: int) -> None:
        import serry

        self.row, self.order, self.layers = board_in(folder)[rank], folder / f"fault{rank}", layers
        self.buffer = serry.ep.Buffer(num_experts=EXPERTS, replicas=2, on_failure="rerun", strict=True)
        self.random, self.lines, self.active = random.Random(rank), 0, 0
        self.fault: Fault | None = None

    def step(self, layer: int) -> None:
        def experts(rows: torch.Tensor, counts: list[int]) -> torch.Tensor:
            time.sleep(self.row[PAUSE] / 1000)
            held = torch.tensor(self.buffer.local_experts()).repeat_interleave(torch.tensor(counts))
            return rows * (100 * layer + held[:, None] + 1)

        tokens = self.random.randrange(6)
        x, weights = torch.randint(1, 9, (tokens, 8)).float(), torch.randint(1, 4, (tokens, 2)).float()
        ids = torch.randint(EXPERTS, (tokens, 2))
        out, handle = self.buffer.run(x, ids, weights, experts, layer=layer)
        assert torch.equal(out, x * (weights * (100 * layer + ids + 1)).sum(1, keepdim=True)), "a wrong sum"
        self.active = len(handle.active_ranks)

    def faulty_step(self, fault: Fault) -> None:
        def act() -> None:
            if fault.kind in ("caught", "uncaught"):
                raise Injected
            if fault.kind == "hang":
                self.row[ENDED] = 1
                time.sleep(3600)
            signal.raise_signal(signal.SIGKILL if fault.kind == "kill" else signal.SIGTERM)

        if fault.kind == "extra step":
            self.step(fault.layer)
            self.step(fault.layer)
        elif fault.kind != "missing step":
            traced(lambda: self.step(fault.layer), int(fault.point * self.lines), act)
            act()  # this step was shorter

    def run_pass(self, fault: Fault | None = None) -> None:
        import serry

        self.buffer.set_timeout(int(self.row[TIMEOUT]) or None)
        serry.boundary()
        try:
            for layer in range(self.layers):
                if fault and fault.layer == layer:
                    self.faulty_step(fault)
                elif not self.lines:
                    self.lines = traced(lambda: self.step(0), -1, lambda: None)
                else:
                    self.step(layer)
        except serry.ep.StepFailed as error:
            assert error.reason == serry.ep.Reason.FAILED, error
            self.row[FAILED_STEPS] += "experts raised Injected" not in str(error)
            return
        self.row[FULL_PASSES] = self.row[FULL_PASSES] + 1 if self.active == SIZE else 0
        self.row[PASSES] += 1

    def serve(self) -> None:
        while not self.order.exists():
            self.run_pass()
            time.sleep(0.005)
        self.fault = fault = pickle.loads(self.order.read_bytes())
        self.order.unlink()
        if fault.kind == "leave":
            return
        while fault.kind == "signal in a wait":
            self.run_pass()
        with contextlib.suppress(Injected if fault.kind == "caught" else ()):
            self.run_pass(fault)
        for _ in range(3):
            self.run_pass()
        assert fault.kind == "caught", "this rank should have been evicted"


def work(rank: int, folder: Path, layers: int, hosts: list[int]) -> None:
    import serry

    if hosts:
        test_hosts.enter(hosts[rank % len(hosts)])
    torch.manual_seed(rank)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    store = dist.FileStore(f"{folder}/store", -1)
    dist.init_process_group("serry", store=store, rank=rank, world_size=SIZE, timeout=timedelta(minutes=10))
    dist.new_group()  # destroy_process_group must end it without harm
    worker = Worker(rank, folder, layers)
    with contextlib.suppress(Injected, SystemExit, KeyboardInterrupt):
        try:
            worker.serve()
        except serry.Evicted:
            if worker.fault is None:
                raise
    assert worker.fault
    if worker.fault.ending == "exit":
        globals()["kept"] = worker  # as in a program whose buffer is a global
        return
    if worker.fault.ending == "destroy":
        worker.buffer.destroy()
    else:
        dist.destroy_process_group()
    worker.row[ENDED] = 1
    time.sleep(3600)  # the others must not need the end of the process


def inject(job: ranks.Ranks, folder: Path, places: list[int], victim: int, fault: Fault) -> None:
    """Lets a rank go wrong, and returns when the others have gone on without it. places has each rank's process."""
    board, others = board_in(folder), [rank for rank in range(SIZE) if rank != victim]
    process, order = job.processes[places[victim]], folder / f"fault{victim}"
    gone = set(range(len(job.processes))) - {places[rank] for rank in others}

    def await_passes() -> None:
        before = board[others, PASSES].copy()
        job.until(lambda: (board[others, PASSES] >= before + 2).all(), gone)

    board[:, FAILED_STEPS] = 0
    if fault.kind in ("hang", "caught"):  # no other fault may need a timeout
        board[:, TIMEOUT] = 5
        await_passes()
    (folder / "next").write_bytes(pickle.dumps(fault))
    (folder / "next").rename(order)
    if fault.kind == "signal in a wait":
        job.until(lambda: not order.exists(), gone)
        board[others[0], PAUSE] = 600
        time.sleep(0.1 + fault.point / 3)
        os.kill(process.pid, signal.SIGINT if fault.layer % 2 else signal.SIGTERM)
        board[others[0], PAUSE] = 0
    job.until(lambda: board[victim, ENDED] or not process.is_alive(), gone)
    if not board[victim, ENDED] and fault.kind != "kill":
        job.results(set(range(len(job.processes))) - {places[victim]})
    await_passes()
    assert fault.kind == "caught" or not board[others, FAILED_STEPS].any()
    process.kill()
    process.join()
    board[victim], board[:, TIMEOUT] = 0, 0
    await_passes()


@pytest.mark.parametrize(
    ("seed", "hosts", "layers", "kinds"),
    [
        (1, 1, 4, KINDS[::2]),
        (2, 3, 4, KINDS[1::2]),
        ranks.long(3, 1, 58, (KINDS * 7)[:50]),
        ranks.long(4, 3, 58, (KINDS * 7)[-50:]),
    ],
)
def test_a_rank_that_errs_costs_only_itself(seed: int, hosts: int, layers: int, kinds: list[str], tmp_path: Path) -> None:
    draw = random.Random(seed)
    (tmp_path / "board").write_bytes(bytes(8 * SIZE * (PAUSE + 1)))
    board, places = board_in(tmp_path), list(range(SIZE))
    with contextlib.ExitStack() as stack:
        pids = stack.enter_context(test_hosts.created("ipv4", tmp_path, hosts)).pids if hosts > 1 else []
        env = test_hosts.DEFAULTS | {"SERRY_SOCKET_IFNAME": "eth0" if pids else "lo"}
        job = stack.enter_context(ranks.Ranks(work, SIZE, tmp_path, layers, pids, group=False, env=env))

        def await_all() -> None:
            job.deadline = time.monotonic() + 120
            job.until(lambda: (board[:, FULL_PASSES] >= 4).all(), set(range(len(job.processes))) - set(places))

        def replace(victim: int, fault: Fault) -> None:
            print(f"rank {victim}: {fault}", flush=True)
            inject(job, tmp_path, places, victim, fault)
            places[victim] = job.add(work, victim, tmp_path, layers, pids, SERRY_REJOIN="1")
            await_all()

        await_all()
        for kind in draw.sample(kinds, len(kinds)):
            victim = draw.randrange(SIZE)
            if places[victim] != victim:  # evictions in a row would delay its admission more and more
                replace(victim, Fault("leave", 0, 0, "exit"))
            replace(victim, Fault(kind, draw.randrange(layers), draw.random(), draw.choice(ENDINGS)))
