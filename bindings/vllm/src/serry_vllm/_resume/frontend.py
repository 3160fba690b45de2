"""Records and replays chunks between vLLM's detokenizer and its routes, where all routes are alike."""

from __future__ import annotations

import array
import asyncio
import collections
import contextlib
import copy
import functools
import hashlib
from collections.abc import AsyncGenerator
from typing import Any

from vllm.logprobs import Logprob
from vllm.sampling_params import RequestOutputKind, SamplingType
from vllm.v1.engine import EngineCoreOutput, FinishReason

from . import core, server
from .chunks import FINISH_REASONS, Chunk, Position, check_output

_LEAST_LOGPROB = -9999.0  # which vLLM's routes report in place of anything less


class Generation:
    """One call of AsyncLLM.generate in a session: a prompt with all its choices."""

    def __init__(self, session: server.Session, config: Any, params: Any) -> None:
        self._session, self._config, self._prompt = session, config, len(session.generations)
        self._seeded = params.sampling_type == SamplingType.RANDOM_SEED
        self._context = ""
        self._begun: set[int] = set()  # the choices that have a chunk
        self._replayed: collections.deque[Any] = collections.deque()  # outputs that the route has yet to get
        self._unseen = 0  # replayed outputs that have yet to pass through record
        self._refusal = ""
        if obstacle := self._obstacle(params):
            session.note(f"obstacle {obstacle}")

    def _obstacle(self, params: Any) -> str:
        if params.output_kind != RequestOutputKind.DELTA:
            return "it uses beam search"
        if self._prompt > 0 and not self._session.has_prompts:
            return "the instance has run a tool for it"
        if self._seeded and self._config.speculative_config is not None:
            return "the state of its seed cannot be restored under speculative decoding"
        if getattr(self._config.model_config, "is_diffusion", False):
            return "its model is a diffusion model"
        return ""

    async def record(self, outputs: AsyncGenerator[Any, None]) -> AsyncGenerator[Any, None]:
        """Passes the outputs on to the route, and tells the proxy of the new ones."""
        session = self._session
        try:
            async with contextlib.aclosing(outputs):
                async for output in outputs:
                    if self._unseen:
                        self._unseen -= 1
                        await asyncio.sleep(0)  # a long replay must not hold up the other requests
                    else:
                        await session.flush()  # tokens without events also show the proxy that the instance works
                        self._note(output)
                    yield output
        except Exception:
            if self._refusal:
                session.note(f"refused {self._refusal}")
                await session.flush()
            raise

    def _note(self, output: Any) -> None:
        for part in output.outputs:
            if part.finish_reason == "abort":  # /v1/responses and /v1/messages would present the answer as complete
                self._session.note("aborted")
            if part.finish_reason not in (None, *FINISH_REASONS):
                continue
            chunk = Chunk(self._prompt, part.index, list(part.token_ids), part.finish_reason, part.stop_reason, _positions(part.logprobs))
            if part.index not in self._begun:
                self._begun.add(part.index)
                chunk.context, chunk.prompt_logprobs = self._context, _positions(output.prompt_logprobs)
            try:
                self._session.note(f"chunk {len(chunk.tokens)} {chunk.encode()}")
            except ValueError:
                self._session.note("obstacle a log-probability is not a number")

    def resume(self, processor: Any, request: Any, choice: int) -> None:
        """Replays what earlier instances have generated for a choice, and changes the request that the engine is about to get."""
        self._context = self._context or self._digest(request)
        chunks = self._session.recorded.pop((self._prompt, choice), [])
        state = processor.request_states[request.request_id]
        queue = state.queue
        if chunks and not self._refusal:
            try:
                self._resume(processor, state, request, chunks)
                self._begun.add(choice)
                self._serve_first(queue)
            except ValueError as error:
                self._refusal = str(error)
                self._replayed.clear()
                queue.put(error)
        if self._refusal:
            request.abort_immediately = True  # the engine must still see it, to release a prefiller's blocks and cached media

    def _digest(self, request: Any) -> str:
        digest = hashlib.blake2b(array.array("q", request.prompt_token_ids if request.prompt_token_ids is not None else ()), digest_size=8)
        if self._seeded:  # a seed gives other numbers with another sampler
            v2 = getattr(self._config, "use_v2_model_runner", True)  # from vLLM 0.34 on there is no other
            digest.update(f"{v2} {self._config.device_config.device_type}".encode())
        return digest.hexdigest()

    def _resume(self, processor: Any, state: Any, request: Any, chunks: list[Chunk]) -> None:
        if chunks[0].context != self._context:
            raise ValueError("the new instance has another tokenizer or chat template" + (", or another sampler" if self._seeded else ""))
        if obstacle := self._obstacle(request.sampling_params):
            raise ValueError(obstacle)
        tokens, finished = [token for chunk in chunks for token in chunk.tokens], chunks[-1].finish_reason is not None
        model = self._config.model_config
        limit = min(request.sampling_params.max_tokens, model.max_model_len - state.prompt_len)
        check_output(tokens, model.get_vocab_size(), limit if finished else limit - 1)
        outputs = _replay(processor, state, chunks)
        self._replayed += outputs
        self._unseen += len(outputs)
        if finished:
            request.abort_immediately = True
        elif tokens:
            request.sampling_params = core.with_output(request.sampling_params, tokens)

    def _serve_first(self, queue: Any) -> None:
        """Makes a queue give the replayed outputs before its own. They cannot be put into it, because it would merge them."""

        def get_nowait() -> Any:
            return self._replayed.popleft() if self._replayed else type(queue).get_nowait(queue)

        queue.get_nowait = get_nowait


