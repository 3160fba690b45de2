"""The private parts of vLLM that resuming relies on, and a check of them that reads vLLM's source without importing it."""

from __future__ import annotations

import ast
import functools
import pathlib
from typing import NamedTuple

VERSIONS = "0.32 to 0.36"

PATCHES = {
    "vllm.entrypoints.launchers.app": "server.patch_app",
    "vllm.v1.engine.async_llm": "frontend.patch_generate",
    "vllm.v1.engine.output_processor": "frontend.patch_output_processor",
    "vllm.v1.engine.core": "core.patch_core",
    "vllm.v1.worker.gpu_input_batch": "runner.patch_batch",
    "vllm.v1.worker.gpu_model_runner": "runner.patch_runner",
}
"""For each module of vLLM, the function of this package that patches it."""


class Hook(NamedTuple):
    file: str
    name: str
    """A function, a class, or a class and its method."""
    parameters: str = ""
    """The first parameters of the function."""
    uses: str = ""
    """Names and attributes that its code must mention."""


_OUTPUTS = "v1/engine/output_processor.py"
_GRAMMARS = "v1/structured_output/__init__.py"
_V1_RUNNER = "v1/worker/gpu_model_runner.py"

_HOOKS = (
    Hook("entrypoints/launchers/app.py", "build_app", uses="init_entrypoints_middleware"),
    Hook("entrypoints/serve/middleware/register.py", "init_entrypoints_middleware", "args app"),
    Hook("entrypoints/generate/api_router.py", "init_generate_state", uses="openai_serving_responses"),
    Hook("entrypoints/openai/responses/serving.py", "OpenAIServingResponses.responses_full_generator", uses="response_store"),
    Hook("v1/engine/async_llm.py", "AsyncLLM.generate", "self prompt sampling_params request_id", "add_request get_nowait"),
    Hook("v1/engine/async_llm.py", "AsyncLLM._add_request", uses="output_processor add_request add_request_async"),
    Hook(_OUTPUTS, "OutputProcessor.add_request", "self request prompt parent_req request_index queue", "request_states external_req_id"),
    Hook(_OUTPUTS, "OutputProcessor.process_outputs", "self engine_core_outputs", "queue request_outputs is_prefilling tracing_enabled"),
    Hook(_OUTPUTS, "RequestState._new_completion_output", uses="logprobs_processor logprobs"),
    Hook("v1/engine/__init__.py", "EngineCoreRequest", uses="abort_immediately external_req_id sampling_params"),
    Hook("v1/engine/core.py", "EngineCore.preprocess_add_request", "self request", "from_engine_core_request grammar_init"),
    Hook("v1/request.py", "Request.__init__", uses="max_tokens prefill_stats structured_output_request"),
    Hook("v1/request.py", "Request.from_engine_core_request", "cls request block_hasher"),
    Hook("v1/request.py", "Request.append_output_token_ids", "self token_ids", "update_block_hashes"),
    Hook(_GRAMMARS, "StructuredOutputManager.accept_tokens", "self request new_token_ids", "grammar reasoning_ended"),
    Hook("v1/structured_output/request.py", "StructuredOutputRequest", uses="_grammar reasoning_ended reasoner Future"),
    # The V2 model runner takes a new request's output from the scheduler, and derives its random numbers from the position.
    Hook("v1/worker/gpu/model_runner.py", "GPUModelRunner.add_requests", uses="prefill_token_ids prompt_len"),
    Hook("v1/worker/gpu/sample/gumbel.py", "gumbel_sample", uses="seed pos"),
)

_V1_HOOKS = (
    Hook(_V1_RUNNER, "GPUModelRunner._update_states", "self scheduler_output", "scheduled_new_reqs generator input_batch add_request"),
    Hook("v1/worker/gpu_input_batch.py", "InputBatch.add_request", "self request", "output_token_ids generators"),
    Hook("v1/sample/sampler.py", "Sampler.sample", uses="topk_topp_sampler generators"),
)


def change(root: pathlib.Path) -> str:
    """Says how the package vllm in a folder differs from what the plugin needs. It returns "" if it does not."""
    parse = functools.cache(lambda file: ast.parse((root / file).read_bytes()))
    for hook in _HOOKS + (_V1_HOOKS if (root / _V1_RUNNER).exists() else ()):
        if not (root / hook.file).exists():
            return f"{hook.file} is missing"
        if found := _change(hook, parse(hook.file)):
            return f"{hook.name} in {hook.file} {found}"
    return ""


def _change(hook: Hook, module: ast.Module) -> str:
    node: ast.AST = module
    for name in hook.name.split("."):
        named = [child for child in ast.iter_child_nodes(node) if getattr(child, "name", None) == name]
        if not named:
            return "is missing"
        node = named[-1]
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        parameters, wanted = [a.arg for a in node.args.args], hook.parameters.split()
        if parameters[: len(wanted)] != wanted:
            return f"has the parameters {', '.join(parameters)}"
    mentioned = {getattr(n, "id", None) or getattr(n, "attr", None) for n in ast.walk(node)}
    gone = set(hook.uses.split()) - mentioned
    return f"no longer uses {', '.join(sorted(gone))}" if gone else ""
