"""The parts of resuming that need no vLLM."""

import asyncio
import datetime
import json
import random
import time
import types

import pytest
from _serry_plugin import features, middleware, session, state, turns
from serry_vllm._resume import chunks, core, health, hooks, sampling, server, steps

CHUNK = chunks.Chunk(1, 2, [7, 8], "stop", 0, [[[7, -0.5, 1, "é"]], [[8, -1.0, 3, None]]], "digest", [[], [[5, -2.0, 1, "a"]]])
MODEL, PROMPT = state.Model("config", "weights", "adapter", "1"), state.Prompt("tokens", "media", "sampling", 60)
STATE = state.State(MODEL, {1: PROMPT}, datetime.datetime(2026, 12, 31, 23, 59, 59, 5), {(1, 2): [("0", 0), ("1", 1)]})
RECORD = {"chunks": [json.loads(CHUNK.encode())], "items": [{"id": "a"}], "state": json.loads(STATE.encode()), "any_weights": True}
BODY = {"model": "m", "serry_resume": RECORD}


def call(app, body=b"", mode=None, path="/v1/chat/completions", headers=()):
    """Returns the status, the headers and the body of the middleware's answer."""
    sent, parts = [], [{"body": body[5:]}, {"body": body[:5], "more_body": True}]

    async def receive():
        return parts.pop()

    async def send(message):
        sent.append(message)

    headers = [(middleware.HEADER, mode), *headers] if mode else []
    scope = {"type": "http", "path": path, "app": types.SimpleNamespace(state=None), "headers": headers}
    asyncio.run(server.Middleware(app)(scope, receive, send))
    return sent[0]["status"], dict(sent[0]["headers"]), b"".join(message["body"] for message in sent[1:])


async def route(_, receive, send):
    """Streams the request that it has got, and the tokens of its session."""
    current, request = session.current.get(), await receive()
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
    if current:
        current.note(f"chunk {[c.tokens for c in current.recorded[1, 2]]}")
    await send({"type": "http.response.body", "body": request["body"]})


def test_only_the_proxys_header_starts_a_session():
    body = json.dumps(BODY).encode()
    assert call(route, body) == (200, {b"content-type": b"text/event-stream"}, body[:5])
    assert call(route, body, path="/health")[1][middleware.HEADER] == middleware.PROTOCOL
    assert call(route, body, b"record")[2] == b": serry chunk []\n\n" + body[:5]
    _, headers, answer = call(route, body, b"replay")
    assert headers[middleware.HEADER] == middleware.PROTOCOL and answer == b': serry chunk [[7, 8]]\n\n{"model": "m"}'


@pytest.mark.parametrize(
    ("mode", "body", "error"),
    [
        (b"other", b"{}", "record or replay"),
        (b"replay", b"{}", "no list serry_resume.chunks"),
        (b"replay", b"[" * 100_000, "nested too deeply"),
        (b"replay", b'{"serry_resume": {"chunks": [{"tokens": [-1]}]}}', "invalid value for tokens"),
        (b"replay", b'{"serry_resume": {"chunks": [], "state": {"model": {}, "prompts": []}}}', "invalid value for config"),
    ],
    ids=["mode", "missing", "deep", "token", "state"],
)
def test_bad_requests(mode, body, error):
    status, _, answer = call(route, body, mode)
    assert status == 400 and error in json.loads(answer)["error"]["message"]


def test_fuzzed_records_are_refused_or_survive_a_round_trip():
    assert middleware.parse(json.dumps(BODY).encode(), chunks.decode) == ({"model": "m"}, ([CHUNK], [{"id": "a"}], STATE, True, False))
    chance, values, accepted = random.Random(0), [None, True, -1, 3, 0.5, "", "stop", [], [[]], [1], [[[1]]], {}, {"a": 1}], 0

    def mutated(value):
        if chance.random() < 0.03:
            return chance.choice(values)
        if isinstance(value, dict):
            return {name: mutated(v) for name, v in value.items()}
        return [mutated(v) for v in value] if isinstance(value, list) else value

    for _ in range(3000):
        try:
            found = middleware.parse(json.dumps(mutated(BODY)).encode(), chunks.decode)[1]
        except ValueError:
            continue
        accepted += 1
        assert found.state is None or state.decode(json.loads(found.state.encode())) == found.state
        for chunk in found.chunks:
            assert chunks.decode(json.loads(chunk.encode())).encode() == chunk.encode()
    assert 100 < accepted < 2900


