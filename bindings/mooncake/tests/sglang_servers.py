"""SGLang servers as processes, started by examples/sglang/serve.sh, and their answers."""

import contextlib
import importlib.metadata
import importlib.util
import json
import os
import pathlib
import random
import signal
import subprocess
import time
from dataclasses import dataclass, field

import engines
import pytest
from engines import until
from pools import Pool, request

EXAMPLE = engines.ROOT / "examples" / "sglang"
START = 900  # seconds
TOLERANCE = 1e-3  # SGLang's sums depend on which requests share a batch

# SGLang binds its ports long after they were chosen, and derives further ones from some. So they are far apart, and not ephemeral.
PORTS = (port for port in random.sample(range(20000, 30000, 50), 200) if not any(map(engines.listens, range(port, port + 20))))


def environment(folder, *packages):
    """Returns the variables with which serve.sh finds serry, the plugin and further packages. SGLang's environment stays as it is."""
    linked = folder / "packages"
    linked.mkdir()
    paths = [pathlib.Path(importlib.util.find_spec(name).origin).parent for name in ("serry", "_serry_plugin", "serry_sglang", *packages)]
    for path in *paths, importlib.metadata.distribution("serry-sglang")._path:
        (linked / path.name).symlink_to(path)
    env = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}  # SGLang would start far more slowly
    return env | {
        "PYTHONPATH": str(linked),
        "HF_HUB_OFFLINE": "1",
        "PYTHON": str(engines.environment("sglang", "sglang.sh") / "bin/python"),
    }


@dataclass
class Answer:
    """The texts and log-probabilities of all choices. rank is the data-parallel rank that has computed it."""

    texts: dict = field(default_factory=dict)
    logprobs: dict = field(default_factory=dict)
    cached_tokens: int = 0
    rank: int | None = None

    def check(self, want):
        """Returns the largest difference from the reference's log-probabilities, after checking that it is the same answer."""
        assert self.texts == want.texts and want.texts
        gap = max((abs(a - b) for i in want.logprobs for a, b in zip(self.logprobs[i], want.logprobs[i], strict=True)), default=0)
        assert gap <= TOLERANCE
        return gap


def ask(port, body):
    """Sends a completion or a chat."""
    chat = "messages" in body
    body = {"model": "tiny", "max_tokens": 12, "temperature": 0, "logprobs": True if chat else 1} | body
    data = post(port, "/v1/chat/completions" if chat else "/v1/completions", body)
    parts = [json.loads(line[6:]) for line in data.splitlines() if line.startswith(b"data: {")] if body.get("stream") else [data]
    answer = Answer()
    for part in parts:
        answer.cached_tokens += ((part.get("usage") or {}).get("prompt_tokens_details") or {}).get("cached_tokens", 0)
        for choice in part["choices"]:
            i, found = choice["index"], choice.get("logprobs") or {}
            piece = (choice.get("message") or choice["delta"]).get("content") if chat else choice["text"]
            answer.texts[i] = answer.texts.get(i, "") + (piece or "")
            answer.logprobs.setdefault(i, []).extend(found.get("token_logprobs") or [t["logprob"] for t in found.get("content") or []])
    return answer


def generate(port, prompt, rank=None):
    """Sends a prompt to SGLang's own route, which can choose the rank and reports it."""
    sampling = {"temperature": 0, "max_new_tokens": 12}
    data = post(port, "/generate", {"text": prompt, "sampling_params": sampling, "return_logprob": True, "routed_dp_rank": rank})
    meta = data["meta_info"]
    return Answer({0: data["text"]}, {0: [token[0] for token in meta["output_token_logprobs"]]}, rank=meta.get("dp_rank"))


def post(port, path, body, **headers):
    status, data = request(port, "POST", path, body, **{"Content-Type": "application/json"}, **headers)
    assert status == 200, data
    return data


class Server:
    """One sglang.launch_server, with all its processes."""

    def __init__(self, cluster, name, model, flags, env):
        self.cluster, self.port, self.log = cluster, next(PORTS), cluster.folder / f"{name}.log"
        self.url, self.killed = f"http://127.0.0.1:{self.port}", False
        command = [EXAMPLE / "serve.sh", cluster.models / model, str(self.port), *flags.split()]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                command, cwd=cluster.folder, env=cluster.env | env, stdout=log, stderr=log, start_new_session=True
            )
        cluster.callback(self.kill)

    def logged(self, text):
        return text in self.log.read_text(errors="replace")

    def healthy(self):
        with contextlib.suppress(OSError):
            return request(self.port, "GET", "/health")[0] == 200

    def kill(self):
        if not self.killed:
            self.killed = True
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Cluster(Pool):
    """Servers that are killed in the end."""

    def __init__(self, folder, models, env):
        super().__init__(folder)
        self.models, self.env, self.servers = models, env, []

    def serve(self, name, model, flags="", **env):
        self.servers.append(Server(self, name, model, flags, env))
        return self.servers[-1]

    def until(self, condition):
        """Waits for a condition, and fails as soon as a server has ended by itself."""

        def met():
            self.check_running()
            return condition() or time.sleep(0.5)

        until(met, START)

    def wait(self, *servers):
        self.until(lambda: all(server.healthy() for server in servers))

    def check_running(self):
        for server in self.servers:
            if not server.killed and server.process.poll() is not None:
                pytest.fail(f"{server.log} has ended:\n{server.log.read_text(errors='replace')[-5000:]}")
