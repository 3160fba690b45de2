"""examples/torch/granite_ep.py with the real model."""

import pathlib
import subprocess
import sys

import pytest

EXAMPLE = pathlib.Path(__file__).parents[3] / "examples/torch/granite_ep.py"


@pytest.mark.long
@pytest.mark.serry
def test_survivors_have_the_same_logits():
    done = subprocess.run([sys.executable, EXAMPLE, "--kill", "0", "--tokens", "6"], capture_output=True, text=True, timeout=1800)
    print(done.stdout)
    assert done.returncode == 0, done.stderr[-8000:]
    assert "The capital of France is Paris" in done.stdout
    assert done.stdout.count("finished with ranks [1, 2]; the logits are bit-identical") == 2