def test_only_a_proxy_that_asks_gets_the_state_and_only_when_it_changes():
    async def versions(_, __, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
        for version in "112":
            session.current.get().note_state(MODEL._replace(version=version), (1, 2), STATE.starts[1, 2])
        await send({"type": "http.response.body", "body": b""})

    body = json.dumps(BODY).encode()
    _, headers, answer = call(versions, body, b"replay", headers=[(middleware.NOTES, b"later, state")])
    noted = [state.decode(json.loads(note.removeprefix(": serry state "))) for note in answer.decode().split("\n\n")[:-1]]
    assert headers[middleware.NOTES] == b"state" and noted == [STATE, STATE._replace(model=MODEL._replace(version="2"))]
    _, headers, answer = call(versions, body, b"replay")
    assert middleware.NOTES not in headers and answer == b""


@pytest.mark.parametrize(("refuses", "want"), [(False, (503, "request_aborted")), (True, (409, "continuation_refused"))])
def test_an_error_replaces_an_answer_that_is_not_streamed(refuses, want):
    async def whole(_, __, send):
        if refuses:
            session.current.get().refuse("it has other weights")
        else:
            session.current.get().abort()
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"application/json")]})
        await send({"type": "http.response.body", "body": b'{"status": "completed"}'})

    status, headers, answer = call(whole, b"{}", b"record")
    assert (status, json.loads(answer)["error"]["code"]) == want and headers[middleware.HEADER] == middleware.PROTOCOL


def test_a_task_that_outlives_its_request_sends_nothing():
    async def scenario():
        sent = asyncio.Queue()
        begun = session.Session("/v1/responses", sent.put, session.Record([], []), False)
        await begun.send({"type": "http.response.start", "headers": [(b"content-type", b"text/event-stream")]})
        begun.end()
        begun.abort()
        await begun.flush()
        assert sent.qsize() == 1 and begun.aborted

    asyncio.run(scenario())


JOB_1, JOB_2, OTHER_JOB = "1\x1fjob\x1f1", "2\x1fjob\x1f2", "1\x1fother\x1f1"


@pytest.mark.parametrize(
    ("version", "change", "any_weights", "error"),
    [
        ("1", {}, False, None),
        ("1", {"config": "x"}, True, "another configuration"),
        ("1", {"weights": "x"}, False, "other weights"),
        (None, {"weights": "x"}, False, "other weights"),
        ("1", {"adapter": "x"}, False, "another LoRA adapter"),
        ("1", {"version": "2"}, False, "version '2', and the last token came from '1'"),
        ("1", {"weights": "x", "adapter": "x", "version": "2"}, True, None),
        (JOB_1, {"weights": "x", "version": JOB_2}, False, None),
        (JOB_1, {"version": OTHER_JOB}, False, "other weights"),
        (JOB_1, {"version": JOB_2, "adapter": "x"}, False, "another LoRA adapter"),
    ],
)
def test_which_model_may_continue(version, change, any_weights, error):
    earlier, new = MODEL._replace(version=version), MODEL._replace(**change)
    if error is None:
        assert state.check_model(earlier, new, any_weights) is None
    else:
        with pytest.raises(ValueError, match=error):
            state.check_model(earlier, new, any_weights)


def test_which_prompt_may_continue():
    state.check_generation(PROMPT, PROMPT._replace(limit=61))
    state.check_generation(PROMPT, PROMPT._replace(limit=59), less_room=True)
    state.check_input(PROMPT, PROMPT._replace(limit=1, sampling="x"))  # as on a prefiller
    for check, change, error in [
        (state.check_generation, {"limit": 59}, "room for 59"),
        (state.check_generation, {"sampling": "x"}, "other settings"),
        (state.check_input, {"tokens": "x"}, "chat template"),
        (state.check_input, {"media": "x"}, "media"),
    ]:
        with pytest.raises(ValueError, match=error):
            check(PROMPT, PROMPT._replace(**change))


def test_a_custom_logits_processor_is_an_obstacle():
    def obstacle(*processors):
        config = types.SimpleNamespace(model_config=types.SimpleNamespace(logits_processors=processors))
        return sampling.obstacle(config, types.SimpleNamespace(sampling_type=types.SimpleNamespace(name="GREEDY")))

    assert obstacle() == obstacle("vllm.model_executor.models.deepseek_ocr:NGramPerReqLogitsProcessor") == ""
    assert "custom logits processor mine:Counter" in obstacle("mine:Counter") and "random:Random" in obstacle(random.Random)


def test_a_queue_keeps_steps_apart():
    async def scenario():
        queue = types.SimpleNamespace(ready=asyncio.Event())
        steps.keep_apart(queue)
        waiting = asyncio.create_task(queue.get())
        await asyncio.sleep(0)
        for step in 1, 2, 3:
            queue.put(step)
        assert [await waiting, queue.get_nowait(), await queue.get(), queue.get_nowait()] == [1, 2, 3, None]
        queue.put(4)
        queue.put(ValueError("refused"))
        with pytest.raises(ValueError, match="refused"):
            await queue.get()

    asyncio.run(asyncio.wait_for(scenario(), 60))


class Engines:
    """Stands for an AsyncLLM, its client of the engines and its output processor. The test answers the calls."""

    def __init__(self, api_servers):
        self.engine_core = self.output_processor = self
        self.vllm_config = types.SimpleNamespace(kv_transfer_config=None)
        self._client_count, self.engine_ranks_managed = api_servers, [0, 1]
        self.calls, self.requests, self.asked, self.errored = asyncio.Queue(), False, 0, False

    async def call_utility_all_async(self, _):
        answer = asyncio.Future()
        self.calls.put_nowait(answer)
        return await answer

    def has_unfinished_requests(self):
        self.asked += 1
        return self.requests


