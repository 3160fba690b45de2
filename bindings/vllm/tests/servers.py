"""Real vLLM servers for the long tests, plain and under serry-vllm serve, and their clients."""

import contextlib
import dataclasses
import importlib.metadata
import importlib.util
import itertools
import json
import os
import pathlib
import signal
import socket
import subprocess
import tempfile
import threading
import time
import urllib.request

import pytest

ROOT = pathlib.Path(__file__).parents[3]
VENV = ROOT / "build" / "vllm"
GRANITE = "ibm-granite/granite-3.1-1b-a400m-instruct"
TOPICS = ["rivers", "the moon", "sorting algorithms", "bread", "the Roman Empire", "volcanoes", "chess", "vaccines"]
PROMPTS = [f"{'Answer briefly and clearly. ' * (i % 3)}Here are three facts about {topic}:\n1." for i, topic in enumerate(TOPICS)]
CORES = [str(core) for core in sorted(os.sched_getaffinity(0))[:2]]
PATIENCE = 1500
ADMIN_TOKEN = "for the tests"

needs_vllm = pytest.mark.skipif(not (VENV / "bin/vllm").exists() or len(CORES) < 2, reason="needs two cores and vLLM (scripts/vllm.sh)")
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def our_packages(folder):
    """Returns a PYTHONPATH with serry and the plugin, so that vLLM's environment stays as it is."""
    folder.mkdir(parents=True)
    packages = [pathlib.Path(importlib.util.find_spec(package).origin).parent for package in ("serry", "_serry_plugin", "serry_vllm")]
    for path in importlib.metadata.distribution("serry-vllm")._path, importlib.util.find_spec("_serry_command").origin, *packages:
        (folder / pathlib.Path(path).name).symlink_to(path)
    return str(folder)


def environment(folder, path=()):
    """path has further folders for PYTHONPATH."""
    env = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}  # vLLM would start far more slowly
    packages = os.pathsep.join([our_packages(folder / "packages"), *map(str, path)])
    return env | {"PYTHONPATH": packages, "VLLM_HOST_IP": "127.0.0.1", "VLLM_NO_USAGE_STATS": "1"}


def tiny_model(folder, architecture, seed=0):
    command = [VENV / "bin/python", ROOT / "examples/vllm/make_model.py", folder / "model"]
    command += ["--architecture", architecture, "--seed", str(seed)]
    subprocess.run(command, check=True, timeout=600, env=environment(folder), capture_output=True)
    return str(folder / "model")


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as s:
        return s.getsockname()[1]


def until(condition, explain, limit=PATIENCE):
    deadline = time.monotonic() + limit
    while not (value := condition()):
        assert time.monotonic() < deadline, explain()
        time.sleep(0.1)
    return value


def get(url):
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {ADMIN_TOKEN}"})
    with contextlib.suppress(OSError), direct.open(request, timeout=10) as response:
        return response.read().decode() or "ok"


def processes():
    """Yields the pid, the name, the process group, the session and the CPU seconds of each live process."""
    for path in pathlib.Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            head, _, tail = path.read_text().rpartition(")")
            f = tail.split()
            if f[0] != "Z":
                seconds = (int(f[11]) + int(f[12])) / os.sysconf("SC_CLK_TCK")
                yield int(path.parent.name), head.partition("(")[2], int(f[2]), int(f[3]), seconds


def shared_memory(pids):
    """Returns the inodes of the files in /dev/shm that some processes have mapped."""
    inodes = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            inodes |= {int(line.split()[4]) for line in pathlib.Path(f"/proc/{pid}/maps").read_text().splitlines() if " /dev/shm/" in line}
    return inodes


@contextlib.contextmanager
def plain_server(folder, model, flags, cores, path=()):
    """Runs vllm serve, and gives its URL, its log and its process group."""
    port, env = free_port(), environment(folder, path)
    url, log = f"http://127.0.0.1:{port}", folder / "log"
    with tempfile.TemporaryDirectory() as sockets, log.open("w") as output:
        env |= {
            "VLLM_CPU_OMP_THREADS_BIND": cores,
            "VLLM_RPC_BASE_PATH": sockets,  # short enough for a socket
            "GLOO_SOCKET_IFNAME": "lo",
            "VLLM_ENGINE_READY_TIMEOUT_S": str(PATIENCE),
        }
        command = [VENV / "bin/vllm", "serve", model, "--host", "127.0.0.1", "--port", str(port), *flags]
        process = subprocess.Popen(command, cwd=folder, env=env, stdout=output, stderr=output, start_new_session=True)
        try:
            until(lambda: process.poll() is not None or get(f"{url}/health"), lambda: log.read_text()[-8000:])
            assert process.poll() is None, log.read_text()[-8000:]
            yield url, log, process.pid
        finally:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(30)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


