"""Checks that survivors agree in an interface, whenever ranks die or join.

Five ranks run a Program, and log what each call has returned. Two of them die several times: at a random call inside the Python layers,
shortly after the other one, or while their replacement joins. All ranks must then have logged the same values.

Every token chooses every expert, and rank r contributes 2**r. A sum is therefore the set of its contributors, and is equal on all ranks.
The seed fixes the program and the planned deaths, but not the timing.
"""

import collections
import json
import os
import pathlib
import random
import signal
import sys
import time
from dataclasses import dataclass
from datetime import timedelta

import pytest
import ranks
import serry
import torch
import torch.distributed as dist

SIZE, TOKENS, HIDDEN = 5, 2, 8
TIMEOUT = 120.0  # seconds for a whole run. No rank is ever late by that much, so a timeout never evicts one.
IDS, ONES = torch.arange(SIZE).repeat(TOKENS, 1), torch.ones(TOKENS, SIZE)

#: One seed for the default run, and more for the long one.
SEEDS = pytest.mark.parametrize("seed", [0, *map(ranks.long, range(1, 4))])

_LAYERS = ("/serry/", "/mooncake/", "/deep_ep/", "distributed_c10d")


@dataclass(frozen=True)
class Death:
    """A process kills itself so many calls and returns after the start of one of its steps. Step 0 is its join."""

    step: int
    calls: int


class Program:
    """What each process runs. A subclass defines run, which calls begin at the start of each step and never returns."""

    calls = 250
    """Roughly how many calls and returns inside the Python layers a step has."""
    replaceable = True

    def __init__(self, rank, folder, life, seed, death):
        self.rank, self.replacement, self.seed, self.step = rank, life > 0, seed, -1
        self.store = dist.FileStore(f"{folder}/store", -1)
        self.x = torch.full((TOKENS, HIDDEN), float(1 << rank))
        self.jitter = random.Random(f"{seed} {rank} {life}")
        self._log = os.open(_log_path(folder, rank, life), os.O_WRONLY | os.O_CREAT)
        self._death, self._steps_begun, self._calls_left = death, 0, None
        self._arm()

    def init_process_group(self, backend, options):
        timeout = timedelta(seconds=TIMEOUT)
        dist.init_process_group(backend, store=self.store, rank=self.rank, world_size=SIZE, timeout=timeout, pg_options=options)

    def begin(self, step):
        """Starts a step, and returns a generator of random numbers that is the same on all ranks."""
        self.step = step
        self._steps_begun += 1
        self._arm()
        return random.Random(f"{self.seed} {step}")

    def steps(self):
        """Yields the generator of each step, after a boundary at which replacements join."""
        step = int(serry.joined().attached or 0)
        while True:
            rng = self.begin(step)
            self.log("boundary", serry.boundary(str(step).encode))
            yield rng
            step += 1

    def log(self, name, value):
        os.write(self._log, json.dumps([self.step, name, value]).encode() + b"\n")

    def attempt(self, name, function, *args):
        """Logs the result of a call, or the loss that it raises."""
        try:
            self.log(name, function(*args))
        except (serry.RankLost, serry.SourceLost) as error:
            self.log(name, [type(error).__name__, error.ranks, error.epoch])
        except serry.ep.StepFailed as error:
            if "stale" not in str(error):  # only a handle from before a loss may fail
                raise
            self.log(name, "stale")

    def expert(self, rows):
        """Returns this rank's results for the rows."""
        return torch.full_like(rows, 1 << self.rank)

    def _arm(self):
        if self._death and self._death.step == self._steps_begun:
            self._calls_left = self._death.calls

    def _on_call(self, frame, event, _):
        if event not in ("call", "return") or not any(layer in frame.f_code.co_filename for layer in _LAYERS):
            return
        if self.jitter.random() < 0.002:  # ranks pass the same call at different times
            time.sleep(self.jitter.random() * 0.03)
        if self._calls_left is not None:
            self._calls_left -= 1
            if self._calls_left == 0:
                os.kill(os.getpid(), signal.SIGKILL)


def total(out):
    """Returns the one value that all elements of a result have."""
    assert out.min() == out.max(), f"the tokens of one rank differ: {out}"
    return round(out.flatten()[0].item(), 3)


def sources(rows, count=None):
    """Returns the ranks from which rows have come."""
    return sorted({int(value).bit_length() - 1 for value in rows.view(-1, HIDDEN)[:count, 0].tolist() if value})


