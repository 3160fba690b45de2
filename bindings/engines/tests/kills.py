"""Kills an instance behind serry proxy in the middle of a stream, and compares with an undisturbed answer."""

import contextlib
import json
import re
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import sessions
import wholes
from installs import ROOT, copy_model, package, variables
from instances import INSIDE, PORTS, VLLM, SGLang, until

PATIENCE = 600
WORD = {"type": "string", "pattern": "^[a-z]{30,40}$"}
SCHEMA = {"type": "object", "properties": {"city": WORD}, "required": ["city"], "additionalProperties": False}
FREE = {"max_tokens": 40, "ignore_eos": True}

# These tokens are white space, with which a random model could fill its JSON for ever.
BOUND = {"max_tokens": 120, "logit_bias": dict.fromkeys(["200", "201", "204", "223"], -100)}
TOOL = {"type": "function", "function": {"name": "go", "parameters": SCHEMA, "strict": True}}
REQUESTS = {
    "text": FREE,
    "tool": BOUND | {"tools": [TOOL], "tool_choice": {"type": "function", "function": {"name": "go"}}},
    "schema": BOUND
    | {"response_format": {"type": "json_schema", "json_schema": {"name": "place", "schema": SCHEMA}}},
    "seed": FREE | {"temperature": 1.5, "top_k": 20, "seed": 7},
}
VLLM_FLAGS = """--served-model-name tiny --dtype float32 --enforce-eager --max-model-len 512 --block-size 32
--max-num-seqs 8 --max-num-batched-tokens 64 --kv-cache-memory-bytes 50000000
--enable-auto-tool-choice --tool-call-parser hermes""".split()

direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(url, body=None):
    with direct.open(url, body, timeout=PATIENCE) as response:
        return response.read().decode()


def chat(url, options, answer):
    """Fills the dictionary answer while the stream arrives. Its text includes the arguments of tool calls."""
    body = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "temperature": 0}
    data = json.dumps(body | options | {"stream": True, "stream_options": {"include_usage": True}}).encode()
    request = urllib.request.Request(f"{url}/v1/chat/completions", data, {"Content-Type": "application/json"})
    answer.update(text="", tools=[], ends=[])
    ids = set()
    with direct.open(request, timeout=PATIENCE) as response:
        lines = (line[6:].strip() for line in response if line.startswith(b"data: "))
        for line in lines:
            if line == b"[DONE]":
                assert len(ids) == 1
                return answer
            event = json.loads(line)
            assert "error" not in event, event
            ids.add(event["id"])
            if usage := event.get("usage"):
                answer["usage"] = usage["prompt_tokens"], usage["completion_tokens"]
            for choice in event["choices"]:
                answer["text"] += choice["delta"].get("content") or ""
                answer["ends"] += filter(None, [choice.get("finish_reason")])
                for call in choice["delta"].get("tool_calls") or ():
                    answer["text"] += call["function"].get("arguments") or ""
                    answer["tools"] += filter(None, [call["function"].get("name")])
    raise AssertionError(f"the stream has ended early: {answer}")


