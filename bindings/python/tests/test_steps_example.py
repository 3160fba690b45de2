"""examples/torch/steps.py, as the README shows it, but for the kill."""

import os
import pathlib
import runpy
import subprocess
import sys

import pytest

import ranks
from loopback import free_port

EXAMPLE = pathlib.Path(__file__).parents[3] / "examples/torch/steps.py"


def example(rank):
    runpy.run_path(str(EXAMPLE), run_name="__main__")
    return os.getpid()


@pytest.mark.serry
def test_steps_in_warm_processes():
    with ranks.Ranks(example, 2, group=False, env={"STEPS": "20", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}) as r:
        for rank, pid in enumerate(r.results()):
            assert r.output(rank) == f"step 0: 2 ranks, pid {pid}\n"


@pytest.mark.long
@pytest.mark.serry
def test_steps():
    about = dict(os.environ, STEPS="20", WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()))
    ranks = [
        subprocess.Popen([sys.executable, EXAMPLE], env=dict(about, RANK=str(r)), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        for r in range(2)
    ]
    try:
        for r in ranks:
            said, _ = r.communicate(timeout=180)  # importing torch takes most of it
            assert r.returncode == 0, said
            assert said == f"step 0: 2 ranks, pid {r.pid}\n"
    finally:
        for r in ranks:
            r.kill()
