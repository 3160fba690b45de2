"""The engines' plugins notice a process that dumps core."""

import os
import pathlib
import resource
import signal
import subprocess
import sys

import pytest
from _serry_plugin import dumps
from serving_jobs import until

# The kernel takes minutes to skip so many empty pages. 0x4000 is MAP_NORESERVE.
ENGINE = """
import mmap, os, resource, sys
if os.fork():
    sys.exit(os.wait() and 0)
pages = mmap.mmap(-1, 8 << 40, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x4000)
pages[0] = 1
resource.setrlimit(resource.RLIMIT_CORE, (-1, -1))
print("ready", flush=True)
sys.stdin.read()
os.abort()
"""


def test_a_child_that_dumps_core_shows_in_its_parent(tmp_path):
    if set(pathlib.Path("/proc/sys/kernel/core_pattern").read_text()) & set("|/@"):
        pytest.skip("kernel.core_pattern does not name a file in the working directory")
    if resource.getrlimit(resource.RLIMIT_CORE)[1] != resource.RLIM_INFINITY:
        pytest.skip("the size of core files has a hard limit")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", ENGINE], cwd=tmp_path, start_new_session=True, **pipes) as server:
        try:
            if not server.stdout.readline():
                pytest.skip("this machine does not overcommit memory")
            assert not dumps.in_progress(server.pid)
            server.stdin.close()
            until(lambda: dumps.in_progress(server.pid), "the dump")
        finally:
            os.killpg(server.pid, signal.SIGKILL)
    assert not dumps.in_progress(server.pid)
