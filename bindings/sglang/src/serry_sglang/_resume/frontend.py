"""Records and replays chunks between SGLang's tokenizer manager and its routes, where all routes are alike."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncGenerator, Iterator
from typing import Any

from _serry_plugin.session import Session, current
from _serry_plugin.state import Model, Prompt, check_model, lack_of_room
from _serry_plugin.versions import MIXED

from . import messages, sampling, whole
from .choice import Choice, Output
from .chunks import Chunk

_ABORT_TIME = 60  # seconds; an abort waits for the scheduler's running step


class Generation:
    """One call of TokenizerManager.generate_request in a session: all its prompts and their choices."""

    def __init__(self, session: Session, manager: Any, streamed: bool) -> None:
        self._session, self._manager, self._streamed = session, manager, streamed
        self._prefills = manager.disaggregation_mode.value == "prefill"
        self._model: Model | None = None
        self._choices: list[Choice] = []
        self._replayed: dict[int, list[Chunk]] = {}  # by choice, until its first output
        self._finished: set[int] = set()  # the choices that earlier instances have finished
        self._advanced: set[int] = set()  # the choices that have a token of this instance
        self._replays = False  # _convert has last yielded a replayed output
        self._obstacle = "the instance has run a tool for it" if session.generations else ""

    async def prepare(self, request: Any) -> None:
        """Gives a tokenized request its order, before it goes to the scheduler. SGLang sends the choices in their order."""
        if not request.stream:  # for several samples, one without output comes first and fills the prefix cache
            return
        session, index, state = self._session, len(self._choices), self._manager.rid_to_state[request.rid]
        model = await self._manager.serry_identity.model(request.lora_id)
        self._model = self._model or model
        self._obstacle = self._obstacle or sampling.obstacle(request)
        if model.adapter != self._model.adapter:
            self._obstacle = "its prompts have different adapters"
        self._choices.append(Choice(index, state, self._manager.incremental_streaming_output))
        chunks = self._replayed[index] = session.recorded.pop((0, index), [])
        if chunks and chunks[-1].finish:
            self._finished.add(index)
        if index in self._finished or self._obstacle and session.continues:
            state.abort_sent = True  # SGLang ends it without the scheduler, on a prefiller as on its decoder
        elif not self._obstacle:
            earlier, tokens = session.earlier and session.earlier.model, [token for chunk in chunks for token in chunk.tokens]
            settings, prompt, starts = sampling.settings(request), session.prompts.get(index), session.starts.get((0, index), [])
            order = messages.Order(model, settings, earlier, prompt, session.any_weights, tokens, starts, session.less_room)
            request.sampling_params = messages.with_order(request.sampling_params, order)

    async def record(self, outputs: AsyncGenerator[Any, None], request_id: str) -> AsyncGenerator[Any, None]:
        """Passes the outputs on to the route, and tells the proxy of the new ones."""
        session = self._session
        try:
            async with contextlib.aclosing(outputs):
                if session.continues:
                    await self._await_predecessor(request_id)
                async for output in outputs:
                    for made in self._convert(output):
                        if self._replays:
                            await session.pace_replay()
                        elif session.continues:
                            await session.flush()
                            await session.pace_backlog()
                        yield made
                    if session.unsent or session.continues:
                        await session.flush()  # tokens without events also show the proxy that the instance works
        except _Refusal as refusal:
            session.refuse(str(refusal))
            await session.flush()
            raise ValueError(f"cannot continue the stream, because {refusal}") from None
        finally:
            for choice in self._choices:
                choice.close()
            self._choices.clear()

    async def _await_predecessor(self, request_id: str) -> None:
        """A response keeps its id. If it returns to this instance, SGLang refuses it until it has aborted the earlier attempt."""
        deadline = time.monotonic() + _ABORT_TIME
        while request_id in self._manager.rid_to_state and time.monotonic() < deadline:
            await asyncio.sleep(0.01)

    def _convert(self, output: Any) -> Iterator[Any]:
        """Yields what the route gets for an output of SGLang."""
        if not self._streamed:  # SGLang answers with an error if an abort has a status
            if any(_abort(one) is not None for one in (output if isinstance(output, list) else [output])):
                self._session.abort()
            yield output
            return
        if self._obstacle and self._session.continues:
            raise _Refusal(self._obstacle)
        index = output.get("index", 0)
        if index not in self._finished and (abort := _abort(output)) is not None:
            self._aborted(abort)
            yield output
        elif self._prefills:  # nobody reads its answer, which must only not be an error
            yield self._choices[index].pass_on(Chunk(index, finish={"type": "length", "length": 0}), output) if _abort(output) else output
        else:
            yield from self._chunked(self._choices[index], output)

    def _aborted(self, abort: Output) -> None:
        clients_fault = 400 <= (abort.get("status_code") or 0) < 500
        if clients_fault and self._session.continues and not self._advanced:  # an earlier instance has accepted the request
            raise _Refusal(" ".join(abort["message"].removeprefix(messages.REFUSED).split()))
        if not clients_fault:
            self._session.abort(mixed_versions=abort.get("message") == MIXED)

    def _chunked(self, choice: Choice, output: Output) -> Iterator[Output]:
        session, finished = self._session, choice.index in self._finished
        if not finished and not self._obstacle:
            self._follow(choice)
        if session.whole and choice.state.customized_info_accumulated and choice.index not in self._advanced:
            session.note("obstacle its model adds information that is not recorded")
        if self._obstacle:
            if not self._advanced:
                session.note(f"obstacle {self._obstacle}")
            self._advanced.add(choice.index)
            yield output
            return
        if replayed := self._replayed.pop(choice.index, None):
            self._replays = True
            yield from choice.replay(replayed, output, session.starts[0, choice.index])
            self._replays = False
            if not finished:
                self._follow(choice)  # the weights may have changed during the replay
        try:
            for chunk in () if finished else choice.new_chunks(output):
                assert self._model
                report = choice.state.serry_report
                if chunk.finish and chunk.finish["type"] == "length" and report.room < report.prompt.limit:
                    raise ValueError(lack_of_room(report.prompt.limit, report.room))
                self._advanced.add(choice.index)
                session.note_state(self._model, (0, choice.index), report.starts)
                session.note(f"chunk {len(chunk.tokens)} {chunk.encode()}")
                yield choice.pass_on(chunk, output)
        except ValueError as error:
            raise _Refusal(error) from None

    def _follow(self, choice: Choice) -> None:
        """Takes the scheduler's latest report. The weights may have changed since it has admitted the request."""
        session, report = self._session, getattr(choice.state, "serry_report", None)
        if report is None:
            if session.continues:
                raise _Refusal("the new instance's scheduler lacks the plugin serry-streams")
            self._obstacle = "its instance's scheduler lacks the plugin serry-streams"
            return
        assert self._model
        session.prompts.setdefault(choice.index, report.prompt)
        if self._model.version != report.version:
            self._model = self._model._replace(version=report.version)
        if session.earlier and choice.index not in self._advanced:
            try:
                check_model(session.earlier.model, self._model, session.any_weights)
            except ValueError as error:
                raise _Refusal(error) from None


