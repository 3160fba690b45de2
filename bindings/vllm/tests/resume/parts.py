"""parts.py runs the plugin's patches on single classes of vLLM. It prints a line of JSON with what it has found."""

import asyncio
import datetime
import json
import pathlib
import random
import tempfile
import types

from _serry_plugin import session, state
from serry_vllm._resume import register

register()  # before the modules that it patches, as in vLLM's workers

from vllm.entrypoints.openai.parser.harmony_utils import get_system_message  # noqa: E402
from vllm.multimodal.media.connector import MediaConnector  # noqa: E402
from vllm.sampling_params import SamplingParams  # noqa: E402
from vllm.v1.sample.logits_processor.interface import BatchUpdate, MoveDirectionality  # noqa: E402
from vllm.v1.sample.thinking_budget_state import ThinkingBudgetStateHolder  # noqa: E402


def begin_session(time=None):
    earlier = state.State(state.Model("", "", "", None), {}, time)
    session.current.set(begun := session.Session("", None, session.Record([], [], earlier), True))
    return begun


def harmony_dates():
    def date():
        return get_system_message().content[0].conversation_start_date

    begin_session(datetime.datetime(2001, 2, 3, 23, 59))
    replayed = date()
    session.current.set(None)
    return {"replayed": replayed, "outside a session": date()}


def media_hashes():
    class Text:
        def load_file(self, path):
            return path.read_text()

    with tempfile.TemporaryDirectory() as folder:
        path, found = pathlib.Path(folder).resolve() / "picture", []
        for content in "red", "red", "blue":
            path.write_text(content)
            begun = begin_session()
            assert asyncio.run(MediaConnector(allowed_local_media_path=folder).load_from_url_async(path.as_uri(), Text())) == content
            found.append(sorted(begun.media))
    return found


def think(markers, prompt, budget, wishes, output=(), restore=True, prefill_steps=1):
    """Returns the output of a model that says its wishes, unless vLLM forces a token on it."""
    holder, output, params = ThinkingBudgetStateHolder(markers, 2, 0, "cpu", False), list(output), SamplingParams()
    params.thinking_token_budget = budget
    sync_batch = ThinkingBudgetStateHolder.sync_batch if restore else ThinkingBudgetStateHolder.sync_batch.__wrapped__
    sync_batch(holder, BatchUpdate(1, [], [(1, params, prompt, output)], [(1, 0, MoveDirectionality.UNIDIRECTIONAL)]))
    for _ in range(prefill_steps - 1):  # the sampler also runs after the earlier chunks of a prefill
        holder.update_state([output], None)
    for wish in wishes[len(output) :]:
        holder.update_state([output], None)
        budgeted = holder._state[0]
        output.append(holder.think_end_token_ids[budgeted["end_count"]] if budgeted["in_end"] and budgeted["force_index"] else wish)
    return output


def thinking_budgets():
    """Resumes random outputs after each token, and counts those that go on differently."""
    chance, found = random.Random(0), {"cuts": 0, "wrong": 0, "wrong without the plugin": 0}
    for _ in range(400):
        start, end = chance.choice([[1], [1, 2]]), chance.choice([[3], [4, 3], [4, 5, 4, 3]])
        markers = types.SimpleNamespace(reasoning_start_token_ids=start, reasoning_end_token_ids=end)
        prompt = chance.choice([[9], [9, *start], [*start, 9, 9], [*start, 9, *end]])
        wishes = [token for piece in chance.choices([[9], [4], start, end], [20, 2, 3, 1], k=30) for token in piece]
        request = markers, prompt, chance.randrange(12), wishes
        want = think(*request)
        for cut in range(1, len(want)):
            found["cuts"] += 1
            found["wrong"] += think(*request, want[:cut], prefill_steps=chance.choice([1, 3])) != want
            found["wrong without the plugin"] += think(*request, want[:cut], restore=False) != want
    return found


def inherits_budget(sync_batch):
    """Says whether a request without a budget gets that of a finished one, to whose row it moves."""
    markers = types.SimpleNamespace(reasoning_start_token_ids=[1], reasoning_end_token_ids=[2])
    holder, budgeted = ThinkingBudgetStateHolder(markers, 2, 0, "cpu", False), SamplingParams(thinking_token_budget=3)
    sync_batch(holder, BatchUpdate(2, [], [(0, budgeted, [9], []), (1, SamplingParams(), [9], [])], []))
    sync_batch(holder, BatchUpdate(1, [], [], [(1, 0, MoveDirectionality.UNIDIRECTIONAL)]))  # a row that is filled is not listed as removed
    return holder.has_tracked_requests()


if __name__ == "__main__":
    patched = ThinkingBudgetStateHolder.sync_batch
    inherits = {"with the plugin": inherits_budget(patched), "without it": inherits_budget(patched.__wrapped__)}
    print(json.dumps({"dates": harmony_dates(), "media": media_hashes(), "budgets": thinking_budgets(), "inherits": inherits}))
