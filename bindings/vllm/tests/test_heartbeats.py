"""The heartbeats of both plugins, and vLLM's waits for KV blocks. They need no engine."""

import asyncio
import contextlib
import json
import types

import pytest
from _serry_plugin import heartbeat, middleware, session
from serry_vllm._resume import waits

START = {"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]}
BEAT = b": serry-heartbeat 1.5\n\n"


class Middleware(middleware.Middleware):
    def decode_chunk(self, value):
        return value

    def report(self, app):
        return middleware.state_headers(1.5, False, False)

    def opens_late(self, app):
        return True


def body(data, more=True):
    return {"type": "http.response.body", "body": data, "more_body": more}


def run(route, seconds=b"0.05", routed=False):
    """Returns the statuses and the body that the proxy gets. route can wait until so many heartbeats have been sent."""
    sent = []

    async def send(message):
        sent.append(message)

    async def beats(count):
        async with asyncio.timeout(60):
            while b"".join(message.get("body", b"") for message in sent).count(BEAT) < count:
                await asyncio.sleep(0.01)

    async def main():
        headers = [(middleware.ALIAS if routed else middleware.HEADER, b"record"), (heartbeat.HEADER, seconds)]
        scope = {"type": "http", "path": "/v1/completions", "app": None, "headers": headers}
        with contextlib.suppress(KeyError):
            await Middleware(lambda _, __, send: route(send, beats))(scope, None, send)
        await asyncio.sleep(0.15)  # no heartbeat may follow the end

    asyncio.run(main())
    assert not sent[-1].get("more_body")
    return [m["status"] for m in sent if "status" in m], b"".join(m.get("body", b"") for m in sent)


def test_a_queued_stream_gets_heartbeats_between_its_events():
    async def route(send, beats):
        await send(START)
        await beats(3)
        await send(body(b"event: a\n"))
        await asyncio.sleep(0.2)
        await send(body(b"data: {}\n\n", False))

    _, text = run(route)
    assert text == BEAT * text.count(BEAT) + b"event: a\ndata: {}\n\n"


@pytest.mark.parametrize("seconds", [b"", b"0", b"-1", b"nan", b"soon"])
def test_only_a_proxy_that_asks_gets_them(seconds):
    async def route(send, _):
        await send(START)
        await send(body(b"data: {}\n\n", False))

    assert run(route, seconds) == ([200], b"data: {}\n\n")


@pytest.mark.parametrize("routed", [False, True])
def test_an_error_keeps_its_status_until_the_engine_has_the_request(routed):
    async def route(send, _):
        await asyncio.sleep(0.2)
        await send(START | {"status": 400, "headers": []})
        await send(body(b"{}", False))

    assert run(route, routed=routed) == ([400], b"{}")


@pytest.mark.parametrize("status", [200, 503, 500])
def test_behind_a_router_the_plugin_opens_a_queued_stream(status):
    async def route(send, beats):
        session.current.get().generations["a"] = None
        await beats(2)
        if status == 500:
            raise KeyError
        await send(START | {"status": status})
        await send(body(b'data: {"a": 1}\n\n' if status == 200 else b'{"message": "full"}', False))

    statuses, text = run(route, routed=True)
    event = json.loads(text.partition(b"data: ")[2])
    assert statuses == [200] and event.get("error", {"code": 200})["code"] == status
    assert status != 503 or event["serry_answer"] == {"message": "full"}


def test_only_a_wait_for_kv_blocks_counts():
    def request(status):
        return types.SimpleNamespace(status=types.SimpleNamespace(name=status))

    module = types.SimpleNamespace(EngineCore=type("EngineCore", (), {}))
    waits.patch_core(module)
    core, remote = module.EngineCore(), request("WAITING_FOR_REMOTE_KVS")
    requests = {"0_lost-1f": remote, "arrived-2e": remote, "queued-3d": request("WAITING")}
    core.scheduler = types.SimpleNamespace(requests=requests, finished_recving_kv_req_ids={"arrived-2e"})

    async def call(method):
        return [getattr(core, method)()]

    config, client = types.SimpleNamespace(kv_transfer_config=1), types.SimpleNamespace(call_utility_all_async=call)
    found = waits.Waits(types.SimpleNamespace(vllm_config=config, engine_core=client))

    async def twice():
        await found.update()
        await asyncio.sleep(0.05)
        await found.update()

    asyncio.run(twice())
    assert found.longest(["lost"]) >= 0.04 and found.longest(["arrived", "queued"]) == 0