class _Refusal(Exception):
    """This instance cannot continue the stream."""


def _abort(output: Output) -> Output | None:
    finish = output["meta_info"].get("finish_reason")
    return finish if isinstance(finish, dict) and finish.get("type") == "abort" else None


def patch_manager(module: Any) -> None:
    manager = module.TokenizerManager
    generate, send_one, send_batch = manager.generate_request, manager._send_one_request, manager._send_batch_request
    update_meta_info = manager.update_request_meta_info

    @functools.wraps(generate)
    def generate_request(self: Any, obj: Any, *more: Any, **named: Any) -> Any:
        if (session := current.get()) is None or not isinstance(obj, module.GenerateReqInput):
            return generate(self, obj, *more, **named)
        if not self.is_generation:  # SGLang's scheduler would crash, and a drill behind a router cannot know that
            raise ValueError("this model does not generate")
        obstacle = whole.obstacle(obj) if session.whole else ""
        if session.whole and not obstacle:
            obj.stream = True
        generation = Generation(session, self, bool(obj.stream))
        session.generations[str(obj.rid)] = session.generations[""] = generation  # the latter is the running one
        outputs = generation.record(generate(self, obj, *more, **named), str(obj.rid))
        if not session.whole:
            return outputs
        return whole.announced(session, obstacle, outputs) if obstacle else whole.merged(self, outputs)

    async def prepare(self: Any, request: Any) -> None:
        self.serry_identity.read()  # the first request is SGLang's own, which warms the server up
        if messages.has_order(request.sampling_params):  # a client has put it into custom_params
            request.sampling_params = messages.with_order(request.sampling_params, None)
        if (session := current.get()) and (generation := session.generations.get("")):
            await generation.prepare(request)

    @functools.wraps(send_one)
    async def send_one_request(self: Any, tokenized_obj: Any) -> Any:
        await prepare(self, tokenized_obj)
        return await send_one(self, tokenized_obj)

    @functools.wraps(send_batch)
    async def send_batch_request(self: Any, tokenized_objs: Any) -> Any:
        for request in tokenized_objs:
            await prepare(self, request)
        return await send_batch(self, tokenized_objs)

    @functools.wraps(update_meta_info)
    def update_request_meta_info(self: Any, meta_info: Any, state: Any, customized_info: Any, index: int, *more: Any) -> Any:
        if (rows := customized_info.get(messages.KEY)) is not None:
            customized_info = {name: values for name, values in customized_info.items() if name != messages.KEY}
            for prompt, version, starts, room in filter(None, rows[index]):  # SGLang fills the rows of other requests with None
                state.serry_report = messages.Report(Prompt(*prompt), version, [(label, start) for label, start in starts], room)
        return update_meta_info(self, meta_info, state, customized_info, index, *more)

    manager.generate_request, manager.update_request_meta_info = generate_request, update_request_meta_info
    manager._send_one_request, manager._send_batch_request = send_one_request, send_batch_request
