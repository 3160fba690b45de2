"""A server dies with its test."""

import pathlib
import subprocess
import sys

import pytest
import sessions
from instances import until

pytestmark = pytest.mark.long

# The server has a child in another process group, as serry-vllm serve has.
TEST = """
import pathlib, sessions, subprocess, sys
server = subprocess.Popen(["bash", "-c", "set -m; sleep 600 & wait"], start_new_session=True)
guard = sessions.Guard(server.pid)
pathlib.Path(sys.argv[1]).write_text(str(server.pid))
server.wait()
"""


def test_a_killed_test_leaves_no_process(tmp_path):
    file = tmp_path / "session"
    with subprocess.Popen([sys.executable, "-c", TEST, file], cwd=pathlib.Path(__file__).parent) as test:
        try:
            session = int(until(lambda: file.exists() and file.read_text(), test.poll, 120))
            until(lambda: len(sessions.members(session)) == 2, lambda: sessions.members(session), 120)
        finally:
            test.kill()
    until(lambda: not sessions.members(session), lambda: sessions.members(session), 120)
