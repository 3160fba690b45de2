"""Ends the processes that a test has started in a session of their own, even if the test is killed.

As a program, this kills the session in its argument when its input ends.
"""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import time


def processes():
    """Yields the pid, the name, the process group, the session and the CPU seconds of each live process."""
    for pid in filter(str.isdigit, os.listdir("/proc")):
        if found := describe(int(pid)):
            yield found


def describe(pid):
    """Returns one row of processes(), or None once the last thread of the process has ended."""
    with contextlib.suppress(OSError):
        head, _, tail = pathlib.Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
        fields = tail.split()
        if fields[0] not in "ZX" or int(fields[17]) > 1:
            seconds = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
            return pid, head.partition("(")[2], int(fields[2]), int(fields[3]), seconds


def members(session):
    return [pid for pid, _, _, found, _ in processes() if found == session]


class Guard:
    """Kills a session when it is closed, or when this process ends in any way."""

    def __init__(self, session):
        command = [sys.executable, "-IS", __file__, str(session)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    def close(self):
        self._process.stdin.close()
        assert self._process.wait(300) == 0


def main(session):
    sys.stdin.read()
    deadline = time.monotonic() + 120
    while left := members(session):
        assert time.monotonic() < deadline, f"the processes {left} have survived SIGKILL"
        for pid in left:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.02)


if __name__ == "__main__":
    main(int(sys.argv[1]))
