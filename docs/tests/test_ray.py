"""Runs the Ray guide's examples, in a network namespace that has only loopback."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RAY = ROOT / "build" / "ray"

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", autouse=True)
def install_ray() -> None:
    if os.geteuid() != 0:
        pytest.skip("needs root for its namespaces")
    if not (RAY / "ray-2.60.0.dist-info").exists():
        subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", RAY, "ray[train]==2.60.0"], check=True, timeout=1200)


@pytest.mark.parametrize(
    ("example", "expected"),
    [
        ("ray_actors.py", r"(?s)step \d+: rank 0 is back.*all 3 ranks were replaced, and ended together"),
        ("ray_train.py", r"result: .*'backend': 'serry', 'ranks': 2, 'resumed': True"),
    ],
)
def test_example(example: str, expected: str) -> None:
    assert f"python examples/torch/{example}\n" in (ROOT / "docs" / "guides" / "ray.md").read_text()
    with tempfile.TemporaryDirectory() as home:
        Path(home, "ray_bootstrap_config.yaml").write_text("{}")  # with this file, Ray asks no cloud's metadata service where it runs
        environment = os.environ | {"HOME": home, "RAY_TMPDIR": home, "PYTHONPATH": str(RAY), "RAY_USAGE_STATS_ENABLED": "0"}
        environment["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # on any system, Ray then uses loopback without looking for a route
        isolated = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", "sh", "-ec", 'ip link set lo up; "$@"', "sh"]
        command = [*isolated, sys.executable, f"examples/torch/{example}"]
        ran = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=600)
    assert ran.returncode == 0 and re.search(expected, ran.stdout), ran.stdout[-4000:] + ran.stderr[-4000:]
