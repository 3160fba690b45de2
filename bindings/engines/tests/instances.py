"""Starts real vLLM and SGLang servers for the tests of all packages.

Most of a start is imports, so by default a server is forked from a process that has done them. A fork is
kinder than a real start: servers share a hash seed, plugins meet modules that are already loaded, and
vLLM's worker has one unbound thread and no LD_PRELOAD. A test that could depend on that says forked=False.
"""

import atexit
import contextlib
import http.client
import json
import os
import pathlib
import random
import signal
import socket
import subprocess
import tempfile
import threading
import time

import sessions
from installs import ROOT, installed

INSIDE = pathlib.Path(__file__).with_name("inside")  # modules that run in an engine's Python
PATIENCE = 1500
ONE_THREAD = {"VLLM_CPU_OMP_THREADS_BIND": "nobind", "OMP_NUM_THREADS": "1"}
EAGER_SAMPLER = {"TORCH_COMPILE_DISABLE": "1"}  # vLLM compiles it at each start, even with --enforce-eager

# No import reads these. Servers that differ in any other variable get different fork servers.
READ_LATE = """PYTEST_CURRENT_TEST SGLANG_TCP_STORE_PORT VLLM_MOONCAKE_BOOTSTRAP_PORT
VLLM_NIXL_SIDE_CHANNEL_PORT VLLM_RPC_BASE_PATH SERRY_SGLANG_WEIGHTS""".split()


def until(condition, explain, limit=PATIENCE):
    deadline = time.monotonic() + limit
    while not (value := condition()):
        assert time.monotonic() < deadline, explain()
        time.sleep(0.1)
    return value


def _reserve_ports():
    """Engines bind their ports late, and derive further ones. So these are far apart, and not ephemeral."""
    for first in random.sample(range(20000, 30000, 25), 400):
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0serry-test-ports-{first}")  # against tests that run beside this one
            for port in range(first, first + 25):
                socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            claim.close()
        else:
            atexit.register(claim.close)
            return first
    raise RuntimeError("all ports for engines are taken")


PORTS = iter(_reserve_ports, None)


class ForkServer:
    """A Python that has imported some modules, and runs until this process ends."""

    _running, _lock = {}, threading.Lock()

    def __init__(self, python, modules, env):
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(PATIENCE)
        with theirs:
            command = [python, INSIDE / "fork_server.py", *modules]
            self._process = subprocess.Popen(command, env=env, stdin=theirs, start_new_session=True)
        atexit.register(sessions.Guard(self._process.pid).close)

    @classmethod
    def fork(cls, python, modules, arguments, log, env):
        """Returns the pid of a process like `python -m ARGUMENTS`, which leads a new session."""
        early = {name: value for name, value in env.items() if name not in READ_LATE}
        late = {name: value for name, value in env.items() if name in READ_LATE}
        request = {"arguments": arguments, "log": str(log), "folder": str(log.parent), "variables": late}
        key = python, tuple(modules), frozenset(early.items())
        with cls._lock:
            server = cls._running.pop(key, None) or cls(python, modules, early)
            try:
                server._socket.sendall(json.dumps(request).encode() + b"\n")
                pid = int(server._socket.recv(32))
            except (OSError, ValueError) as error:
                raise RuntimeError(f"the fork server for {modules} has failed: see its stderr") from error
            cls._running[key] = server
        return pid


class Instance:
    """A server with all its processes, which cannot outlive the test. It runs in the folder of its log.

    pid is also its process group. preload names modules that the fork server imports before the engine.
    """

    def __init__(self, engine, arguments, port, log, env, forked=True, preload=()):
        assert forked or not preload
        self.port, self.url, self.log, self.killed = port, f"http://127.0.0.1:{port}", log, False
        self._cleanup = contextlib.ExitStack()
        python, arguments = installed(engine) / "bin/python", list(map(str, arguments))
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("w") as output:
            if forked:
                self.pid = ForkServer.fork(python, [*preload, f"preload_{engine}"], arguments, log, env)
            else:
                options = {"cwd": log.parent, "stdout": output, "stderr": output, "start_new_session": True}
                process = subprocess.Popen([python, "-Pm", *arguments], env=env, **options)
                self._cleanup.callback(process.wait, 60)
                self.pid = process.pid
        self._cleanup.callback(sessions.Guard(self.pid).close)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()

    def logged(self, text):
        return text in self.log.read_text(errors="replace")

    def tail(self):
        return self.log.read_text(errors="replace")[-8000:]

    def running(self):
        return sessions.describe(self.pid) is not None

    def check_running(self):
        assert self.killed or self.running(), f"the server of {self.log} has ended:\n{self.tail()}"

    def healthy(self):
        self.check_running()
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        with contextlib.suppress(OSError), contextlib.closing(connection):
            connection.request("GET", "/health")
            return connection.getresponse().status == 200

    def wait(self):
        until(self.healthy, self.tail)
        return self

    def signal(self, number):
        os.killpg(self.pid, number)

    def kill(self):
        """Returns when all its processes have ended."""
        if not self.killed:
            self.killed = True
            with contextlib.suppress(ProcessLookupError):
                self.signal(signal.SIGKILL)
        self._cleanup.close()


class VLLM(Instance):
    """vllm serve. cores is VLLM_CPU_OMP_THREADS_BIND, and matters only to a normal start."""

    def __init__(self, model, flags, log, env, port=None, cores="nobind", forked=True, preload=()):
        port, sockets = port or next(PORTS), tempfile.TemporaryDirectory()  # short enough for a socket
        env = env | {"VLLM_RPC_BASE_PATH": sockets.name, "VLLM_ENGINE_READY_TIMEOUT_S": str(PATIENCE)}
        env |= {"GLOO_SOCKET_IFNAME": "lo"}
        env |= ONE_THREAD if forked or cores == "nobind" else {"VLLM_CPU_OMP_THREADS_BIND": cores}
        arguments = ["vllm.entrypoints.cli.main", "serve", model, "--host=127.0.0.1", f"--port={port}"]
        super().__init__("vllm", [*arguments, *flags], port, log, env, forked, preload)
        self._cleanup.enter_context(sockets)

    def __exit__(self, *_):
        """Gives it the time to remove its shared memory."""
        if not self.killed:
            os.kill(self.pid, signal.SIGTERM)
            with contextlib.suppress(AssertionError):
                until(lambda: not self.running(), str, 30)
        self.kill()


class SGLang(Instance):
    """sglang.launch_server, with the arguments and the variables that examples/sglang/serve.sh gives it."""

    def __init__(self, model, flags, log, env, port=None, **options):
        port, env = port or next(PORTS), env | {"PYTHON": str(installed("sglang") / "bin/python")}
        dry_run = r"""exec() { env -0; printf '\0%s' "${@:3}"; }; source "$0" """
        command = ["bash", "-c", dry_run, ROOT / "examples/sglang/serve.sh", model, str(port), *flags]
        printed = subprocess.check_output(command, env=env, text=True, timeout=60)
        pairs, arguments = (part.split("\0") for part in printed.split("\0\0", 1))
        env = dict(pair.split("=", 1) for pair in pairs)
        super().__init__("sglang", arguments, port, log, env, **options)
