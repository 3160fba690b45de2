"""scripted.py MODEL PORT... runs vLLM's API server, detokenizer and parsers before an engine core that says what it is told to.

The text to say is in the prompt, in hexadecimal between double brackets. The header X-App chooses the parsers.
"""

import asyncio
import copy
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
    "glm": ("glm47", "glm47"),
    "kimi": ("kimi_k2", "kimi_k2"),
    "l4py": (None, "llama4_pythonic"),
    "l4json": (None, "llama4_json"),
    "mm2": ("minimax_m2", None),
    "mm2a": ("minimax_m2_append_think", None),
    "granite": ("granite", None),
    "olmo3": ("olmo3", None),
}


class Core:
    """Gives each request one token at a time, once its route has taken the last one. Later choices end earlier."""

    def __init__(self, model):
        self.tokenizer = Tokenizer.from_file(f"{model}/tokenizer.json")
        self.running, self.added, self.states = {}, asyncio.Event(), {}
        self.resources, self.engine_ranks_managed = types.SimpleNamespace(engine_dead=False), [0]

    def encode(self, text):
        return self.tokenizer.encode(text, add_special_tokens=False).ids

    async def add_request_async(self, request):
        if request.abort_immediately:
            return
        prompt, params, turn = list(request.prompt_token_ids), request.sampling_params, self.encode("<|im_start|>assistant\n")
        script = self.encode(bytes.fromhex(re.findall(r"\[\[([0-9a-f]+)\]\]", self.tokenizer.decode(prompt))[-1]).decode())
        script = [*script[: len(script) - 3 * self.states[request.request_id].request_index], EOS]
        resumed = (params.extra_args or {}).get("serry_output", {"tokens": [], "max_tokens": params.max_tokens})
        start = max(i for i in range(len(prompt)) if prompt[i : i + len(turn)] == turn) + len(turn)
        said = prompt[start:] + resumed["tokens"]
        assert said == script[: len(said)], "the engine was given other tokens than it has said"
        room = resumed["max_tokens"] - len(resumed["tokens"])
        self.running[request.request_id] = params, list(enumerate(script))[len(said) :][:room]
        self.added.set()

    async def abort_requests_async(self, ids):
        for request_id in ids:
            self.running.pop(request_id, None)

    async def get_output_async(self):
        while True:
            if not self.running:
                self.added.clear()
                await self.added.wait()
            for _ in range(6):
                await asyncio.sleep(0)
            self.running = {name: request for name, request in self.running.items() if name in self.states}
            if ready := [name for name in self.running if self.states[name].queue.output is None]:
                return EngineCoreOutputs(outputs=[self.step(name) for name in ready])

    def step(self, request_id):
        params, rest = self.running[request_id]
        position, token = rest.pop(0)
        output = EngineCoreOutput(request_id, [token])
        if params.logprobs is not None:
            ids, values = [token, token, *range(100, 120)], [-0.01 * position] * 2 + [-5.0] * 20
            width = params.logprobs + 1
            output.new_logprobs = LogprobsLists(np.array([ids[:width]]), np.array([values[:width]], dtype=np.float32), np.array([1]))
        if not rest:
            output.finish_reason = FinishReason.STOP if token == EOS else FinishReason.LENGTH
            del self.running[request_id]
        return output

    async def get_supported_tasks_async(self):
        return ("generate",)

    def shutdown(self, **_):
        pass

    def get_kv_event_sources(self):
        return []

    def __getattr__(self, name):
        if not name.endswith("_async"):
            raise AttributeError(name)
        return lambda *_, **__: asyncio.sleep(0)


async def main(model, *ports):
    core = Core(model)
    EngineCoreClient.make_async_mp_client = staticmethod(lambda **_: core)
    flags = ["--model", model, "--served-model-name", "m", "--max-model-len", "4096", "--enforce-eager", "--language-model-only"]
    common = make_arg_parser(FlexibleArgumentParser()).parse_args(flags)
    llm = AsyncLLM.from_vllm_config(AsyncEngineArgs.from_cli_args(common).create_engine_config(), disable_log_stats=True)
    core.states, apps = llm.output_processor.request_states, {}
    for name, (reasoning, tools) in PARSERS.items():
        args = copy.deepcopy(common)
        args.enable_auto_tool_choice, args.tool_call_parser = bool(tools), tools
        args.structured_outputs_config.reasoning_parser = reasoning or ""
        apps[name.encode()] = app = build_app(args, ("generate",), llm.model_config)
        await init_app_state(llm, app.state, args, ("generate",))

    async def choose(scope, receive, send):
        await apps[dict(scope["headers"]).get(b"x-app", b"none")](scope, receive, send)

    cutter = Cutter(choose)
    options = {"host": "127.0.0.1", "lifespan": "off", "log_level": "error", "timeout_keep_alive": 600}
    await asyncio.gather(*(uvicorn.Server(uvicorn.Config(cutter, port=int(port), **options)).serve() for port in ports))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
