"""Counts how often gloo's survivors disagree on the outcome of an all_reduce, when one of 4 ranks is killed."""

import argparse
import datetime
import json
import multiprocessing
import os
import random
import sys
import tempfile
import time
from multiprocessing.connection import Connection
from typing import Any

import torch
import torch.distributed as dist

RANKS = 4


def succeeds() -> bool:
    try:
        dist.all_reduce(torch.ones(1024))
    except RuntimeError:
        return False
    return True


def run_rank(rank: int, folder: str, parent: Connection) -> None:
    """Reports how many calls have succeeded before the first failure, and whether the next one does."""
    timeout = datetime.timedelta(seconds=3)
    dist.init_process_group("gloo", f"file://{folder}/store", timeout, RANKS, rank)
    parent.send("ready")
    calls = 0
    while succeeds():
        calls += 1
    parent.send((calls, succeeds()))
    time.sleep(60)  # an exit would be a second failure


def receive(pipe: Connection) -> Any:
    if not pipe.poll(60):
        sys.exit("a rank has not answered for 60 s")
    return pipe.recv()


def trial(victim: int) -> list[tuple[int, bool]]:
    """Returns the reports of the survivors."""
    fork = multiprocessing.get_context("fork")
    readers, writers = zip(*(fork.Pipe() for _ in range(RANKS)), strict=True)
    with tempfile.TemporaryDirectory() as folder:
        ranks = [fork.Process(target=run_rank, args=(r, folder, writers[r]), daemon=True) for r in range(RANKS)]
        for rank in ranks:
            rank.start()
        for reader in readers:
            receive(reader)
        time.sleep(random.uniform(0.1, 0.2))
        ranks[victim].kill()
        reports = [receive(readers[r]) for r in range(RANKS) if r != victim]
        for rank in ranks:
            rank.kill()
            rank.join(60)
    return reports


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog="The result is printed as JSON.")
    parser.add_argument("--trials", type=int, default=40, help="number of kills (default 40)")
    trials = parser.parse_args().trials
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    split = recovered = 0
    for i in range(trials):
        print(f"trial {i + 1} of {trials}", file=sys.stderr)
        calls, next_call = zip(*trial(i % RANKS), strict=True)
        split += len(set(calls)) > 1
        recovered += any(next_call)
    print(json.dumps({"torch": torch.__version__, "trials": trials, "split": split, "recovered": recovered}))


if __name__ == "__main__":
    main()
