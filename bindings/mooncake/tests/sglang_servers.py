"""Clusters of SGLang servers, and their answers."""

import json
import subprocess
import time
from dataclasses import dataclass, field

import engines
from engines import until
from installs import copy_model, installed, package, variables
from instances import SGLang
from pools import Pool, request

EXAMPLE = engines.ROOT / "examples" / "sglang"
START = 900  # seconds
TOLERANCE = 1e-3  # SGLang's sums depend on which requests share a batch


def environment(*paths):
    """Returns the variables with which SGLang has the plugin and serry-mooncake. PYTHON is its Python."""
    env = variables(*paths, package("serry_sglang"), package("mooncake"))
    return env | {"HF_HUB_OFFLINE": "1", "PYTHON": str(installed("sglang") / "bin/python")}


def new_cluster(folder):
    """Returns a cluster with the guide's models, and compiles the adapter for SGLang's version of torch."""
    env = environment()
    subprocess.run([env["PYTHON"], "-m", "serry._build"], env=env, check=True, timeout=1800)
    return Cluster(folder, copy_model("sglang", folder, EXAMPLE / "make_model.py"), env)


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


class Cluster(Pool):
    """Servers that are killed in the end."""

    def __init__(self, folder, models, env):
        super().__init__(folder)
        self.models, self.env, self.servers = models, env, []

    def serve(self, name, model, flags="", port=None, forked=True, **env):
        log = self.folder / f"{name}.log"
        server = SGLang(self.models / model, flags.split(), log, self.env | env, port, forked=forked)
        server.cluster = self
        self.servers.append(self.enter_context(server))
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
            server.check_running()
