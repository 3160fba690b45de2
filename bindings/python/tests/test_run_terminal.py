"""serry run on a terminal, and its end after a loss, with real Python ranks."""

import os
import pty
import select
import subprocess
import sys
import time

import pytest

pytestmark = pytest.mark.serry

RUN = [sys.executable, "-m", "serry", "run"]


class Shell:
    """An interactive shell with job control, on a terminal of its own."""

    def __init__(self, folder):
        self.fd, terminal = pty.openpty()
        command = ["setsid", "--ctty", "--wait", "bash", "--norc", "-i"]
        env = os.environ | {"HISTFILE": os.devnull}
        self.process = subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, cwd=folder, env=env)
        os.close(terminal)

    def type(self, line, answer):
        os.write(self.fd, f"{line}\n".encode())
        text, end = "", time.monotonic() + 120
        while answer not in text:
            assert select.select([self.fd], [], [], max(end - time.monotonic(), 0))[0], text
            text += os.read(self.fd, 4096).decode(errors="replace")


def test_only_a_foreground_terminal_reaches_the_ranks(tmp_path):
    (tmp_path / "debug.py").write_text("import os\nif os.environ['RANK'] == '0':\n    breakpoint()\n    pass\n")
    (tmp_path / "read.py").write_text("import sys\nprint('read', len(sys.stdin.read()), 'bytes')\n")
    shell, run = Shell(tmp_path), " ".join(RUN)
    try:
        shell.type(f"{run} -n 2 debug.py; echo code=$?", "(Pdb) ")
        shell.type("p 1111 * 1111", "1234321")
        shell.type("c", "code=0")
        shell.type(f"{run} read.py & wait", "read 0 bytes")
        shell.type(f"echo text | {run} read.py", "read 0 bytes")
    finally:
        os.close(shell.fd)
        shell.process.wait(60)


LATE = """
import os, time, serry, torch.distributed as dist
serry.join(serry.Options(on_failure="continue"))
if dist.get_rank():
    os._exit(7)
dist.barrier()
while {waits} and not serry.waiting():
    time.sleep(0.05)
dist.destroy_process_group()
time.sleep(5)
"""


@pytest.mark.parametrize("waits", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_replacement_that_comes_too_late_ends_quietly(waits, tmp_path):
    (program := tmp_path / "late.py").write_text(LATE.format(waits=waits))
    job = subprocess.run([*RUN, "-n", "2", "--max-restarts", "3", program], capture_output=True, text=True, timeout=240)
    assert job.returncode == 7 and job.stderr.count("before a replacement could join") == 1, job.stderr
    assert "Traceback" not in job.stderr and "new world" not in job.stderr


VICTIM = """
import atexit, sys, time
atexit.register(lambda: rank and time.sleep(3))
import serry, torch.distributed as dist
serry.join(serry.Options(on_failure="stop"))
if rank := dist.get_rank():
    sys.exit(7)
dist.barrier()
"""


def test_the_summary_names_the_cause(tmp_path):
    (program := tmp_path / "victim.py").write_text(VICTIM)
    job = subprocess.run([*RUN, "-n", "2", program], capture_output=True, text=True, timeout=240)
    assert job.returncode == 7 and "rank 0: exit code 1" in job.stderr and "the first failure: rank 1" in job.stderr, job.stderr
