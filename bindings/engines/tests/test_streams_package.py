"""Real vLLM and SGLang with only serry-streams, and without Go, g++ or libserry."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from installs import ROOT
from kills import Fleet, until

pytestmark = pytest.mark.long


def without_compilers(folder):
    """Returns a PATH with the system's other programs."""
    folder.mkdir()
    for program in Path("/usr/bin").iterdir():
        if not any(word in program.name for word in ("++", "gcc", "clang")) and program.name not in ("cc", "go"):
            (folder / program.name).symlink_to(program)
    return str(folder)


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_the_drill_passes_and_a_stream_survives(engine, tmp_path):
    target, path = tmp_path / "installed", without_compilers(tmp_path / "bin")
    install = [sys.executable, "-m", "pip", "install", "--target", target, ROOT / "bindings/streams"]
    subprocess.run(install, env=os.environ | {"PATH": path}, check=True, timeout=600)
    with Fleet(engine, tmp_path, PYTHONPATH=str(target), PATH=path) as fleet:
        fleet.start()
        status = [sys.executable, "-m", "_serry_command", "status", fleet.url]
        until(lambda: subprocess.run(status, capture_output=True, timeout=600).returncode == 0, str, 600)
        subprocess.run([sys.executable, "-m", "_serry_command", "drill", fleet.url], check=True, timeout=900)
        for instance in fleet.instances:
            assert "libserry" not in Path(f"/proc/{instance.pid}/maps").read_text()
        fleet.check("text")