class Fleet(contextlib.ExitStack):
    """Two instances behind a proxy. They are killed in turn, and replaced at their ports.

    In flags, {models} is the folder of the models, and {port} is a free port.
    """

    def __init__(self, engine, folder, flags="", model="llama", preload=(), paths=(), **env):
        super().__init__()
        self._engine, self._folder, self._flags, self._model = engine, folder, flags, model
        self._preload, self._starts = [*preload, "position_gate"], 0
        self._env = variables(*paths, package(f"serry_{engine}")) | {"HF_HUB_OFFLINE": "1"} | env
        self._env["SGLANG_NCCL_SO_PATH"] = "absent"  # with tensor parallelism it would use NCCL for CPUs too

    def start(self):
        example = ROOT / "examples/sglang/make_model.py"
        copy_model(self._engine, self._folder, INSIDE / "chat_models.py", uses=[example])
        self.instances = [self._serve(), self._serve()]
        port, self._log = next(PORTS), self._folder / "proxy.log"
        self.url = f"http://127.0.0.1:{port}"
        command = [sys.executable, "-m", "_serry_command", "proxy", "--host=127.0.0.1", f"--port={port}"]
        command += ["--health-timeout=10m", "--stall-timeout=10m"]
        command += [f"--instance={instance.wait().url}" for instance in self.instances]
        with self._log.open("w") as log:
            proxy = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        self.callback(proxy.wait, 60)
        self.callback(sessions.Guard(proxy.pid).close)
        return self

    def _serve(self, port=None):
        self._starts += 1
        kind, flags = (VLLM, VLLM_FLAGS) if self._engine == "vllm" else (SGLang, ["--tool-call-parser=qwen", "--enable-metrics"])
        flags = flags + self._flags.format(models=self._folder, port=next(PORTS)).split()
        model, log = self._folder / self._model, self._folder / f"instance{self._starts}/log"
        return self.enter_context(kind(model, flags, log, self._env, port, preload=self._preload))

    def _until(self, condition):
        until(condition, self._log.read_text, PATIENCE)

    def _ready(self):
        with contextlib.suppress(OSError):
            rows = json.loads(fetch(f"{self.url}/instances"))
            return {(row["ready"], row["plugin"]) for row in rows} == {(True, True)}

    def _continued(self):
        name = 'serry_proxy_interrupted_streams_total{outcome="continued"} '
        return int(fetch(f"{self.url}/metrics").partition(name)[2].split()[0])

    def revive(self):
        """Replaces the instance that was killed, and returns the next victim and the next survivor."""
        self.instances = [self._serve(i.port).wait() if i.killed else i for i in reversed(self.instances)]
        return self.instances

    @contextlib.contextmanager
    def _killing(self, victim, survivor, position, ask):
        """Calls ask in a thread, and yields its future when the victim has come to a position. Then it kills that."""
        self._until(self._ready)
        before = self._continued()
        with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as kill:
            kill.callback(victim.kill)
            victim.log.with_name("next").write_text(str(position))
            victim.log.with_name("next").rename(victim.log.with_name("gate"))
            fetch(f"{self.url}/instances/drain?url={survivor.url}", b"")
            answer = pool.submit(ask)
            self._until(lambda: answer.done() or victim.log.with_name("held").exists())
            fetch(f"{self.url}/instances/resume?url={survivor.url}", b"")
            yield answer
            assert not answer.done(), answer.result()
        answer.result()
        self._until(lambda: self._continued() > before)

    def check_whole(self, tokens=400):
        """Kills an instance near the end of an answer that is not streamed. Returns the tokens that were generated twice."""
        victim, survivor = self.revive()
        path, body = wholes.requests(self._engine, [FREE | {"max_tokens": tokens, "logprobs": True}])[0]
        want, done = wholes.ask(victim.url, path, body), tokens - 20
        position = want[2]["usage"]["prompt_tokens"] + done - 1
        self._until(self._ready)
        before = generated(survivor)
        with self._killing(victim, survivor, position, lambda: wholes.ask(self.url, path, body)) as answer:
            pass
        wholes.assert_equal(answer.result(), want)
        self._until(lambda: generated(survivor) > before)
        return generated(survivor) - before + (self._engine == "sglang") + done - tokens

    def check(self, kind):
        """Kills the instance that serves one of REQUESTS in the middle of its answer."""
        victim, survivor = self.revive()
        want = undisturbed(victim.url, kind)
        position = want["usage"][0] + (60 if kind == "tool" else 24)  # a call takes 40 tokens to begin
        got = {}
        with self._killing(victim, survivor, position, lambda: chat(self.url, REQUESTS[kind], got)) as stream:
            self._until(lambda: stream.done() or got.get("text") or got.get("tools"))
            assert got["text"] != want["text"]
        assert stream.result() == want


def generated(instance):
    """Returns how many tokens an instance has generated. SGLang leaves out the one that ends a prefill."""
    names = r'vllm:generation_tokens_total|sglang:realtime_tokens_total\S*mode="decode"'
    values = re.findall(rf"(?m)^(?:{names})\S* (\S+)$", fetch(f"{instance.url}/metrics"))
    return round(sum(map(float, values)))


def undisturbed(url, kind):
    """Returns an instance's own answer, after checking that the request's options have had their effect."""
    answer = chat(url, REQUESTS[kind], {})
    assert answer["tools"] == (["go"] if kind == "tool" else [])
    if kind in ("tool", "schema"):
        assert re.match(WORD["pattern"], json.loads(answer["text"])["city"])
    if kind == "seed":
        assert chat(url, REQUESTS[kind] | {"seed": 8}, {})["text"] != answer["text"]
    return answer
