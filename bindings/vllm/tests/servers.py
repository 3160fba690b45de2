"""Real vLLM servers for the long tests, plain and under serry-vllm serve, and their clients."""

import contextlib
import dataclasses
import itertools
import json
import os
import pathlib
import subprocess
import threading
import time
import urllib.request

import pytest
from installs import ROOT, copy_model, location, package, variables
from instances import INSIDE, ONE_THREAD, PATIENCE, VLLM, until
from sessions import Guard, members, processes

VENV = location("vllm")
GRANITE = "ibm-granite/granite-3.1-1b-a400m-instruct"
TOPICS = ["rivers", "the moon", "sorting algorithms", "bread", "the Roman Empire", "volcanoes", "chess", "vaccines"]
PROMPTS = [f"{'Answer briefly and clearly. ' * (i % 3)}Here are three facts about {topic}:\n1." for i, topic in enumerate(TOPICS)]
CORES = [str(core) for core in sorted(os.sched_getaffinity(0))[:2]]
ADMIN_TOKEN = "for the tests"

needs_vllm = pytest.mark.usefixtures("vllm_installed")
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def environment(*paths):
    """Returns the variables with which vLLM has the plugin, and further folders on its path."""
    return variables(*paths, package("serry_vllm"))


def tiny_model(folder, architecture, seed=0):
    flags = "--architecture", architecture, "--seed", str(seed)
    return str(copy_model("vllm", folder / "model", ROOT / "examples/vllm/make_model.py", *flags))


def get(url):
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {ADMIN_TOKEN}"})
    with contextlib.suppress(OSError), direct.open(request, timeout=10) as response:
        return response.read().decode() or "ok"


def post(url):
    request = urllib.request.Request(url, b"", {"Authorization": f"Bearer {ADMIN_TOKEN}"})
    direct.open(request, timeout=PATIENCE).close()


def shared_memory(pids):
    """Returns the inodes of the files in /dev/shm that some processes have mapped."""
    inodes = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            inodes |= {int(line.split()[4]) for line in pathlib.Path(f"/proc/{pid}/maps").read_text().splitlines() if " /dev/shm/" in line}
    return inodes


@contextlib.contextmanager
def plain_server(folder, model, flags, cores, path=(), forked=True):
    """Runs vllm serve, and gives its URL, its log and its process group.

    A server that uses several cores or compiles its model always starts normally.
    """
    forked = forked and cores.isdigit() and "--enforce-eager" in flags
    with VLLM(model, flags, folder / "log", environment(*path), cores=cores, forked=forked) as server:
        server.wait()
        yield server.url, server.log, server.pid


class Launcher:
    """serry-vllm serve, in a session of its own. prefix enters a host.

    With forked, each rank has one thread and forks its two children, so it imports vLLM only once.
    """

    def __init__(self, folder, *arguments, prefix=(), env=None, path=(), forked=False):
        base = environment(INSIDE.with_name("forked_rank"), *path) | ONE_THREAD if forked else environment(*path)
        env = base | (env or {"GLOO_SOCKET_IFNAME": "lo"})
        folder.mkdir(parents=True, exist_ok=True)
        self._log, self.events, self._shared = folder / "log", [], set()
        command = [*prefix, VENV / "bin/python", "-m", "serry_vllm", "serve", "--port", "0", "--json", *map(str, arguments)]
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=log, start_new_session=True)
        self._guard = Guard(self.process.pid)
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
        self._guard.close()

    def log(self):
        return self._log.read_text()[-8000:]

    def left(self):
        return members(self.process.pid)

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
