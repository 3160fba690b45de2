"""Turns the state of one of SGLang's requests into chunks, and chunks into the outputs that a route gets."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterator
from typing import Any

from _serry_plugin.state import Starts

from .chunks import INPUT_LOGPROBS, OUTPUT_LOGPROBS, PROMPT_COUNTS, Chunk

Output = dict[str, Any]

_LOGPROBS = frozenset(OUTPUT_LOGPROBS + INPUT_LOGPROBS)


class Choice:
    """One choice of a stream. A route gets only outputs that were made of chunks, so a replay gives it exactly the same.

    The scheduler sends a resumed request's whole output again, which rebuilds the state of the detokenizer. What the route has had
    of that is left out.
    """

    def __init__(self, index: int, state: Any, incremental: bool) -> None:
        """state is the ReqState of the tokenizer manager, before its first output."""
        self.index, self.state, self._incremental = index, state, incremental
        self._passed = Chunk(index)  # the sum of the chunks so far
        self._begun = False
        self._compared = 0  # characters that are the same in the state and in those chunks
        self._ends: collections.deque[tuple[int, int]] = collections.deque()  # the tokens and characters after each step

        update = state.update_request_stats

        def begin_step(*arguments: Any) -> Any:
            self._ends.append(self._end())
            return update(*arguments)

        state.update_request_stats = begin_step

    def close(self) -> None:
        del self.state.update_request_stats  # a cycle would keep the text until the next collection

    def _end(self) -> tuple[int, int]:
        return len(self.state.output_ids), len(self.state.get_text())

    def new_chunks(self, output: Output) -> Iterator[Chunk]:
        """Yields what is new in an output of SGLang. The caller must pass on each chunk before it takes the next.

        SGLang merges steps when the route is behind, as it is during a replay. Here they stay apart, because a parser can lose a
        tool call that it gets in one piece with the text before it. It raises ValueError if the output contradicts earlier chunks.
        """
        meta, ends = output["meta_info"], []
        finish, count = meta["finish_reason"], meta["completion_tokens"]
        while self._ends and (finish or self._ends[0][0] <= count):
            ends.append(self._ends.popleft())
        if finish or not ends or ends[-1][0] < count:
            ends.append(self._end())
        for end in ends[:-1]:
            if end[0] > len(self._passed.tokens):
                yield self._chunk(meta, *end, None)
        if finish or ends[-1][0] > len(self._passed.tokens):
            yield self._chunk(meta, *ends[-1], finish)

    def _chunk(self, meta: Output, tokens: int, characters: int, finish: Output | None) -> Chunk:
        passed, text = self._passed, self.state.get_text()
        first, known = len(passed.tokens), len(passed.text)
        if self._compared < known and not text.startswith(passed.text[self._compared : characters], self._compared):
            raise ValueError("the new instance makes another text of its tokens")
        self._compared = characters
        reasoning = max(min(meta["reasoning_tokens"], tokens) - passed.reasoning, 0)
        chunk = Chunk(self.index, self.state.output_ids[first:tokens], text[known:characters], reasoning, finish)
        if not _LOGPROBS.isdisjoint(meta):
            chunk.logprobs = {name: getattr(self.state, name)[first:tokens] for name in OUTPUT_LOGPROBS if name in meta}
        if not self._begun:
            chunk.logprobs |= {name: list(meta[name]) for name in INPUT_LOGPROBS if meta.get(name)}
            chunk.counts = {name: meta[name] for name in PROMPT_COUNTS if name in meta}
        return chunk

    def replay(self, chunks: list[Chunk], like: Output, starts: Starts) -> Iterator[Output]:
        """Yields the outputs for the chunks of earlier instances, with the weight versions that those had."""
        for chunk in chunks:
            output = self.pass_on(chunk, like)
            meta, count = output["meta_info"], len(self._passed.tokens)
            meta.pop("weight_versions", None)
            if begun := [(label, start) for label, start in starts if start < count]:
                meta["weight_version"] = begun[-1][0]
            if begun and chunk.finish:
                spans = itertools.pairwise([*begun, ("", count)])
                meta["weight_versions"] = [{"version": label, "start": start, "end": end} for (label, start), (_, end) in spans]
            yield output

    def pass_on(self, chunk: Chunk, like: Output) -> Output:
        """Returns the output for the next chunk. It has the other fields of an output of this instance."""
        passed, self._begun = self._passed, True
        passed.tokens += chunk.tokens
        passed.text += chunk.text
        passed.reasoning += chunk.reasoning
        passed.counts |= chunk.counts
        for name, rows in chunk.logprobs.items():
            passed.logprobs.setdefault(name, []).extend(rows)

        shown = chunk if self._incremental else passed
        meta = like["meta_info"] | passed.counts
        if meta.get("cached_tokens"):  # a prefiller takes the earlier output for a part of the prompt
            meta["cached_tokens"] = min(meta["cached_tokens"], meta["prompt_tokens"])
        meta["finish_reason"], meta["completion_tokens"], meta["reasoning_tokens"] = chunk.finish, len(passed.tokens), passed.reasoning
        if not _LOGPROBS.isdisjoint(meta):
            meta |= {name: shown.logprobs.get(name, []) for name in OUTPUT_LOGPROBS if name in meta}
            meta |= {name: passed.logprobs.get(name, []) for name in INPUT_LOGPROBS if name in meta}
        if "output_token_logprobs_length" in meta:
            meta["output_token_logprobs_length"] = len(passed.logprobs.get("output_token_logprobs", ()))
        output = {**like, "output_ids": shown.tokens, "meta_info": meta}
        if "text" in like:
            output["text"] = shown.text
        return output
