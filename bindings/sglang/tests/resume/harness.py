"""An SGLang plugin for the tests. Streams can be cut as cutting.py describes.

With the variable SCRIPTED, the model says the text that its prompt has in parts of the form [[HEX*COUNT]], and the header X-App chooses
the parsers. The scheduler, the sampler, the detokenizer and the routes are SGLang's, and no step waits for a route.
"""

import os
import re
import time

import fields
from _serry_plugin.imports import patch_on_import
from cutting import Cutter

PARSERS = {  # for reasoning, and for tools
    "none": (None, None),
    "qwen3": ("qwen3", "qwen"),
    "hermes": (None, "hermes"),
    "qwen3c": ("qwen3", "qwen3_coder"),
    "coder": (None, "qwen3_coder"),
    "r1": ("deepseek-r1", "deepseekv3"),
    "v3": (None, "deepseekv3"),
    "r1_l4json": ("deepseek-r1", "llama3"),
    "glm": ("glm45", "glm47"),
    "kimi": ("kimi_k2", "kimi_k2"),
    "l4py": (None, "pythonic"),
    "l4json": (None, "llama3"),
}


def register():
    patches = {"sglang.srt.entrypoints.http_server": "harness.patch_app"}
    patches["sglang.srt.managers.tokenizer_manager"] = "harness.patch_dumps"
    patches["sglang.srt.managers.scheduler"] = "harness.patch_queue"
    if "SCRIPTED" in os.environ:
        patches["sglang.srt.managers.scheduler"] = "harness.patch_scheduler"
    patch_on_import("resume", patches)


def patch_queue(module):
    add = module.Scheduler._add_request_to_queue

    def add_and_dump(scheduler, req, *more, **named):
        add(scheduler, req, *more, **named)
        fields.dump(req, req.output_ids)

    module.Scheduler._add_request_to_queue = add_and_dump


def patch_dumps(module):
    """Makes the dumps after a crash slow, as they are on GPUs."""
    module.collect_scheduler_processes = lambda *_, **__: time.sleep(65)


def patch_app(module):
    inner, chosen = module.app.router.middleware_stack, "none"

    async def choosing(scope, receive, send):
        nonlocal chosen
        name = dict(scope.get("headers", ())).get(b"x-app", chosen.encode()).decode()
        if name != chosen:
            chosen = name
            choose_parsers(module, *PARSERS[name])
        await inner(scope, receive, send)

    module.app.router.middleware_stack = choosing
    if module.app.middleware_stack is None:  # a tokenizer worker has started by now
        module.app.add_middleware(Cutter)  # outside the plugin, so that it also cuts between a note and its event


def choose_parsers(module, reasoning, tools):
    state, managers = module.app.state, module.get_global_state()
    managers.tokenizer_manager.record_config_updates("test", reasoning_parser=reasoning, tool_call_parser=tools)
    for name in "openai_serving_chat", "openai_serving_responses":
        setattr(state, name, type(getattr(state, name))(managers.tokenizer_manager, managers.template_manager))
    state.anthropic_serving = type(state.anthropic_serving)(state.openai_serving_chat)


def patch_scheduler(module):
    import torch
    from sglang.srt.layers.logits_processor import LogitsProcessorOutput
    from sglang.srt.models.llama import LlamaForCausalLM

    run_batch, running = module.Scheduler.run_batch, []

    def run(scheduler, batch, *more, **named):
        running[:] = [next_token(scheduler.tokenizer, req) for req in batch.reqs]
        return run_batch(scheduler, batch, *more, **named)

    def forward(model, *_, **__):
        logits = torch.full((len(running), model.config.vocab_size), -1000.0)
        for row, (token, position) in enumerate(running):
            logits[row, 100:103] = torch.tensor([-200.0, -210.0, -220.0]) - position
            logits[row, token] = 0
        return LogitsProcessorOutput(next_token_logits=logits)

    module.Scheduler.run_batch, LlamaForCausalLM.forward = run, forward


def next_token(tokenizer, req):
    if not hasattr(req, "script"):
        parts = re.findall(r"\[\[([0-9a-f]+)\*(\d+)\]\]", tokenizer.decode(req.origin_input_ids))
        text = "".join(bytes.fromhex(part).decode() * int(count) for part, count in parts)
        req.script = [*tokenizer.encode(text, add_special_tokens=False), tokenizer.eos_token_id]
        if req.output_ids.tolist() != req.script[: len(req.output_ids)]:  # a real model goes on from any tokens
            req.script = [*req.output_ids, *tokenizer.encode(" Another answer."), tokenizer.eos_token_id]
    position = min(len(req.output_ids), len(req.script) - 1)
    return req.script[position], position