class Launcher:
    """serry-vllm serve, in a session of its own. prefix enters a host."""

    def __init__(self, folder, *arguments, prefix=(), env=None, path=()):
        env = environment(folder, path) | (env or {"GLOO_SOCKET_IFNAME": "lo"})
        self._log, self.events, self._shared = folder / "log", [], set()
        command = [*prefix, VENV / "bin/python", "-m", "serry_vllm", "serve", "--port", "0", "--json", *map(str, arguments)]
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=log, start_new_session=True)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        for line in self.process.stdout:
            self.events.append(json.loads(line))
            self._shared |= shared_memory(self.left())
            if self.events[-1]["event"] not in ("progress", "stage"):
                print(time.strftime("%T"), self.events[-1]["text"])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(90)
        for pid in self.left():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def log(self):
        return self._log.read_text()[-8000:]

    def left(self):
        return [pid for pid, _, _, session, _ in processes() if session == self.process.pid]

    def wait(self, condition):
        value = until(lambda: condition() or self.process.poll() is not None, self.log)
        assert self.process.poll() is None, self.log()
        return value

    def last(self, event, **fields):
        return next((e for e in reversed(self.events) if e["event"] == event and fields.items() <= e.items()), None)

    @property
    def url(self):
        return self.wait(lambda: self.last("serving"))["url"]

    def rank(self, number, other_than=None):
        """Returns the pid and the URL of a rank, once it is ready."""

        def ready():
            started = self.last("started", rank=number)
            return started and started["pid"] != other_than and self.last("ready", pid=started["pid"])

        return self.wait(ready)

    def process_of(self, number, name):
        group = self.rank(number)["pid"]
        return next(pid for pid, title, pgid, _, _ in processes() if pgid == group and name in title)

    def metric(self, name):
        return sum(float(line.split()[-1]) for line in get(f"{self.url}/metrics").splitlines() if line.startswith(name))

    def end(self):
        """Waits for the launcher, checks that it has left no process and no shared memory, and returns its exit code and its error."""
        code = self.process.wait(PATIENCE)
        self._reader.join(60)
        until(lambda: not self.left(), self.left, 20)
        assert not self._shared & {entry.inode() for entry in os.scandir("/dev/shm")}, os.listdir("/dev/shm")
        return code, (self.last("error") or {}).get("text")


@dataclasses.dataclass
class Answer:
    prompt: str
    chat: bool
    begun: float
    id: str = ""
    text: str = ""
    tokens: list = dataclasses.field(default_factory=list)
    """(token, log-probability)"""
    times: list = dataclasses.field(default_factory=list)
    usage: dict = dataclasses.field(default_factory=dict)

    def gaps(self):
        """Yields the start and the length of each wait between two events."""
        return ((a, b - a) for a, b in itertools.pairwise(self.times))


def stream(url, prompt, tokens, chat=False, begun=None):
    """Returns a greedy answer, after checking that it is whole. begun is called at its first token."""
    body = {"max_tokens": tokens, "temperature": 0, "ignore_eos": True, "stream": True, "stream_options": {"include_usage": True}}
    body |= {"messages": [{"role": "user", "content": prompt}], "logprobs": True} if chat else {"prompt": prompt, "logprobs": 0}
    path = "chat/completions" if chat else "completions"
    request = urllib.request.Request(f"{url}/v1/{path}", json.dumps(body).encode(), {"Content-Type": "application/json"})
    answer, reasons = Answer(prompt, chat, time.monotonic()), []
    with direct.open(request, timeout=PATIENCE) as response:
        answer.id = response.headers.get("X-Request-Id")
        lines = (line[6:].strip() for line in response if line.startswith(b"data: "))
        for event in map(json.loads, iter(lambda: next(lines), b"[DONE]")):
            assert "error" not in event, event
            answer.usage = event.get("usage") or answer.usage
            for choice in event["choices"]:
                reasons += filter(None, [choice.get("finish_reason")])
                answer.text += (choice["delta"].get("content") or "") if chat else choice["text"]
                if found := choice.get("logprobs"):
                    answer.tokens += [(t["token"], t["logprob"]) for t in found.get("content", [])]
                    answer.tokens += zip(found.get("tokens", []), found.get("token_logprobs", []), strict=True)
                    answer.times.append(time.monotonic())
                    if begun and len(answer.times) == 1:
                        begun()
    assert (len(answer.tokens), answer.usage["completion_tokens"], reasons) == (tokens, tokens, ["length"]), answer
    return answer
