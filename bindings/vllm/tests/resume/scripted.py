"""scripted.py INSTANCES runs vLLM's API server, detokenizer and parsers before engine cores that say what they are told to.

INSTANCES is a JSON list of objects with the "ports" and the "model" of an instance, and optionally its "flags", its weight "version",
and "capitals", with which it stands for other weights. The text to say is in the prompt, in parts of the form [[HEX*COUNT]].

The header X-App chooses the parsers. X-Fault is one of these:
  abort:N    The engine aborts the last generation of the request's first attempt after N tokens.
  full:N     The first N continuations find the queue full.
  filling:N  For them it fills up once the stream has begun.
  update:N   The weight version of the first attempt's tokens is "updated" from the Nth token on.
  late:N     The first N continuations get their tokens from other weights, whose version the engine has not reported before.
POST /hang stops an engine once a request has 3 tokens, and /wake starts it again.
"""

import asyncio
import collections
import contextvars
import copy
import dataclasses
import json
import re
import sys
import types

import numpy as np
import uvicorn
from cutting import Cutter
from tokenizers import Tokenizer
from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.entrypoints.launchers.api_server.app_state import init_app_state
from vllm.entrypoints.launchers.app import build_app
from vllm.entrypoints.launchers.cli_args import make_arg_parser
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, FinishReason
from vllm.v1.engine.async_llm import AsyncLLM
from vllm.v1.engine.core_client import EngineCoreClient
from vllm.v1.outputs import LogprobsLists

EOS = 2
PARSERS = {  # for reasoning, and for tools
    "none": (None, None),
    "qwen3": ("qwen3", "hermes"),
    "hermes": (None, "hermes"),
    "qwen3c": ("qwen3", "qwen3_coder"),
    "coder": (None, "qwen3_coder"),
    "r1": ("deepseek_r1", "deepseek_v3"),
    "v3": (None, "deepseek_v3"),
    "r1_l4json": ("deepseek_r1", "llama4_json"),
    "glm": ("glm47", "glm47"),
    "kimi": ("kimi_k2", "kimi_k2"),
    "l4py": (None, "llama4_pythonic"),
    "l4json": (None, "llama4_json"),
    "mm2": ("minimax_m2", None),
    "mm2a": ("minimax_m2_append_think", None),
    "granite": ("granite", None),
    "olmo3": ("olmo3", None),
}
FLAGS = "--served-model-name m --max-model-len 4096 --enforce-eager --language-model-only".split()

attempts = collections.Counter()  # by the name in X-Cut
fault = contextvars.ContextVar("fault", default=("", 0))  # of the attempt that is being served


@dataclasses.dataclass
class Running:
    params: object
    rest: collections.deque
    """The positions and tokens that it has yet to say."""
    resumed: bool
    abort_at: int | None
    updated_from: float


class Core:
    """Gives each request one token in each step. Later choices end earlier.

    A resumed request gets all its steps at once, while its route still replays. Other requests get a step when their route has taken the
    last one. vLLM would otherwise merge the steps by chance, and there would be no single undisturbed answer.
    """

    def __init__(self, model, version="default", capitals=False):
        self.tokenizer, self.version, self.capitals = Tokenizer.from_file(f"{model}/tokenizer.json"), version, capitals
        self.running, self.added, self.states = {}, asyncio.Event(), {}
        self.hangs, self.awake = False, asyncio.Event()
        self.awake.set()
        self.resources, self.engine_ranks_managed = types.SimpleNamespace(engine_dead=False), [0]

    def encode(self, text):
        return self.tokenizer.encode(text, add_special_tokens=False).ids

    async def add_request_async(self, request):
        if request.abort_immediately:
            return
        prompt, params, turn = list(request.prompt_token_ids), request.sampling_params, self.encode("<|im_start|>assistant\n")
        kind, number = fault.get()
        parts = re.findall(r"\[\[([0-9a-f]+)\*(\d+)\]\]", self.tokenizer.decode(prompt))
        text = "".join(bytes.fromhex(part).decode() * int(count) for part, count in parts) or "A probe has no script."
        script = self.encode(text.upper() if self.capitals or kind == "late" else text)
        script = [*script[: len(script) - 3 * self.states[request.request_id].request_index], EOS]
        resumed = (params.extra_args or {}).get("serry_output", {"tokens": [], "max_tokens": params.max_tokens})
        start = max((i + len(turn) for i in range(len(prompt)) if prompt[i : i + len(turn)] == turn), default=len(prompt))
        said = prompt[start:] + resumed["tokens"]
        if said != script[: len(said)]:  # a real engine goes on from any tokens
            script = [*said, *self.encode(" Another answer."), EOS]
        rest = collections.deque(list(enumerate(script))[len(said) :][: resumed["max_tokens"] - len(resumed["tokens"])])
        for other in self.running.values() if kind == "abort" else ():
            other.abort_at = None
        updated_from = {"update": number, "late": 0}.get(kind, float("inf"))
        self.running[request.request_id] = Running(params, rest, bool(resumed["tokens"]), number if kind == "abort" else None, updated_from)
        self.added.set()

    async def abort_requests_async(self, ids):
        for request_id in ids:
            self.running.pop(request_id, None)

    async def get_output_async(self):
        while True:
            if not self.running:
                self.added.clear()
                await self.added.wait()
            for _ in range(0 if any(r.resumed for r in self.running.values()) else 6):
                await asyncio.sleep(0)
            if self.hangs and any(r.rest[0][0] >= 3 for r in self.running.values()):
                self.awake.clear()
                await self.awake.wait()
            self.running = {name: request for name, request in self.running.items() if name in self.states}
            if ready := {name: r for name, r in self.running.items() if r.resumed or self.states[name].queue.output is None}:
                version = "updated" if any(r.rest[0][0] >= r.updated_from for r in ready.values()) else self.version
                return EngineCoreOutputs(outputs=[self.step(*request) for request in ready.items()], weight_version=version)

    def step(self, request_id, request):
        position, token = request.rest.popleft()
        if position == request.abort_at:
            del self.running[request_id]
            return EngineCoreOutput(request_id, [], finish_reason=FinishReason.ABORT)
        output = EngineCoreOutput(request_id, [token])
        if request.params.logprobs is not None:
            ids, values = [token, token, *range(100, 120)], [-0.01 * position] * 2 + [-5.0] * 20
            width = request.params.logprobs + 1
            output.new_logprobs = LogprobsLists(np.array([ids[:width]]), np.array([values[:width]], dtype=np.float32), np.array([1]))
        if not request.rest:
            output.finish_reason = FinishReason.STOP if token == EOS else FinishReason.LENGTH
            del self.running[request_id]
        return output

    async def get_supported_tasks_async(self):
        return ("generate",)

    async def get_weight_version_async(self):
        await self.awake.wait()
        return self.version

    async def call_utility_all_async(self, method, *_):
        await self.awake.wait()
        return [False if method == "is_scheduler_paused" else self.version]

    def shutdown(self, **_):
        pass

    def get_kv_event_sources(self):
        return []

    def __getattr__(self, name):
        if not name.endswith("_async"):
            raise AttributeError(name)
        return self.answer_nothing

    async def answer_nothing(self, *_, **__):
        await self.awake.wait()


