"""Decides whether another instance can sample a request's next token as this one would.

Penalties, min_tokens, bad_words and repetition_detection follow from the output, which a resumed request has. core.py restores
grammars, and runner.py seeds and thinking budgets. This module covers the rest.
"""

from __future__ import annotations

import functools
import importlib.metadata
from typing import Any

from _serry_plugin.features import OFF
from _serry_plugin.identity import digest


def is_seeded(params: Any) -> bool:
    return bool(params.sampling_type.name == "RANDOM_SEED")


def obstacle(config: Any, params: Any) -> str:
    """Says which state of the sampler cannot be restored. It returns "" if all can."""
    if is_seeded(params) and config.speculative_config is not None:
        return "the state of its seed cannot be restored under speculative decoding"
    if getattr(config.model_config, "is_diffusion", False):
        return "its model is a diffusion model"
    for feature, field in ("grammars", "structured_outputs"), ("thinking_budgets", "thinking_token_budget"):
        if feature in OFF and getattr(params, field) is not None:
            return f"the plugin's feature {feature} is off in its instance"
    named = [p if isinstance(p, str) else f"{p.__module__}:{p.__qualname__}" for p in config.model_config.logits_processors or ()]
    for name in *named, *_installed_processors():
        if not name.startswith("vllm."):  # vLLM's own keep nothing that does not follow from the tokens
            return f"the state of the custom logits processor {name} cannot be restored"
    return ""


@functools.cache
def _installed_processors() -> list[str]:
    return [entry.value for entry in importlib.metadata.entry_points(group="vllm.logits_processors")]


def settings(config: Any, params: Any) -> str:
    """Returns a digest of the instance's settings that change this request's tokens and are not part of the model's identity."""
    used: dict[str, object] = {}
    if config.speculative_config is not None and not uses_v2_runner(config) and (params.logit_bias or params.min_p):
        used["ignores logit_bias and min_p"] = True
    if params.structured_outputs is not None and "grammars" not in OFF:
        grammars = config.structured_outputs_config
        used["grammar"] = grammars.disable_any_whitespace, grammars.disable_additional_properties, grammars.enable_in_reasoning
    if params.thinking_token_budget is not None and (reasoning := config.reasoning_config):
        used["thinking"] = reasoning.reasoning_start_token_ids, reasoning.reasoning_end_token_ids
    if params.watermarking:
        used["watermark"] = True
    return digest(used)


def uses_v2_runner(config: Any) -> bool:
    return bool(getattr(config, "use_v2_model_runner", True))  # from vLLM 0.34 on there is no other