@pytest.mark.parametrize("api_servers", [1, 2])
def test_the_time_without_a_step(monkeypatch, api_servers):
    monkeypatch.setattr(health, "INTERVAL", 0.01)
    monkeypatch.setattr(health.store, "fingerprint", lambda _: "a store")

    async def until(condition):
        while not condition():
            await asyncio.sleep(0.001)

    async def scenario():
        engines = Engines(api_servers)
        report = health.Report(engines)

        def stalled():
            return dict(report.headers()).get(health.STALLED)

        unanswered = await engines.calls.get()
        if api_servers == 1:
            await until(lambda: engines.asked > 20)
            assert report.headers() == [(health.STALLED, b"0.0"), (health.STORE, b"a store")], "an idle engine is not stalled"
            engines.requests = True
        await until(lambda: float(stalled()) >= 0.1)
        engines.requests = False  # a stuck engine still has those whose clients have left
        await until(lambda: float(stalled()) >= 0.3)
        unanswered.set_result([False, False])
        await engines.calls.get()
        assert stalled() == b"0.0"
        with report.updating():
            engines.requests = True
            await until(lambda: float(stalled()) >= 0.2)
            assert report.state()[:2] == [(health.STALLED, b"0.0"), (middleware.STATE, b"paused")]
        with report.updating():
            assert middleware.STATE not in dict(report.state()), "an update must not hide an earlier hang"
        engines.engine_ranks_managed = [0]  # the removed engine never answers
        (await engines.calls.get()).set_exception(Exception("Server shutting down"))
        await until(lambda: stalled() is None)
        assert dict(report.state())[middleware.STATE] == b"draining"
        engines.errored = True
        assert report.state() is None

    asyncio.run(asyncio.wait_for(scenario(), 120))


def test_output_must_fit_the_model():
    state.check_output([0, 9], vocabulary=10, room=2)
    with pytest.raises(ValueError, match="vocabulary"):
        state.check_output([10], vocabulary=10, room=2)
    with pytest.raises(ValueError, match="room for 1"):
        state.check_output([0, 9], vocabulary=10, room=1)


def test_an_engine_without_the_plugin_cannot_take_a_resumed_request():
    class Params:
        extra_args, max_tokens, prompt_logprobs = {"a": 1}, 9, None

    resumed = core.with_output(Params(), [3])
    assert (core.output_of(resumed), resumed.max_tokens, core.output_of(Params())) == ([3], None, [])


def test_a_changed_vllm_is_named(tmp_path):
    assert features.unfit(tmp_path, hooks.features(tmp_path))["reports"] == "entrypoints/launchers/app.py is missing"
    (tmp_path / "entrypoints/launchers").mkdir(parents=True)
    (tmp_path / "entrypoints/launchers/app.py").write_text("def build_app(args): return make(args)")
    reason = features.unfit(tmp_path, hooks.features(tmp_path))["reports"]
    assert reason == "build_app in entrypoints/launchers/app.py no longer uses init_entrypoints_middleware"


def test_health_lists_the_features_that_are_off(monkeypatch):
    monkeypatch.setitem(features.OFF, "store_keys", "changed")
    assert {middleware.OFF: b"store_keys", middleware.HEADER: b"1"}.items() <= call(route, path="/health")[1].items()
    monkeypatch.setitem(features.OFF, "streams", "changed")
    headers = call(route, path="/health")[1]
    assert headers[middleware.OFF] == b"store_keys,streams" and middleware.HEADER not in headers
    assert middleware.HEADER not in call(route, b"{}", b"record")[1]


def test_the_versions_of_recorded_tokens():
    def starts(earlier):
        return session.Session("", None, session.Record([CHUNK], [], earlier), True).starts[1, 2]

    assert starts(STATE._replace(starts={(1, 2): [("0", 0), ("1", 1), ("2", 2)]})) == [("0", 0), ("1", 1)]
    assert starts(state.State(MODEL._replace(version=JOB_2), {}, None)) == [("2", 0)]


def test_replays_take_turns():
    queue, ended, ticks = turns.Turns(), [], []

    async def replay(name, length, reader=None, successors=0):
        rank = queue.rank(length)
        for _ in range(length):
            if not queue.spend(rank):
                await queue.wait(rank)
            time.sleep(turns.SLICE)
            ticks.append(name)
            if reader:
                await reader.wait()
        ended.append(name)
        if successors:
            await replay(name, length, successors=successors - 1)

    async def running():
        while True:
            ticks.append("running")
            await asyncio.sleep(0)

    async def scenario():
        reader = asyncio.Event()
        slow, gone, stream = map(asyncio.create_task, [replay("slow", 2, reader), replay("gone", 1), running()])
        asyncio.get_running_loop().call_soon(gone.cancel)
        await asyncio.gather(replay("long", 12), replay("middle", 9), replay("short", 3, successors=7))
        reader.set()
        await slow
        stream.cancel()

    asyncio.run(asyncio.wait_for(scenario(), 120))
    assert ended[0] == "short" and ended[-2:] == ["short", "slow"], "new short replays must not starve a long one"
    assert "middle" not in ticks[ticks.index("long") :] and "long long" not in " ".join(ticks)
