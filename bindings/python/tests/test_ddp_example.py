"""examples/torch/ddp_survives.py, as its users start it."""

import collections
import importlib.util
import json
import os
import pathlib
import subprocess
import sys

import pytest

import ranks
from loopback import free_port

ROOT = pathlib.Path(__file__).parents[3]
EXAMPLE = ROOT / "examples" / "torch" / "ddp_survives.py"
LAUNCHER = ROOT / "build" / "serry"

pytestmark = [
    pytest.mark.long,  # it starts Python with torch nine times
    pytest.mark.serry,
    pytest.mark.skipif(importlib.util.find_spec("sklearn") is None, reason="the digits come with scikit-learn"),
    pytest.mark.skipif(importlib.util.find_spec("matplotlib") is None, reason="the example draws with matplotlib"),
    pytest.mark.skipif(not LAUNCHER.exists(), reason="build/serry is missing: 'make build' makes it"),
]


def undisturbed(rank, port, folder):
    """The same training, and nobody dies."""
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
    spec = importlib.util.spec_from_file_location("ddp_survives", EXAMPLE)
    example = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(example)
    example.main(["--steps", "120", "--kill-at", "-1", "--out", folder])


def test_a_death_changes_nothing(tmp_path):
    """The step in which rank 0 died was applied by all survivors or by none, its replacement goes on with the same weights, and the
    network ends as good as if nothing had happened."""
    flags = ["--steps", "120", "--kill-at", "40", "--wait-at", "80", "--digests", "--out", str(tmp_path / "disturbed")]
    command = [LAUNCHER, "run", "-n", "4", "--max-restarts", "1", "--", sys.executable, EXAMPLE, *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as launcher:
        try:
            said, _ = launcher.communicate(timeout=240)
        except subprocess.TimeoutExpired:
            launcher.terminate()  # it ends its ranks
            said, _ = launcher.communicate()
    assert launcher.returncode == 0, said[-4000:]

    result = json.loads((tmp_path / "disturbed" / "result.json").read_text())
    assert result["lost"] == [[40, [0]]] and len(result["back"]) == 1 and result["back"][0][1] == [0]
    back = result["back"][0][0]
    assert 40 <= back <= 80

    steps = {}  # of each process: the numbers of the steps that it applied, in order
    weights = collections.defaultdict(set)  # after each step, on all ranks
    for file in (tmp_path / "disturbed").glob("digests-*"):
        lines = [line.split() for line in file.read_text().splitlines()]
        steps[file.name] = [int(step) for step, _ in lines]
        for step, digest in lines:
            weights[int(step)].add(digest)
    assert sorted(steps.values()) == sorted([[*range(1, 41)], [*range(back + 1, 121)], *[[*range(1, 121)]] * 3])
    assert all(len(digests) == 1 for digests in weights.values()), "ranks differ after a step"
    assert len({digest for digests in weights.values() for digest in digests}) == 120, "a step changed nothing"

    ranks.run(undisturbed, 4, str(free_port()), str(tmp_path / "undisturbed"), group=False, timeout=120)
    calm = json.loads((tmp_path / "undisturbed" / "result.json").read_text())
    assert calm["lost"] == calm["back"] == []
    assert abs(calm["accuracy"] - result["accuracy"]) <= 0.01 and calm["accuracy"] > 0.9
    assert (tmp_path / "disturbed" / "loss.png").stat().st_size > 10_000