def _replay(processor: Any, state: Any, chunks: list[Chunk]) -> list[Any]:
    """Passes chunks through a request's detokenizer, and returns an output for each. It raises ValueError if they do not fit."""
    outputs, logprobs = [], state.logprobs_processor.logprobs
    queue, tracing = state.queue, processor.tracing_enabled
    state.queue, processor.tracing_enabled = None, False  # the outputs are then returned, and a finish needs no statistics
    try:
        for chunk in chunks:
            if logprobs is not None:
                if len(chunk.logprobs or ()) != len(chunk.tokens):
                    raise ValueError("its log-probabilities were not recorded")
                logprobs.extend(_logprobs(chunk.logprobs))
            at_stop_string = chunk.finish_reason == "stop" and isinstance(chunk.stop_reason, str)  # which the detokenizer finds itself
            reason = None if at_stop_string or not chunk.finish_reason else FinishReason[chunk.finish_reason.upper()]
            step = EngineCoreOutput(state.request_id, list(chunk.tokens), finish_reason=reason, stop_reason=chunk.stop_reason)
            made = processor.process_outputs([step]).request_outputs
            if [(list(p.token_ids), p.finish_reason) for o in made for p in o.outputs] != [(chunk.tokens, chunk.finish_reason)]:
                raise ValueError("the new instance divides or ends its tokens differently")
            if chunk.prompt_logprobs:
                made[0].prompt_logprobs = _logprobs(chunk.prompt_logprobs)
            outputs += made
    finally:
        state.queue, processor.tracing_enabled, state.is_prefilling = queue, tracing, True
    return outputs


def _positions(logprobs: Any) -> list[Position] | None:
    if not logprobs:
        return None
    return [[(token, max(p.logprob, _LEAST_LOGPROB), p.rank, p.decoded_token) for token, p in (at or {}).items()] for at in logprobs]


def _logprobs(positions: list[Position] | None) -> list[dict[int, Any] | None]:
    return [{token: Logprob(logprob, rank, text) for token, logprob, rank, text in at} or None for at in positions or ()]


def patch_generate(module: Any) -> None:
    original = module.AsyncLLM.generate

    @functools.wraps(original)
    def generate(self: Any, prompt: Any, sampling_params: Any, request_id: str, *more: Any, **named: Any) -> Any:
        outputs = original(self, prompt, sampling_params, request_id, *more, **named)
        if (session := server.current.get()) is None:
            return outputs
        session.generations[request_id] = generation = Generation(session, self.vllm_config, sampling_params)
        return generation.record(outputs)

    module.AsyncLLM.generate = generate


def patch_output_processor(module: Any) -> None:
    original = module.OutputProcessor.add_request

    @functools.wraps(original)
    def add_request(self: Any, request: Any, prompt: Any, parent_req: Any = None, request_index: int = 0, *more: Any, **named: Any) -> None:
        params = request.sampling_params
        if params is not None and core.OUTPUT in (params.extra_args or ()):  # a client has put it into vllm_xargs
            request.sampling_params = params = copy.copy(params)
            params.extra_args = {name: value for name, value in params.extra_args.items() if name != core.OUTPUT}
        original(self, request, prompt, parent_req, request_index, *more, **named)
        session = server.current.get()
        if session is not None and request.external_req_id in session.generations:
            session.generations[request.external_req_id].resume(self, request, request_index)

    module.OutputProcessor.add_request = add_request
