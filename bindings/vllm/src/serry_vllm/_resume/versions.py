"""Tracks where an engine's weights came from, and tells the API server with each token.

vLLM's weight version is a label that the caller of an update may set or forget, and that two jobs may both use. The engine core therefore
appends the job and the contents of its weights to the label in its outputs. The API server removes both before a route sees them.
"""

from __future__ import annotations

import functools
import os
import re
from dataclasses import dataclass, field
from typing import Any

from _serry_plugin import versions

_CHANGES_WEIGHTS = re.compile(r"(update|load|reset)\w*weight|(start|finish)_weight_update|load_model")
"""Matches vLLM's own calls of the workers, and the names that trainers usually give to those of their worker extensions."""


@dataclass
class Weights(versions.Weights):
    """What an engine core knows of its weights."""

    asked: bool = False
    """The workers have said which version they took from their peers at their start."""
    cached: set[str] = field(default_factory=set)
    """The updates under which requests have run since vLLM's own prefix cache was last reset."""


_weights: dict[int, tuple[Any, Weights]] = {}  # by the id of a ModelConfig, which is kept so that its id stays unique


def of_engine(vllm_config: Any) -> Weights:
    """Call it in the process of the engine core. vLLM copies its VllmConfig and renews the instance_id, but keeps one ModelConfig."""
    model = vllm_config.model_config
    return _weights.setdefault(id(model), (model, Weights()))[1]


async def current(llm: Any) -> str:
    """Returns the version with which an AsyncLLM would compute its next token."""
    return str(await llm.engine_core.call_utility_async("serry_weight_version") or await llm.get_weight_version())


def _uses_serry(engine: Any) -> bool:
    config = engine.vllm_config.weight_transfer_config
    return config is not None and config.backend == "serry"


def _ask_workers(engine: Any, again: bool = False) -> Weights:
    """Learns which version of serry.weights the workers have. Under serry-vllm serve, they take it only after the engine has started."""
    weights = of_engine(engine.vllm_config)
    if (again or not weights.asked) and _uses_serry(engine):
        if origin := engine.model_executor.collective_rpc("serry_weights_origin")[0]:  # they switch together
            weights.job, weights.contents = origin
    weights.asked = True
    return weights


def patch_core(module: Any) -> None:
    core = module.EngineCore
    add, rpc, set_version, attach = core.add_request, core.collective_rpc, core.set_weight_version, core._attach_weight_version
    original_sleep = core.sleep

    @functools.wraps(add)
    def add_request(self: Any, *more: Any, **named: Any) -> Any:
        _ask_workers(self)
        return add(self, *more, **named)

    @functools.wraps(rpc)
    def collective_rpc(self: Any, method: Any, *more: Any, **named: Any) -> Any:
        ours = _uses_serry(self) and method in ("start_weight_update", "update_weights", "finish_weight_update")
        if not ours and _CHANGES_WEIGHTS.search(getattr(method, "__name__", str(method))):
            _ask_workers(self).overwrite()  # first, because a call that fails may have changed a part
        try:
            return rpc(self, method, *more, **named)
        finally:
            if ours and method == "finish_weight_update":
                _ask_workers(self, again=True)

    @functools.wraps(original_sleep)
    def sleep(self: Any, level: int = 1, *more: Any, **named: Any) -> Any:
        if level >= 2:  # that discards the weights
            _ask_workers(self).overwrite()
        return original_sleep(self, level, *more, **named)

    def state(self: Any) -> tuple[bool, str]:
        """Returns whether the engine is paused, and the name of its version. It is too early to ask workers that had no request."""
        weights = of_engine(self.vllm_config)
        return self.is_scheduler_paused(), versions.name(weights.version) if weights.asked or not _uses_serry(self) else ""

    @functools.wraps(set_version)
    def set_weight_version(self: Any, weight_version: str) -> None:
        set_version(self, weight_version)
        of_engine(self.vllm_config).relabel(weight_version)

    @functools.wraps(attach)
    def attach_weight_version(self: Any, outputs: dict[int, Any]) -> None:
        attach(self, outputs)
        if (weights := of_engine(self.vllm_config)).contents:
            for output in outputs.values():
                output.weight_version = weights.version

    core.add_request, core.collective_rpc, core.set_weight_version = add_request, collective_rpc, set_weight_version
    core.sleep, core.serry_state = sleep, state
    core.serry_weight_version = lambda self: _ask_workers(self).version
    if os.environ.get("VLLM_USE_RUST_FRONTEND", "0") == "0":  # that API server has no plugins, and would show what is appended
        core._attach_weight_version = attach_weight_version


def patch_output_processor(module: Any) -> None:
    original = module.RequestState.track_weight_version

    @functools.wraps(original)
    def track_weight_version(self: Any, weight_version: str) -> None:
        if weight_version != self.serry_version:
            self.serry_version, self.serry_first_version = weight_version, self.serry_first_version or weight_version
            original(self, versions.label(weight_version))

    module.RequestState.track_weight_version = track_weight_version
    module.RequestState.serry_version = module.RequestState.serry_first_version = None
