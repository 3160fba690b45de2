"""Records and replays chunks between vLLM's detokenizer and its routes, where all routes are alike."""

from __future__ import annotations

import array
import asyncio
import contextlib
import copy
import functools
import hashlib
from collections.abc import AsyncGenerator
from typing import Any

from _serry_plugin.identity import digest
from _serry_plugin.session import Session, current
from _serry_plugin.state import Model, Prompt, check_generation, check_input, check_model, check_output, lack_of_room
from _serry_plugin.versions import MIXED, name
from vllm.exceptions import GracefulHTTPError, VLLMValidationError
from vllm.logprobs import Logprob
from vllm.sampling_params import RequestOutputKind
from vllm.v1.engine import EngineCoreOutput, FinishReason

from . import core, identity, sampling, steps, versions, whole
from .chunks import FINISH_REASONS, Chunk, Position, encode_tokens

_LEAST_LOGPROB = -9999.0  # which vLLM's routes report in place of anything less


class Generation:
    """One call of AsyncLLM.generate in a session: a prompt with all its choices.

    One that is not streamed records nothing. If it has an earlier state, it is the prefill for a stream that a decoder continues.
    """

    def __init__(self, session: Session, llm: Any, params: Any, lora_request: Any) -> None:
        self._session, self._llm, self._config, self._lora_request = session, llm, llm.vllm_config, lora_request
        self._prompt = len(session.generations)
        self._streamed = params.output_kind == RequestOutputKind.DELTA
        self._model: Model | None = None  # only if the session keeps a state
        self._context = ""
        self._begun: set[int] = set()  # the choices that have a chunk
        self._checked: set[int] = set()  # the choices that have a new token, whose weight version was compared
        self._continues = False
        self._unseen = 0  # replayed outputs that have yet to pass through record
        self._states: dict[int, Any] = {}  # vLLM's RequestState of each choice
        self._paired = False  # the version of the first token was compared with the prefiller's
        self._lack_of_room = ""  # the refusal at this instance's limit on tokens, if that is below the stream's
        self._refusal = ""
        self._obstacle = self._find_obstacle(params)
        if self._obstacle and (self._streamed or self._prompt == 0):
            session.note(f"obstacle {self._obstacle}")

    def _find_obstacle(self, params: Any) -> str:
        if not self._streamed:  # this shows only if the route streams all the same
            return "it uses beam search"
        if self._prompt > 0 and not self._session.path.endswith("/v1/completions"):  # only that route takes several prompts
            return "the instance has run a tool for it"
        return sampling.obstacle(self._config, params) or (whole.obstacle(self._config) if self._session.whole else "")

    async def record(self, outputs: AsyncGenerator[Any, None]) -> AsyncGenerator[Any, None]:
        """Passes the outputs on to the route, and tells the proxy of the new ones."""
        session = self._session
        try:
            async with contextlib.aclosing(outputs):
                if session.earlier or session.keeps_state and self._streamed:
                    await self._identify()
                if session.whole and self._obstacle:
                    await session.flush()
                if session.continues and self._streamed:  # adding the request detokenizes its whole record
                    await session.await_turn()
                async for output in outputs:
                    if self._unseen and hasattr(output, "serry_replayed"):
                        self._unseen -= 1
                        await session.pace_replay()
                        yield output
                        if not self._unseen:
                            await session.flush()
                        continue
                    if self._continues:
                        await session.pace_backlog()
                    if session.unsent:
                        await session.flush()  # tokens without events also show the proxy that the instance works
                    if not self._paired:
                        await self._check_pair()
                    self._note(output)
                    yield output
        except GracefulHTTPError:  # the queue has filled up since the route checked it
            if self._streamed and not (session.whole or session.path.endswith("/completions")):  # others would break off, as in a crash
                session.abort()
                await session.flush()
            raise
        except Exception:
            if not self._refusal:
                raise
            session.refuse(self._refusal)
            await session.flush()
            raise VLLMValidationError(f"cannot continue the stream, because {self._refusal}") from None
        finally:
            self._states.clear()  # the session and its generations are a cycle, which would keep the tokens

    async def _identify(self) -> None:
        """Finds out which model serves the request, and prepares a refusal if it differs from the earlier one."""
        model, earlier = identity.of_model(self._config), self._session.earlier
        adapter = await asyncio.to_thread(identity.of_adapter, self._lora_request) if self._lora_request else ""
        # Asking for the version spares an unfit instance the prefill. The engine reports it with each token, too.
        self._model = Model(model.config, model.weights, adapter, await versions.current(self._llm) if earlier else None)
        if earlier:
            try:
                check_model(earlier.model, self._model, self._session.any_weights)
            except ValueError as error:
                self._refusal = str(error)

    async def _check_pair(self) -> None:
        """Aborts a request whose KV blocks were computed with other weights than its first token."""
        session = self._session
        for version in filter(None, (state.serry_first_version for state in self._states.values())):
            self._paired, session.weights = True, name(version)
            if session.weights and session.prefillers_weights not in ("", session.weights):
                session.abort(mixed_versions=True)
                await session.flush()
                raise VLLMValidationError(MIXED)

    def _note(self, output: Any) -> None:
        session = self._session
        if self._model and (version := steps.version_of(output)) is not None:
            if session.earlier or version != self._model.version:
                self._follow(self._model, version, {part.index for part in output.outputs})
        for part in output.outputs:
            if (reason := part.finish_reason) == "abort":
                session.abort()
            elif reason == "length" and self._lack_of_room:
                self._refusal = self._lack_of_room
                raise ValueError(self._refusal)
            if not self._streamed or reason and reason not in FINISH_REASONS:
                continue
            if self._model:
                session.note_state(self._model, (self._prompt, part.index), self._states[part.index].weight_version_starts)
            try:
                session.note(f"chunk {len(part.token_ids)} {self._encode(output, part)}")
            except ValueError:
                session.note("obstacle a log-probability is not a number")

    def _encode(self, output: Any, part: Any) -> str:
        if part.index in self._begun and not part.finish_reason and not part.logprobs:
            return encode_tokens(self._prompt, part.index, list(part.token_ids))
        chunk = Chunk(self._prompt, part.index, list(part.token_ids), part.finish_reason, part.stop_reason, _positions(part.logprobs))
        if part.index not in self._begun:
            self._begun.add(part.index)
            chunk.context, chunk.prompt_logprobs = self._context, _positions(output.prompt_logprobs)
        return chunk.encode()

    def _follow(self, model: Model, version: str, choices: set[int]) -> None:
        """Keeps the weight version of new tokens. It raises ValueError if the weights have changed while the request was queued."""
        if version != model.version:
            self._model = model = model._replace(version=version)
        if self._session.earlier and not choices <= self._checked:
            self._checked |= choices
            try:
                check_model(self._session.earlier.model, model, self._session.any_weights)
            except ValueError as error:
                self._refusal = str(error)
                raise

    def resume(self, processor: Any, request: Any, choice: int) -> None:
        """Replays what earlier instances have generated for a choice, and changes the request that the engine is about to get."""
        state = self._states[choice] = processor.request_states[request.request_id]
        if not self._streamed and self._model is None:
            return
        queue, chunks = state.queue, self._session.recorded.pop((self._prompt, choice), []) if self._streamed else []
        try:
            if choice == 0:
                self._prepare(processor, state, request)
            if self._streamed and (prompt := self._session.prompts.get(self._prompt)):
                room = self._room(state, request.sampling_params)
                request.sampling_params.max_tokens = min(prompt.limit, room)
                self._lack_of_room = lack_of_room(prompt.limit, room) if room < prompt.limit else ""
            if chunks and not self._refusal:
                state.weight_version_starts[:] = self._session.starts[self._prompt, choice]
                self._resume(processor, state, request, chunks)
                self._begun.add(choice)
            elif self._session.earlier:
                request.sampling_params = core.with_output(request.sampling_params, [])
        except ValueError as error:
            self._refusal = self._refusal or str(error)
        if self._refusal:
            queue.put(ValueError(self._refusal))
            request.abort_immediately = True  # the engine must still see it, to release a prefiller's blocks and cached media

    def _prepare(self, processor: Any, state: Any, request: Any) -> None:
        """Does what all choices share. It raises ValueError if the prompt differs from the earlier one."""
        session, params = self._session, request.sampling_params
        self._continues = self._streamed and session.continues
        if self._continues:
            steps.keep_apart(state.queue)
        tokens = hashlib.blake2b(array.array("q", request.prompt_token_ids if request.prompt_token_ids is not None else ()), digest_size=8)
        context = tokens.copy()  # instances of every release compare it, so it must stay as it is
        if sampling.is_seeded(params):  # a seed gives other numbers with another sampler
            context.update(f"{sampling.uses_v2_runner(self._config)} {self._config.device_config.device_type}".encode())
        self._context = context.hexdigest()
        if self._model is None:
            return
        steps.label_versions(state.queue, processor)
        media, settings = digest(sorted(session.media)), sampling.settings(self._config, params)
        prompt = Prompt(tokens.hexdigest(), media, settings, self._room(state, params))
        earlier = session.prompts.setdefault(self._prompt, prompt)
        check_input(earlier, prompt)
        if self._streamed:
            check_generation(earlier, prompt, session.less_room)

    def _room(self, state: Any, params: Any) -> int:
        return int(min(params.max_tokens, self._config.model_config.max_model_len - state.prompt_len))

    def _resume(self, processor: Any, state: Any, request: Any, chunks: list[Chunk]) -> None:
        params, queue = request.sampling_params, state.queue
        if chunks[0].context != self._context:
            sampler = ", or another sampler" if sampling.is_seeded(params) else ""
            raise ValueError(f"the new instance has another tokenizer or chat template{sampler}")
        if self._obstacle:
            raise ValueError(self._obstacle)
        tokens, finished = [token for chunk in chunks for token in chunk.tokens], chunks[-1].finish_reason is not None
        room = self._room(state, params)
        check_output(tokens, self._config.model_config.get_vocab_size(), room if finished else room - 1)
        for output in _replay(processor, state, chunks):
            output.serry_replayed = True
            queue.put(output)
            self._unseen += 1
        if finished:
            request.abort_immediately = True
        else:
            request.sampling_params = core.with_output(params, tokens)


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
        if (session := current.get()) is None:
            return original(self, prompt, sampling_params, request_id, *more, **named)
        merges = session.whole and sampling_params.output_kind == RequestOutputKind.FINAL_ONLY
        params = whole.in_deltas(sampling_params) if merges else sampling_params
        outputs = original(self, prompt, params, request_id, *more, **named)
        session.generations[request_id] = generation = Generation(session, self, params, named.get("lora_request"))
        return whole.merged(session, params, generation.record(outputs)) if merges else generation.record(outputs)

    module.AsyncLLM.generate = generate


def patch_output_processor(module: Any) -> None:
    original = module.OutputProcessor.add_request

    @functools.wraps(original)
    def add_request(self: Any, request: Any, prompt: Any, parent_req: Any = None, request_index: int = 0, *more: Any, **named: Any) -> None:
        params = request.sampling_params
        if params is not None and core.OUTPUT in (params.extra_args or ()):  # a client has put it into vllm_xargs
            request.sampling_params = params = copy.copy(params)
            params.extra_args = {key: value for key, value in params.extra_args.items() if key != core.OUTPUT}
        original(self, request, prompt, parent_req, request_index, *more, **named)
        session = current.get()
        if session is not None and request.external_req_id in session.generations:
            session.generations[request.external_req_id].resume(self, request, request_index)

    module.OutputProcessor.add_request = add_request
