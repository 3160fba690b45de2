"""Gives a resumed request its output in the scheduler, which then treats it like one that it has retracted.

Penalties and min_new_tokens follow from the output, and a seed's numbers from the position. The grammar, the count of reasoning
tokens and the weight versions are restored here.
"""

from __future__ import annotations

import array
import dataclasses
import functools
import hashlib
import itertools
import math
import sys
from typing import Any

from _serry_plugin.state import Prompt, Starts, check_generation, check_input, check_model, check_output
from sglang.srt.utils.weight_versions import WeightVersionEvent, compute_weight_version_spans

from .._loaded.record import WEIGHTS
from . import messages

_ARRIVALS = itertools.count()


@dataclasses.dataclass
class _Recorded:
    """Is the attribute serry of a recorded request."""

    prompt: Prompt
    reported: str | None = None
    """The weight version of the last report."""
    awaits_prefiller: bool = False
    """The proxy has asked a prefiller for the KV blocks of the prompt and the output."""


def patch_scheduler(module: Any) -> None:
    original = module.Scheduler._add_request_to_queue

    @functools.wraps(original)
    def _add_request_to_queue(self: Any, req: Any, *more: Any, **named: Any) -> Any:
        """A request first gets here with its final prompt and limit, and with its compiled grammar."""
        if messages.has_order(params := req.sampling_params):
            req.sampling_params = messages.with_order(params, None)
            try:
                if req.to_finish is None and not req.finished():
                    _obey(self, req, messages.order_of(params))
            except (ValueError, TypeError) as error:
                req.set_finish_with_abort(messages.REFUSED + str(error))
        return original(self, req, *more, **named)

    module.Scheduler._add_request_to_queue = _add_request_to_queue
    module.Req.serry, module.Req.serry_arrival = None, math.inf


def _obey(scheduler: Any, req: Any, order: messages.Order) -> None:
    """Raises ValueError if this instance must not continue the request."""
    role, params = scheduler.disaggregation_mode.value, req.sampling_params
    media = _digest(req.origin_input_ids) if req.multimodal_inputs else ""  # SGLang fills a picture's tokens with its hash
    prompt = Prompt(_digest(req.origin_input_ids_unpadded), media, order.sampling, params.max_new_tokens)
    if order.earlier_model or order.tokens:
        req.serry_arrival = next(_ARRIVALS)
    if order.earlier_model:
        check_model(order.earlier_model, order.model._replace(version=WEIGHTS.version), order.any_weights)
    if order.earlier_prompt:
        check_input(order.earlier_prompt, prompt)
        if role != "prefill":
            check_generation(order.earlier_prompt, prompt, order.less_room)
            prompt, params.max_new_tokens = order.earlier_prompt, min(order.earlier_prompt.limit, prompt.limit)
    if role == "prefill":
        check_output(order.tokens, req.vocab_size, scheduler.max_req_input_len - len(req.origin_input_ids))
        if order.tokens:
            _extend_prompt(req, order.tokens)
        return
    if order.tokens:
        check_output(order.tokens, req.vocab_size, params.max_new_tokens - 1)
        _restore(scheduler, req, order.tokens, order.starts)
    req.serry = _Recorded(prompt, awaits_prefiller=role == "decode" and bool(order.tokens))


def _digest(tokens: Any) -> str:
    return hashlib.blake2b(array.array("q", tokens), digest_size=8).hexdigest()


