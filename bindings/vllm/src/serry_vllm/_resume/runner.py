"""Restores a resumed request in vLLM's V1 model runner, which keeps a request's output, random generator and thinking budget itself.

The V2 model runner needs nothing: it rebuilds all its state from the scheduler's tokens.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

from .core import output_of


def patch_batch(module: Any) -> None:
    original = module.InputBatch.add_request

    @functools.wraps(original)
    def add_request(self: Any, request: Any, *more: Any, **named: Any) -> Any:
        if not request.output_token_ids:
            request.output_token_ids.extend(output_of(request.sampling_params))
        return original(self, request, *more, **named)

    module.InputBatch.add_request = add_request


def patch_thinking_budget(module: Any) -> None:
    original = module.ThinkingBudgetStateHolder.sync_batch

    @functools.wraps(original)
    def sync_batch(self: Any, batch_update: Any) -> None:
        original(self, batch_update)
        for _, params, _, output in batch_update.added if batch_update and self._state else ():
            if output and len(output) == len(output_of(params)):
                for state in self._state.values():  # the request may have moved to another row
                    if state["output_tok_ids"] is output:
                        _advance_thinking(self, state)

    module.ThinkingBudgetStateHolder.sync_batch = sync_batch


def _advance_thinking(holder: Any, state: dict[str, Any]) -> None:
    """Takes the new state of a thinking budget through the steps that have produced its output, such as those of the closing phrase."""
    output = state["output_tok_ids"]
    seen: list[int] = []
    state["output_tok_ids"] = seen
    longest = max(len(holder.think_start_token_ids), len(holder.think_end_token_ids))
    for token in output:
        # Earlier steps have searched the tokens before. Searching them again would stop the engine for quadratic time.
        state["scan_offset"] = max(state["scan_offset"], len(seen) - longest)
        holder._update_think_state(state)
        seen.append(token)
    state["output_tok_ids"] = output


def patch_runner(module: Any) -> None:
    original = module.GPUModelRunner._update_states

    @functools.wraps(original)
    def _update_states(self: Any, scheduler_output: Any, *more: Any, **named: Any) -> Any:
        result = original(self, scheduler_output, *more, **named)
        for new in scheduler_output.scheduled_new_reqs:
            generator, steps = self.requests[new.req_id].generator, len(output_of(new.sampling_params))
            if generator is not None and steps:
                _advance(generator, steps, functools.partial(_sample, self))
        if self.device.type == "cpu":
            _withhold_generators(self, scheduler_output.num_scheduled_tokens)
        return result

    module.GPUModelRunner._update_states = _update_states


def _sample(runner: Any, generator: Any) -> None:
    logits = torch.zeros(1, runner.input_batch.vocab_size, dtype=torch.float32, device=runner.device)
    runner.sampler.topk_topp_sampler(logits, {0: generator}, None, None)


def _advance(generator: Any, steps: int, sample: Callable[[Any], None]) -> None:
    """Puts a new generator into the state that it has after sampling some tokens. One real step shows what each takes from it."""
    before = generator.clone_state()
    sample(generator)
    if generator.device.type != "cpu":
        generator.set_offset(before.get_offset() + steps * (generator.get_offset() - before.get_offset()))
        return
    torch.randint(2**31, (1,), generator=before)
    if torch.equal(before.get_state(), generator.get_state()):
        torch.randint(2**31, (steps - 1,), generator=generator)
        return
    for _ in range(steps - 1):
        sample(generator)


def _withhold_generators(runner: Any, scheduled: dict[str, int]) -> None:
    """Keeps the sampler from a request's generator until the last chunk of its prefill.

    vLLM would rewind the generator after each earlier chunk. A CPU's generator cannot do that, and the engine would die.
    """
    batch = runner.input_batch
    for request_id, index in batch.req_id_to_index.items():
        state = runner.requests[request_id]
        if state.generator is None:
            continue
        if state.num_computed_tokens + scheduled[request_id] < state.num_tokens:
            batch.generators.pop(index, None)
        else:
            batch.generators[index] = state.generator