class Instance:
    """An ASGI application with one engine, and one of vLLM's applications for each choice of parsers."""

    def __init__(self, model, flags=(), **engine):
        self.core = Core(model, **engine)
        EngineCoreClient.make_async_mp_client = staticmethod(lambda **_: self.core)
        self.args = make_arg_parser(FlexibleArgumentParser()).parse_args(["--model", model, *FLAGS, *flags])
        self.llm = AsyncLLM.from_vllm_config(AsyncEngineArgs.from_cli_args(self.args).create_engine_config(), disable_log_stats=True)
        self.core.states, self.apps = self.llm.output_processor.request_states, {}

    async def app(self, name):
        if name not in self.apps:
            args, (reasoning, tools) = copy.deepcopy(self.args), PARSERS[name]
            args.enable_auto_tool_choice, args.tool_call_parser = bool(tools), tools
            args.structured_outputs_config.reasoning_parser = reasoning or ""
            app = build_app(args, ("generate",), self.llm.model_config)
            await init_app_state(self.llm, app.state, args, ("generate",))
            self.apps[name] = app
        return self.apps[name]

    async def __call__(self, scope, receive, send):
        if scope["path"] in ("/hang", "/wake"):
            self.core.hangs = scope["path"] == "/hang"
            self.core.awake.set()
            await send({"type": "http.response.start", "status": 200})
            return await send({"type": "http.response.body"})
        headers = {name.decode(): value.decode() for name, value in scope["headers"]}
        app = await self.app(headers.get("x-app", "none"))
        if "x-fault" not in headers or scope["method"] != "POST":
            return await app(scope, receive, send)
        (kind, number), name = headers["x-fault"].split(":"), headers["x-cut"].partition(":")[0]
        attempts[name] += 1
        if attempts[name] == 1 if kind in ("abort", "update") else 1 < attempts[name] <= int(number) + 1:
            fault.set((kind, int(number)))
        else:
            fault.set(("", 0))
        await self.serve_with_fault(app, scope, receive, send)

    async def serve_with_fault(self, app, scope, receive, send):
        """A full queue has room for no request, so vLLM itself turns them away."""
        limits, kind = self.llm.scheduler_config, fault.get()[0]

        async def sending(message):
            if kind == "filling" and message["type"] == "http.response.start":
                limits.max_num_queued_reqs = 0
            await send(message)

        limits.max_num_queued_reqs = 0 if kind == "full" else None
        try:
            await app(scope, receive, sending)
        finally:
            limits.max_num_queued_reqs = None


async def main(instances):
    options = {"host": "127.0.0.1", "lifespan": "off", "log_level": "error", "timeout_keep_alive": 600}
    servers = []
    for described in instances:
        ports = described.pop("ports")
        instance = Instance(**described)
        await instance.app("none")
        servers += [uvicorn.Server(uvicorn.Config(Cutter(instance), port=port, **options)) for port in ports]
    await asyncio.gather(*(server.serve() for server in servers))


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
