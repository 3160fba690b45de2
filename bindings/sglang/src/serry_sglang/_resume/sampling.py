"""Decides whether another instance can sample a request's next token as this one would."""

from __future__ import annotations

from typing import Any

import msgspec
from _serry_plugin.features import OFF
from _serry_plugin.identity import digest
from sglang.srt.runtime_context import get_context

_UNRECORDED = (
    "return_hidden_states",
    "return_routed_experts",
    "return_indexer_topk",
    "return_sampling_mask",
    "return_flat_raw_top_logprobs",
)
_GRAMMAR_SETTINGS = ("grammar_backend", "constrained_json_whitespace_pattern", "constrained_json_disable_any_whitespace")


def setting(name: str) -> Any:
    return get_context().config_leaf(name)


def obstacle(request: Any) -> str:
    """Says what cannot be restored of a tokenized request. It returns "" if all can."""
    for name in _UNRECORDED:
        if getattr(request, name):
            return f"it uses {name}"
    reasons = {
        "it uses beam search": (request.sampling_params.beam_width or 1) > 1,
        "it has a custom logit processor": request.custom_logit_processor is not None,
        "its session was in the instance": request.session_params is not None,
        "its prompt has embeddings": request.input_embeds is not None or request.positional_embed_overrides is not None,
        "its model is a diffusion model": setting("dllm_algorithm") is not None,
        "its instance adds watermarks": setting("enable_watermark"),
        "the plugin's feature pair_streams is off in its instance": "pair_streams" in OFF and setting("disaggregation_mode") != "null",
        "SGLang cannot prefill the output of such a prompt for a decoder": setting("disaggregation_mode") != "null"
        and (request.mm_inputs is not None or request.bidir_prefix_len >= 0),
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def settings(request: Any) -> str:
    """Returns a digest of what decides a tokenized request's tokens besides the model, with the instance's defaults."""
    params = request.sampling_params
    used = msgspec.structs.asdict(params) | {"reasoning": [request.require_reasoning, setting("enable_strict_thinking")]}
    del used["max_new_tokens"]  # the scheduler compares the limit
    if params.json_schema or params.regex or params.ebnf or params.structural_tag:
        used["grammar"] = [setting(name) for name in _GRAMMAR_SETTINGS]
    if params.sampling_seed is not None and params.top_k > 1:
        used["seed"] = [setting("speculative_algorithm"), setting("enable_deterministic_inference")]
    return digest(used)
