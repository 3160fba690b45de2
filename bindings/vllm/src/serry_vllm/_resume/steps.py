"""Changes the queue through which vLLM's detokenizer gives a request's outputs to its route."""

from __future__ import annotations

import collections
import functools
import operator
from typing import Any

_TOKENS = operator.attrgetter("token_ids")


def keep_apart(queue: Any) -> None:
    """Makes a queue give its outputs one by one. vLLM's merges them when the route is behind, as it is during a replay.

    A parser can lose a tool call that it gets in one piece with the text before it.
    """
    outputs: collections.deque[Any] = collections.deque()

    def put(output: Any) -> None:
        if isinstance(output, Exception):
            outputs.clear()
        outputs.append(output)
        queue.ready.set()

    def get_nowait() -> Any:
        output = outputs.popleft() if outputs else None
        if isinstance(output, Exception):
            raise output
        return output

    async def get() -> Any:
        while not outputs:  # the engine's death puts an exception, and the client's departure cancels the wait
            queue.ready.clear()
            await queue.ready.wait()
        return get_nowait()

    queue.put, queue.get_nowait, queue.get = put, get_nowait, get


def label_versions(queue: Any, processor: Any) -> None:
    """Makes a queue label each output with the weight version of its last token."""
    original = queue.put

    def put(output: Any) -> None:
        original(output)
        if not isinstance(output, Exception) and any(map(_TOKENS, output.outputs)):
            held = output if queue.output is None else queue.output  # into which vLLM's queue has merged it
            held.serry_version = processor.serry_version

    queue.put = put


def version_of(output: Any) -> str | None:
    """Returns the label of an output. It has none if it has no tokens."""
    return getattr(output, "serry_version", None)


def patch_versions(module: Any) -> None:
    original = module.OutputProcessor.process_outputs

    @functools.wraps(original)
    def process_outputs(self: Any, *more: Any, **named: Any) -> Any:
        self.serry_version = named.get("weight_version")
        return original(self, *more, **named)

    module.OutputProcessor.process_outputs = process_outputs
    module.OutputProcessor.serry_version = None
