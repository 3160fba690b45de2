"""The parts of resuming that need no vLLM."""

import asyncio
import json
import random

import pytest
from serry_vllm._resume import chunks, core, hooks, server

CHUNK = chunks.Chunk(1, 2, [7, 8], "stop", 0, [[[7, -0.5, 1, "é"]], [[8, -1.0, 3, None]]], "digest", [[], [[5, -2.0, 1, "a"]]])
BODY = {"model": "m", "serry_resume": {"chunks": [json.loads(CHUNK.encode())], "items": [{"id": "a"}]}}


def call(app, body=b"", mode=None, path="/v1/chat/completions"):
    """Returns the status, the headers and the body of the middleware's answer."""
    sent, parts = [], [{"body": body[5:]}, {"body": body[:5], "more_body": True}]

    async def receive():
        return parts.pop()

    async def send(message):
        sent.append(message)

    scope = {"type": "http", "path": path, "app": None, "headers": [(server.HEADER, mode)] if mode else []}
    asyncio.run(server.Middleware(app)(scope, receive, send))
    return sent[0]["status"], dict(sent[0]["headers"]), b"".join(message["body"] for message in sent[1:])


async def route(_, receive, send):
    """Streams the request that it has got, and the tokens of its session."""
    session, request = server.current.get(), await receive()
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
    if session:
        session.note(f"chunk {[c.tokens for c in session.recorded[1, 2]]}")
    await send({"type": "http.response.body", "body": request["body"]})


def test_only_the_proxys_header_starts_a_session():
    body = json.dumps(BODY).encode()
    assert call(route, body) == (200, {b"content-type": b"text/event-stream"}, body[:5])
    assert call(route, body, path="/health")[1][server.HEADER] == server.PROTOCOL
    assert call(route, body, b"record")[2] == b": serry chunk []\n\n" + body[:5]
    _, headers, answer = call(route, body, b"replay")
    assert headers[server.HEADER] == server.PROTOCOL and answer == b': serry chunk [[7, 8]]\n\n{"model": "m"}'


@pytest.mark.parametrize(
    ("mode", "body", "error"),
    [
        (b"other", b"{}", "record or replay"),
        (b"replay", b"{}", "no list serry_resume.chunks"),
        (b"replay", b"[" * 100_000, "nested too deeply"),
        (b"replay", b'{"serry_resume": {"chunks": [{"tokens": [-1]}]}}', "invalid value for tokens"),
    ],
    ids=["mode", "missing", "deep", "token"],
)
def test_bad_requests(mode, body, error):
    status, _, answer = call(route, body, mode)
    assert status == 400 and error in json.loads(answer)["error"]["message"]


def test_fuzzed_records_are_refused_or_survive_a_round_trip():
    assert server.parse(json.dumps(BODY).encode()) == ({"model": "m"}, [CHUNK], [{"id": "a"}])
    chance, values, accepted = random.Random(0), [None, True, -1, 3, 0.5, "", "stop", [], [[]], [1], [[[1]]], {}, {"a": 1}], 0

    def mutated(value):
        if chance.random() < 0.04:
            return chance.choice(values)
        if isinstance(value, dict):
            return {name: mutated(v) for name, v in value.items()}
        return [mutated(v) for v in value] if isinstance(value, list) else value

    for _ in range(3000):
        try:
            found = server.parse(json.dumps(mutated(BODY)).encode())[1]
        except ValueError:
            continue
        accepted += 1
        for chunk in found:
            assert chunks.decode(json.loads(chunk.encode())).encode() == chunk.encode()
    assert 100 < accepted < 2900


def test_output_must_fit_the_model():
    chunks.check_output([0, 9], vocabulary=10, room=2)
    with pytest.raises(ValueError, match="vocabulary"):
        chunks.check_output([10], vocabulary=10, room=2)
    with pytest.raises(ValueError, match="room for 1"):
        chunks.check_output([0, 9], vocabulary=10, room=1)


def test_an_engine_without_the_plugin_cannot_take_a_resumed_request():
    class Params:
        extra_args, max_tokens = {"a": 1}, 9

    resumed = core.with_output(Params(), [3])
    assert (core.output_of(resumed), resumed.max_tokens, core.output_of(Params())) == ([3], None, [])


def test_a_changed_vllm_is_named(tmp_path):
    assert hooks.change(tmp_path) == "entrypoints/launchers/app.py is missing"
    (tmp_path / "entrypoints/launchers").mkdir(parents=True)
    (tmp_path / "entrypoints/launchers/app.py").write_text("def build_app(args): return make(args)")
    assert hooks.change(tmp_path) == "build_app in entrypoints/launchers/app.py no longer uses init_entrypoints_middleware"
