"""Jobs of the serving loops, as test_serving_rules.py drives them."""

import concurrent.futures
import contextlib
import functools
import json
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request

import ranks
import serving_loops
from loopback import free_port

ROOT = pathlib.Path(__file__).parents[3]
LIMIT = 60


def status(pid):
    return subprocess.run([sys.executable, "-m", "serry", "status", str(pid)], capture_output=True, text=True).stdout


@functools.cache
def program(package):
    path = ROOT / "build/tests" / package.replace("/", "-")
    subprocess.run(["go", "build", "-o", path, f"./{package}"], cwd=ROOT, check=True)
    return path


def until(condition, what):
    end = time.monotonic() + LIMIT
    while not (result := condition()):
        assert time.monotonic() < end, f"waiting for {what}"
        time.sleep(0.02)
    return result


def cpu_seconds(pid):
    return sum(int((task / "schedstat").read_text().split()[0]) for task in pathlib.Path(f"/proc/{pid}/task").iterdir()) / 1e9


class Job(contextlib.ExitStack):
    """kind is "go", "transformers" or "vllm". files exist before the start."""

    def __init__(self, kind, size=6, layers=3, timeout=LIMIT, files=()):
        super().__init__()
        self.kind, self.size, self.layers, self.timeout = kind, size, layers, timeout
        self.folder = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory(prefix="loop")))
        self.pool = self.enter_context(concurrent.futures.ThreadPoolExecutor(size + 2))
        self.python = self.enter_context(ranks.Ranks(None, 0, group=False, preload="warm_transformers"))
        self.processes, self.ports = {}, {}
        self.callback(self._end)
        self.mark(*files)
        for rank in range(size):
            self.start(rank, rejoin=False)

    def start(self, rank, rejoin=True):
        self.ports[rank] = free_port()
        settings = {"FOLDER": self.folder, "WORLD_SIZE": self.size, "LAYERS": self.layers, "TIMEOUT": self.timeout}
        settings |= {"SERRY_REJOIN": int(rejoin), "SERRY_METRICS_ADDR": f"127.0.0.1:{self.ports[rank]}", "LOCAL_RANK": 0}
        env = {name: str(value) for name, value in settings.items()} | {"SERRY_HEARTBEAT_LIMIT": "20s", "SERRY_FR_DIR": "off"}
        if self.kind == "go":
            self.processes[rank] = subprocess.Popen([program("ep/moe/testdata/loop")], env=os.environ | env | {"RANK": str(rank)})
        else:
            self.processes[rank] = self.python.processes[self.python.add(serving_loops.main, rank, self.kind, **env)]

    def _end(self):
        self.kill(*self.processes)
        for number in range(len(self.python.processes)):
            print(f"--- process {number}\n{self.python.output(number)[-3000:]}")

    def mark(self, *names):
        for name in names:
            (self.folder / name).touch()

    def unmark(self, name):
        for file in self.folder.glob(f"{name}.*"):
            file.unlink()

    def exit_code(self, rank):
        process = self.processes[rank]
        return process.poll() if self.kind == "go" else process.exitcode

    def alive(self):
        return [rank for rank in self.processes if self.exit_code(rank) is None]

    def kill(self, *victims, how=signal.SIGKILL):
        pids = [self.processes[rank].pid for rank in set(victims) & set(self.alive())]
        for number in [signal.SIGSTOP, how] if how == signal.SIGKILL else [how]:  # so that they die at once
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        until(lambda: not set(victims) & set(self.alive()), f"the end of ranks {victims}")

    def ask(self, rank, command, number=0):
        """Returns the reply, or None if the rank has ended."""
        path = self.folder / str(self.processes[rank].pid)
        until(lambda: path.exists() or self.exit_code(rank) is not None, f"the start of rank {rank}")
        with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(ConnectionError, json.JSONDecodeError):
            connection.settimeout(LIMIT)
            time.sleep(0.001)  # between its bind and its listen
            connection.connect(str(path))
            connection.sendall(f"{command} {number}\n".encode())
            reply = json.loads(connection.makefile().read())
            assert "WRONG" not in reply.get("error", "")
            return reply
        return None

    def passes(self, *which, chunks=1):
        for rank in which:
            assert self.ask(rank, "pass", chunks) == {}, f"rank {rank}"

    def state(self, rank):
        return self.ask(rank, "state") or {}

    def until_ranks(self, count, condition="settled"):
        """Waits, without a request, until so many ranks agree that they are all, and returns them."""

        def members():
            states = {rank: self.state(rank) for rank in self.alive()}
            found = [rank for rank, state in states.items() if state.get(condition) and state["ranks"] == count]
            return len(found) == count and found

        return until(members, f"{count} ranks that are {condition}")

    @contextlib.contextmanager
    def busy(self, *which, command="busy"):
        """Yields the futures of the replies."""
        before = {rank: self.state(rank)["steps"] for rank in which}
        replies = [self.pool.submit(self.ask, rank, command) for rank in which]
        until(lambda: all(self.state(rank)["steps"] > before[rank] for rank in which), "the first steps")
        try:
            yield replies
        finally:
            self.mark(*(f"rest.{rank}" for rank in which))
            concurrent.futures.wait(replies)
            self.unmark("rest")

    def metric(self, rank, name):
        text = urllib.request.urlopen(f"http://127.0.0.1:{self.ports[rank]}/metrics", timeout=LIMIT).read().decode()
        return sum(float(line.split()[-1]) for line in text.splitlines() if re.match(name, line))

    def missing(self, rank):
        return self.metric(rank, "serry_ep_missing_experts")

    def verdict(self, rank):
        return status(self.processes[rank].pid)

    def cause_outage(self):
        """Returns a survivor, which cannot get the lost experts."""
        self.mark(*(f"unreadable.{rank}" for rank in range(self.size)))
        self.kill(0, 1, 2, 3)
        return 4


class Example(Job):
    """The server of examples/moe. Its workers read the model before they join, and their errors cannot depend on rows."""

    def __init__(self, replaces=True):
        contextlib.ExitStack.__init__(self)
        self.size, self.port = 4, free_port()
        flags = ["--model=embedded", f"--port={self.port}", f"--no-replace={not replaces}".lower()]
        server = self.enter_context(subprocess.Popen([program("examples/moe/cmd/serve"), *flags]))
        self.callback(server.terminate)
        self.workers = []

    def _get(self, path, body=None):
        try:
            return json.load(urllib.request.urlopen(f"http://127.0.0.1:{self.port}{path}", body, LIMIT))
        except (urllib.error.URLError, ConnectionError):
            return {}

    def until_ranks(self, count):
        def members():
            health = self._get("/health")
            self.workers = [w for w in health.get("workers", ()) if w["ready"] and os.path.exists(f"/proc/{w['pid']}")]
            return len(self.workers) == count and health["placement"]["survives_failure"]

        until(members, f"{count} workers")

    def kill(self, *victims):
        for rank in victims:
            os.kill(self.workers[rank]["pid"], signal.SIGKILL)
            until(lambda pid=self.workers[rank]["pid"]: not os.path.exists(f"/proc/{pid}"), "the end of a worker")

    def passes(self, *_):
        assert self._get("/v1/completions", json.dumps({"prompt": "a", "max_tokens": 2}).encode())["choices"]

    def is_ready(self):
        return bool(self._get("/health"))

    def verdict(self, rank):
        return status(self.workers[rank]["pid"])
