"""Gives a resumed request its output in the engine core. The scheduler then treats it like one that it has preempted."""

from __future__ import annotations

import copy
import functools
from concurrent.futures import Future
from typing import Any

from _serry_plugin.state import check_output

OUTPUT = "serry_output"
"""The key in a request's extra_args under which its output travels from the API server to the engine core and the workers."""


def with_output(params: Any, tokens: list[int]) -> Any:
    """Returns sampling parameters that carry a continuation's output. On a prefiller it has none."""
    params = copy.copy(params)
    params.extra_args = (params.extra_args or {}) | {OUTPUT: {"tokens": tokens, "max_tokens": params.max_tokens}}
    if not tokens:
        return params
    # An engine core without the plugin would start the answer again. It fails a request without max_tokens instead.
    params.max_tokens = None
    # These were replayed. The scheduler cannot take them from a step that ends the prompt but samples nothing.
    if params.prompt_logprobs is not None:
        params.prompt_logprobs, params.skip_reading_prefix_cache = None, False  # which vLLM has derived from them
    return params


def output_of(params: Any) -> list[int]:
    """Returns the output that sampling parameters carry."""
    carried = params is not None and (params.extra_args or {}).get(OUTPUT)
    return carried["tokens"] if carried else []


def patch_core(module: Any) -> None:
    original = module.EngineCore.preprocess_add_request

    @functools.wraps(original)
    def preprocess_add_request(self: Any, request: Any, *more: Any, **named: Any) -> Any:
        """An exception here fails only this request."""
        params = request.sampling_params
        if tokens := output_of(params):
            params.max_tokens = params.extra_args[OUTPUT]["max_tokens"]
        result = original(self, request, *more, **named)
        if tokens:
            resumed, model = result[0], self.vllm_config.model_config
            check_output(tokens, model.get_vocab_size(), min(params.max_tokens, model.max_model_len - resumed.num_prompt_tokens) - 1)
            resumed.append_output_token_ids(tokens)
            resumed.prefill_stats = None  # with them, the scheduler asserts that the prefix cache had no more than the prompt
            if resumed.use_structured_output:
                _advance_grammar(self.structured_output_manager, resumed, type(resumed).from_engine_core_request(request, None), tokens)
        return result

    module.EngineCore.preprocess_add_request = preprocess_add_request


def _advance_grammar(manager: Any, resumed: Any, fresh: Any, tokens: list[int]) -> None:
    """Makes a request wait until its grammar has accepted its output.

    Where reasoning ends and the grammar begins depends on the tokens before each one. So they are added one at a time to fresh,
    a copy of the request without output.
    """
    structured = resumed.structured_output_request
    advanced: Future[Any] = Future()

    def advance(compiled: Future[Any]) -> None:
        try:
            scratch = fresh.structured_output_request
            scratch.grammar = compiled.result()
            for token in tokens:
                fresh.append_output_token_ids(token)
                if not manager.accept_tokens(fresh, [token]):
                    raise ValueError(f"the grammar of request {resumed.request_id} rejects the output with which it was resumed")
            structured.reasoning_ended, structured.reasoner = scratch.reasoning_ended, scratch.reasoner
            advanced.set_result(scratch.grammar)
        except Exception as error:  # the scheduler fails the request
            advanced.set_exception(error)

    compiling, structured.grammar = structured._grammar, advanced
    compiling.add_done_callback(advance)
