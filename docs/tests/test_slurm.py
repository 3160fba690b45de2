"""Runs the Slurm guide's example on a real cluster of three nodes in network namespaces."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CLUSTER = ROOT / "scripts" / "slurm-cluster.sh"
BLOCKS = re.findall(r"(?ms)^```sh\n(.*?)^```", (ROOT / "docs" / "guides" / "slurm.md").read_text())

Shell = Callable[[str], str]

pytestmark = pytest.mark.long


@pytest.fixture
def slurm() -> Iterator[Shell]:
    """Returns a function that runs a command on the controller, from the root of the repository."""
    if os.geteuid() != 0 or not shutil.which("apt-get"):
        pytest.skip("needs root on Debian")
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)

        def run(command: str) -> str:
            return subprocess.check_output([CLUSTER, folder, "on", "ctl", "bash", "-ec", command], cwd=ROOT, text=True, timeout=120)

        try:
            subprocess.run([CLUSTER, folder, "up"], check=True, timeout=600)
            yield run
        finally:
            subprocess.run([CLUSTER, folder, "down"], timeout=60)


class Output:
    """A job's output, of which each wait sees only what came after the last action."""

    def __init__(self, path: Path) -> None:
        self.path, self.start = path, 0

    def text(self) -> str:
        return self.path.read_text() if self.path.exists() else ""

    def skip(self) -> None:
        self.start = len(self.text())

    def wait(self, pattern: str) -> re.Match[str]:
        deadline = time.monotonic() + 300
        while not (found := re.search(pattern, self.text()[self.start :])):
            assert time.monotonic() < deadline, f"no {pattern!r} in:\n{self.text()}"
            time.sleep(0.1)
        return found

    def pid(self, rank: int) -> int:
        return int(self.wait(rf"rank {rank} \(pid (\d+)\), step \d+: 3 ranks")[1])


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def test_guide(slurm: Shell) -> None:
    build, submit = BLOCKS[0].splitlines()
    assert BLOCKS[1] in (ROOT / "examples" / "slurm" / "job.sbatch").read_text()
    subprocess.run(build, shell=True, cwd=ROOT, check=True, timeout=1200)
    out, checkpoint = Output(ROOT / "build" / "slurm-1.out"), ROOT / "build" / "checkpoint-1"
    out.path.unlink(missing_ok=True)
    checkpoint.unlink(missing_ok=True)
    assert "job 1" in slurm(submit)
    flags = out.wait(r"--slurm stands for (.*)")[1]

    rank = out.pid(1)
    out.skip()
    os.kill(rank, signal.SIGKILL)
    assert out.pid(1) != rank

    slurm("scancel --signal USR1 1.0")
    warned = int(out.wait(r"saved step (\d+)")[1])

    def replace_node_2() -> None:
        out.wait(r"rank 0 .*: 2 ranks")
        out.skip()
        command = re.sub(r"--nnodes .* --run-id \S+", flags, BLOCKS[2])
        slurm(command.replace("sbatch", "sbatch --output /dev/null"))
        out.wait(r"rank 0 .*: 3 ranks")

    rank = out.pid(2)
    out.skip()
    os.kill(parent_of(rank), signal.SIGKILL)  # the task
    os.kill(rank, signal.SIGKILL)
    replace_node_2()

    out.skip()
    slurm("scontrol requeue 1")
    resumed = int(out.wait(r"(?s)--slurm stands for .*?rank 0 \(pid \d+\), step (\d+): 3 ranks")[1])
    assert resumed == int(checkpoint.read_text()) > warned

    flags = out.wait(r"--slurm stands for (.*)")[1]
    out.pid(2)
    out.skip()
    slurm("scontrol update NodeName=n2 State=DOWN Reason=test")
    replace_node_2()

    slurm("scancel --user root")  # Slurm refuses to change the limit of a job that it has just requeued
    stale = [*(ROOT / "build").glob("slurm-*.out"), *(ROOT / "build").glob("checkpoint-*")]
    for path in stale:
        path.unlink()
    job = slurm(submit.replace("sbatch ", "sbatch --parsable --nodes 2 --time 1 --signal USR2@1 ", 1)).strip()
    out = Output(ROOT / "build" / f"slurm-{job}.out")
    out.wait(r"(?s)DUE TO TIME LIMIT.*rank 0: exit code 0")
    assert int((ROOT / "build" / f"checkpoint-{job}").read_text()) > 0
