"""Engines and metadata servers as processes, of serry or of Mooncake itself."""

import ast
import contextlib
import functools
import os
import pathlib
import select
import socket
import subprocess
import sys
import time

from installs import installed
from loopback import free_port

ROOT = pathlib.Path(__file__).parents[3]
PATIENCE = 60


def python(kind):
    return sys.executable if kind == "serry" else str(installed("mooncake") / "bin" / "python")


def until(condition, seconds=PATIENCE):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)
    return result


def listens(port):
    with socket.socket() as s:
        return s.connect_ex(("127.0.0.1", port)) == 0


class Engine:
    """Its methods are those of engine_process.py and of the TransferEngine there."""

    def __init__(self, process, log):
        self.process, self._log, self.name = process, log, None

    def send(self, name, *args):
        self.process.stdin.write(f"{(name, args)!r}\n".encode())
        self.process.stdin.flush()

    def receive(self):
        assert select.select([self.process.stdout], [], [], PATIENCE)[0], f"no answer\n{self.log()}"
        line = self.process.stdout.readline()
        assert line, f"the process has ended\n{self.log()}"
        return ast.literal_eval(line.decode())

    def call(self, name, *args):
        self.send(name, *args)
        return self.receive()

    def __getattr__(self, name):
        return functools.partial(self.call, name)

    def buffer(self, size, seed=None):
        address = self.alloc(size, seed)
        assert self.register_memory(address, size) == 0, self.log()
        return address

    def kill(self):
        self.process.kill()
        self.process.wait()

    def log(self):
        return self._log.read_text(errors="replace")


class Processes(contextlib.ExitStack):
    """Starts processes, and kills them in the end."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.count = folder, 0

    def start(self, kind, *args, **env):
        self.count += 1
        log = self.folder / f"{self.count}-{kind}.log"
        env = os.environ | env | ({} if kind == "serry" else {"PYTHONPATH": "", "MC_TCP_BIND_ADDRESS": "127.0.0.1"})
        with log.open("w") as stderr:
            process = subprocess.Popen([python(kind), *args], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, env=env)
        self.enter_context(process)
        self.callback(process.kill)
        return Engine(process, log)

    def uninitialized(self, kind="serry", **env):
        return self.start(kind, str(pathlib.Path(__file__).with_name("engine_process.py")), **env)

    def engine(self, kind="serry", name="127.0.0.1", metadata="P2PHANDSHAKE", **env):
        e = self.uninitialized(kind, **env)
        assert e.initialize(name, metadata, "tcp", "") == 0, e.log()
        e.name = f"{name.partition(':')[0] if name.count(':') == 1 else name}:{e.get_rpc_port()}" if metadata == "P2PHANDSHAKE" else name
        return e

    def metadata_server(self, kind="serry"):
        port = free_port()
        self.start(kind, "-m", "mooncake.http_metadata_server", "--host", "127.0.0.1", "--port", str(port))
        until(lambda: listens(port))
        return f"http://127.0.0.1:{port}/metadata"
