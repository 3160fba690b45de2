"""libtransfer_engine.so as the serry package installs it, under a C program that makes its consumers' calls."""

import os
import pathlib
import re
import signal
import subprocess

import engines
import pytest
from engines import PATIENCE, until
from mooncake import _variables
from mooncake._library import serry_file

BYTES = 1500 * 1000


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    root = serry_file("libserry.so.0").with_name("mooncake-root")
    source, binary = pathlib.Path(__file__).with_name("c_consumers.c"), tmp_path_factory.mktemp("c") / "c_consumers"
    flags = ["-std=c2x", "-Wall", "-Wextra", "-Werror", f"-I{root}/include", f"-L{root}/lib", f"-Wl,-rpath,{root}/lib"]
    subprocess.run(["gcc", source, "-o", binary, *flags, "-ltransfer_engine"], check=True)
    return binary


@pytest.fixture
def start(tmp_path):
    with engines.Processes(tmp_path) as processes:
        yield processes


def launch(start, *command, **env):
    process = start.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | env))
    start.callback(process.kill)
    return process


@pytest.mark.parametrize("links", ["auto", "tcp"])
def test_alone(program, links):
    done = subprocess.run([program, "alone"], env=os.environ | {"SERRY_LINKS": links}, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr
    for reason in ("not registered", "opcode 7", "77 is no result of openSegment", "the notification is not sent", "needs a buffer of"):
        assert reason in done.stderr


def test_ignored_variables_get_one_warning(program):
    env = dict.fromkeys(_variables.ENGINE, " ") | {"MC_SLICE_SIZE": "secret", "MC_MT": "1", "MC_SID": "1", "MC_RETRY_CNT": ""}
    done = subprocess.run([program, "alone"], env=os.environ | env, capture_output=True, text=True, timeout=PATIENCE)
    assert re.findall(r"ignoring the variable (\w+)", done.stderr) == ["MC_SLICE_SIZE", "MC_MT"] and "secret" not in done.stderr


@pytest.mark.parametrize("kind", ["serry", pytest.param("mooncake", marks=pytest.mark.long)])
def test_with_a_peer(program, start, kind):
    peer = start.engine(kind)
    buffer = peer.buffer(BYTES)
    c = launch(start, program, "peer", peer.name, str(buffer))
    name, address = c.stdout.readline().split()
    got = []
    until(lambda: got.extend(peer.notifications()) or len(got) == 3)
    assert got == [("tensorrt", "written"), ("tensorrt", "c3luYw=="), ("nixl", "read")]
    assert peer.notified_write(name, buffer, int(address), BYTES, "peer", "done") == 0, peer.log()
    assert c.wait(PATIENCE) == 0


@pytest.mark.long
@pytest.mark.parametrize("kind", ["serry", "mooncake"])
def test_a_timeout_is_a_failure(program, start, kind):
    peer = start.engine(kind)
    c = launch(start, program, "stopped", peer.name, str(peer.buffer(BYTES)), MC_TRANSFER_TIMEOUT="5")
    assert c.stdout.readline() == "open\n"
    peer.process.send_signal(signal.SIGSTOP)
    os.waitpid(peer.process.pid, os.WUNTRACED)
    c.communicate("\n", PATIENCE)
    assert c.returncode == 0