def _restore(scheduler: Any, req: Any, tokens: list[int], starts: Starts) -> None:
    for token in tokens if req.grammar is not None else ():
        try:
            req.grammar.accept_token(token)
        except ValueError:
            raise ValueError("the new instance's grammar rejects its tokens") from None
    req.output_ids.extend(tokens)
    _mark_accepted(req)
    if req.sampling_params.ignore_eos:
        req._check_token_based_finish(tokens)  # the finish reason tells where the answer would have ended
    spans = itertools.pairwise([*starts, ("", len(tokens))])
    req.weight_version_events = [WeightVersionEvent(old_version=label, num_output_tokens=end) for (label, _), (_, end) in spans]
    req.is_retracted = req.retracted_stain = True
    scheduler.batch_result_processor._maybe_update_reasoning_tokens(req, tokens)
    if not req.return_logprob:
        return
    # The log-probabilities so far are replayed, so these only keep the places.
    kept = req.logprob
    kept.output_token_logprobs_val, kept.output_token_logprobs_idx = [0.0] * len(tokens), list(tokens)
    if kept.top_logprobs_num > 0:
        kept.output_top_logprobs_val, kept.output_top_logprobs_idx = [[] for _ in tokens], [[] for _ in tokens]
    if kept.scores_input_token_ids:
        kept.output_token_ids_logprobs_val, kept.output_token_ids_logprobs_idx = [[] for _ in tokens], [[] for _ in tokens]
    kept.input_token_logprobs_val, kept.input_token_logprobs_idx, req.input_logprob_sent = [], [], True
    req.logprob_start_len = -1  # the prefill then computes logits for its last token only


def _mark_accepted(req: Any) -> None:
    """A decoder gives the last token to every grammar that has no current_token. Only some backends set that themselves."""
    if req.grammar is not None and req.grammar.current_token is None:
        req.grammar.current_token = req.output_ids[-1]


def patch_prebuilt(module: Any) -> None:
    """Covers the requests that a decoder retracts itself, as it does for an update of the weights."""
    original = module.ScheduleBatchDisaggregationDecodeMixin.process_prebuilt

    @functools.wraps(original)
    def process_prebuilt(self: Any, *more: Any, **named: Any) -> None:
        original(self, *more, **named)
        for req in self.reqs:
            _mark_accepted(req)

    module.ScheduleBatchDisaggregationDecodeMixin.process_prebuilt = process_prebuilt


def _extend_prompt(req: Any, tokens: list[int]) -> None:
    """Makes a prefiller compute what SGLang asks of it after a decoder's retraction. The decoder drops the token that it samples."""
    req.origin_input_ids = req.origin_input_ids + array.array("q", tokens[:-1])
    req.grammar, req.return_logprob, req.logprob_start_len = None, False, -1


def patch_decode_queue(module: Any) -> None:
    """A decoder goes on as after a retraction, but does not ask the prefiller itself: its request would lack the key and the adapter."""
    queue = module.DecodePreallocQueue
    original_add, original_submit = queue.add, queue._submit_prefill_recompute

    @functools.wraps(original_add)
    def add(self: Any, req: Any, is_retracted: bool = False, is_rebootstrap: bool = False) -> Any:
        return original_add(self, req, is_retracted, is_rebootstrap or bool(req.serry and req.serry.awaits_prefiller))

    @functools.wraps(original_submit)
    def submit(self: Any, decode_req: Any) -> None:
        if (recorded := decode_req.req.serry) and recorded.awaits_prefiller:
            recorded.awaits_prefiller = False
        else:
            original_submit(self, decode_req)

    queue.add, queue._submit_prefill_recompute = add, submit


def patch_streamer(module: Any) -> None:
    original = module._GenerationStreamAccumulator.accept

    @functools.wraps(original)
    def accept(self: Any, *, req: Any) -> None:
        before = len(self.output_reqs)
        original(self, req=req)
        if (recorded := req.serry) and len(self.output_reqs) > before and recorded.reported != (version := WEIGHTS.version):
            recorded.reported = version
            rows = self.customized_info.setdefault(messages.KEY, [[] for _ in self.output_reqs])
            spans = compute_weight_version_spans(req.weight_version_events, WEIGHTS.label, sys.maxsize)
            starts = [[span.version, span.start] for span in spans]
            rows[-1] = [[list(recorded.prompt), version, starts, req.sampling_params.max_new_tokens]]

    module._GenerationStreamAccumulator.accept = accept
