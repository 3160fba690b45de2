"""The parts of resuming that need no SGLang."""

import json
import logging
import random
import sys
import types

import pytest
import serry_sglang
from _serry_plugin import features
from serry_sglang._elastic import refusal
from serry_sglang._resume import chunks
from serry_sglang._resume.choice import Choice

LOGPROBS = {"output_token_logprobs": [(-0.5, 7, "é")], "output_top_logprobs": [[(float("-inf"), 8, None)]]}
LOGPROBS |= {"input_token_logprobs": [(None, 1, "a")], "input_top_logprobs": [None]}
CHUNK = chunks.Chunk(2, [7], "é\n", 1, {"type": "stop", "matched": 7}, LOGPROBS, {"prompt_tokens": 3})


def test_fuzzed_chunks_are_refused_or_survive_a_round_trip():
    assert chunks.decode(json.loads(CHUNK.encode())) == CHUNK and "\n" not in CHUNK.encode() and "Infinity" not in CHUNK.encode()
    chance, values, accepted = random.Random(0), [None, True, -1, 3, 0.5, "", "inf", [], [[]], [1], [[[1]]], {}, {"a": 1}], 0

    def mutated(value):
        if chance.random() < 0.04:
            return chance.choice(values)
        if isinstance(value, dict):
            return {name: mutated(v) for name, v in value.items()}
        return [mutated(v) for v in value] if isinstance(value, list) else value

    for _ in range(3000):
        try:
            chunk = chunks.decode(mutated(json.loads(CHUNK.encode())))
        except ValueError:
            continue
        accepted += 1
        assert chunks.decode(json.loads(chunk.encode())) == chunk
    assert 100 < accepted < 2900


class State:
    """Stands for SGLang's ReqState, and for the loop that fills it."""

    def __init__(self):
        self.output_ids, self.text = [], ""

    def get_text(self):
        return self.text

    def update_request_stats(self):
        pass

    def step(self, tokens, text, finish=None):
        self.update_request_stats()
        self.output_ids += tokens
        self.text += text
        return {"text": None, "meta_info": {"finish_reason": finish, "completion_tokens": len(self.output_ids), "reasoning_tokens": 2}}


def passed(choice, output):
    outputs = (choice.pass_on(chunk, output) for chunk in choice.new_chunks(output))
    return [(o["text"], list(o["output_ids"]), o["meta_info"]["reasoning_tokens"], o["meta_info"]["finish_reason"]) for o in outputs]


def test_steps_stay_apart_when_the_route_is_behind():
    state = State()
    choice = Choice(0, state, incremental=True)
    state.step([1], "a")
    second = state.step([2], "b")
    state.step([3, 4], "cd")  # it arrives while the route has the second
    assert passed(choice, second) == [("a", [1], 1, None), ("b", [2], 2, None)]
    assert passed(choice, state.step([], "", {"type": "stop"})) == [("cd", [3, 4], 2, None), ("", [], 2, {"type": "stop"})]


def test_a_resumed_request_leaves_out_what_was_replayed():
    def resumed():
        choice = Choice(0, state := State(), incremental=False)
        choice.pass_on(chunks.Chunk(tokens=[1, 2], text="a b"), {"meta_info": {}})
        return choice, state

    choice, state = resumed()
    assert passed(choice, state.step([1, 2], "a b")) == [], "a decoder's first output has no new token"
    choice, state = resumed()
    assert passed(choice, state.step([1, 2, 3], "a ")) == [("a b", [1, 2, 3], 2, None)], "a part of a character holds back its word"
    assert passed(choice, state.step([4], "bé")) == [("a bé", [1, 2, 3, 4], 2, None)]
    choice, state = resumed()
    with pytest.raises(ValueError, match="another text"):
        passed(choice, state.step([1, 2, 3], "a xc"))


def test_a_replayed_choice_keeps_its_weight_versions():
    recorded = [chunks.Chunk(tokens=[1]), chunks.Chunk(tokens=[2, 3], finish={"type": "stop"})]
    first, last = Choice(0, State(), True).replay(recorded, {"meta_info": {"weight_version": "3"}}, [("1", 0), ("2", 1)])
    assert (first["meta_info"]["weight_version"], last["meta_info"]["weight_version"]) == ("1", "2")
    assert last["meta_info"]["weight_versions"] == [{"version": "1", "start": 0, "end": 1}, {"version": "2", "start": 1, "end": 3}]


def test_a_changed_sglang_turns_each_feature_off_with_a_warning_and_recovers_no_rank(tmp_path, monkeypatch, caplog, request):
    monkeypatch.setitem(sys.modules, "sglang", types.SimpleNamespace(__file__=str(tmp_path / "__init__.py"), __version__="9.0"))
    monkeypatch.setattr(sys, "argv", ["sglang", "--elastic-ep-join-mode", "recover"])
    request.addfinalizer(features.OFF.clear)
    before = list(sys.meta_path)
    with caplog.at_level(logging.WARNING), pytest.raises(SystemExit, match="wrong answers"):
        serry_sglang.register()
    assert sys.meta_path == before and len(caplog.messages) == sum(map(len, serry_sglang._features().values()))
    assert all("SGLang 9.0" in message and "is missing" in message for message in caplog.messages)

    class Scheduler:
        def __init__(self, server_args):
            pass

    refusal.patch_scheduler(types.SimpleNamespace(Scheduler=Scheduler))
    Scheduler(types.SimpleNamespace(ep_join_mode=None))
    with pytest.raises(SystemExit, match="wrong answers"):
        Scheduler(types.SimpleNamespace(ep_join_mode="recover"))