def check(program, seed):
    """Runs a Program through the deaths of a seed, and fails if ranks disagree, raise or hang."""
    with ranks.Ranks(None, 0, group=False, timeout=TIMEOUT, env={"WORLD_SIZE": str(SIZE), "SERRY_FR_DIR": "off"}) as processes:
        run = _Run(processes, program, seed)
        logs = run.finish()
    values = collections.defaultdict(dict)
    for process, log in logs.items():
        for step, name, value in log:
            values[step, name][process] = value
    differing = [
        f"step {step}, {name}: {by_process}"
        for (step, name), by_process in sorted(values.items(), key=lambda item: item[0][0])
        if len({json.dumps(value) for value in by_process.values()}) > 1
    ]
    assert not differing, "the processes (rank, life) disagree:\n" + "\n".join(differing[:5])


class _Run:
    """Starts, kills and replaces the processes of one run."""

    def __init__(self, processes, program, seed):
        self.processes, self.program, self.seed = processes, program, seed
        self.folder, self.rng = processes.folder.name, random.Random(f"{program.__name__} {seed}")
        self.victims = self.rng.sample(range(SIZE), 2)
        self.lives = []  # the rank and the life of each process
        self.planned = {rank: [] for rank in range(SIZE)}  # how the next processes of each rank die
        self.dead, self.kill_at = set(), {}  # by the number of the process
        self.last_death = 0  # the furthest step of any rank at that time
        first, second = self.victims
        self.planned[first] = [self._death(self.rng.randint(2, 3))]
        self.planned[second] = ["after the other"]
        if program.replaceable:
            self.planned[first] += ["in its join", self._death(1)]
            self.planned[second] += [self._death(0), self._death(self.rng.randint(1, 4))]
        self.partner = None  # the process that dies shortly after the next death
        for rank in range(SIZE):
            self._start(rank)

    def _death(self, step):
        return Death(step, self.rng.randint(1, self.program.calls if step else 60))

    def _start(self, rank):
        life = sum(r == rank for r, _ in self.lives)
        plan = self.planned[rank][0] if self.planned[rank] else None
        process = self.processes.add(_main, rank, self.program, self.folder, life, self.seed, plan if isinstance(plan, Death) else None)
        self.lives.append((rank, life))
        if plan == "after the other":
            self.partner = process
        elif plan == "in its join":
            self.kill_at[process] = time.monotonic() + self.rng.uniform(0.02, 0.3)

    def finish(self):
        """Waits until every rank has gone on after the last death. Returns what must be equal of each process's log."""
        while True:
            self._kill_and_replace()
            logs = [_read(self.folder, *life) for life in self.lives]
            living = [log for process, log in enumerate(logs) if process not in self.dead]
            if not any(self.planned.values()) and all(log and log[-1][0] >= max(log[0][0], self.last_death) + 3 for log in living):
                break
            if time.monotonic() > self.processes.deadline:
                self.processes.results(self.dead)  # raises, with the stacks of all ranks
            time.sleep(0.02)
        for process in self.dead:  # survivors redo an operation that only a dead rank has completed
            logs[process] = [entry for entry in logs[process] if entry[0] < logs[process][-1][0] - 1]
        return dict(zip(self.lives, logs, strict=True))

    def _kill_and_replace(self):
        for process, (rank, _) in enumerate(list(self.lives)):
            if process in self.dead:
                continue
            if time.monotonic() > self.kill_at.get(process, float("inf")):
                self.processes.processes[process].kill()
            code = self.processes.processes[process].exitcode
            if code is None and not self.processes.pipes[process].poll():
                continue
            self.processes.processes[process].join(5)
            if self.processes.processes[process].exitcode != -signal.SIGKILL or not self.planned[rank]:
                self.processes.results(self.dead)  # raises, with the error of that process
            self._replace(process, rank)

    def _replace(self, process, rank):
        self.dead.add(process)
        self.planned[rank].pop(0)
        self.last_death = max((log[-1][0] for life in self.lives if (log := _read(self.folder, *life))), default=0)
        if self.partner is not None:
            self.kill_at[self.partner], self.partner = time.monotonic() + self.rng.uniform(0, 0.1), None
        if self.program.replaceable:
            self._start(rank)


def _main(rank, program, folder, life, seed, death):
    process = program(rank, folder, life, seed, death)
    sys.setprofile(process._on_call)
    process.run()


def _log_path(folder, rank, life):
    return pathlib.Path(folder, f"{rank}.{life}.jsonl")


def _read(folder, rank, life):
    path = _log_path(folder, rank, life)
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []
