"""mock_engine.py HOST PORT WEIGHTS [SLOTS]: a model that counts, behind the plugins' real middleware.

It runs SLOTS requests at a time, and queues the others. The prompt "crash" ends it at its tenth token.
The prompt "beams" gets no notes of its tokens.
GET /running has its number of requests, /received all so far, and /tokens what it has generated.
After GET /hang it makes no more steps.
"""

import asyncio
import json
import os
import sys
import time
import types
import uuid

import uvicorn
from _serry_plugin import middleware, session, state

HOST, PORT, WEIGHTS, *SLOTS = sys.argv[1:]
MODEL = state.Model("config", WEIGHTS, "", None)
PAGES = {"/health": {}, "/hang": {}, "/version": {"version": "0.32.0"}, "/running": 0, "/received": 0, "/tokens": 0}
PAGES["/v1/models"] = {"object": "list", "data": [{"id": "m", "object": "model", "owned_by": "vllm"}]}
hung, slots = [], asyncio.Semaphore(int(*SLOTS) or 10000)


async def generate(request, write, gone):
    current, name = session.current.get(), uuid.uuid4().hex
    if current and current.earlier:
        try:
            state.check_model(current.earlier.model, MODEL, current.any_weights)
        except ValueError as error:
            return current.refuse(str(error))
    length = request.get("max_tokens") or request["max_completion_tokens"]
    if current and request.get("prompt") == "beams":
        current.note("obstacle it uses beam search")
        await current.flush()
        current = None
    for i in range(length):
        if not current or i >= len(current.recorded[0, 0]):
            await asyncio.wait([gone], timeout=600 if hung else 0.05)
            if gone.done():
                return
            if request.get("prompt") == "crash" and i == 10:
                os._exit(1)
            if current:
                current.note_state(MODEL)
                current.note(f"chunk 1 {i}")
                if getattr(current, "whole", False):  # the plugin may be of an earlier release
                    await current.flush()
            PAGES["/tokens"] += 1
        choice = {"index": 0, "text": f"{i} ", "finish_reason": "length" if i == length - 1 else None}
        await write(f"data: {json.dumps({'id': name, 'model': 'm', 'choices': [choice]})}\n\n")
    await write("data: [DONE]\n\n")


async def app(scope, receive, send):
    async def begin(status, kind):
        await send({"type": "http.response.start", "status": status, "headers": [(b"content-type", kind)]})

    async def write(text, more=True):
        await send({"type": "http.response.body", "body": text.encode(), "more_body": more})

    if scope["path"] == "/hang":
        hung.append(time.monotonic())
    if scope["method"] == "GET" or scope["path"].endswith("/render"):  # vllm-router asks for a prompt's tokens there
        await begin(200 if scope["path"] in PAGES else 404, b"application/json")
        return await write(json.dumps(PAGES.get(scope["path"])), False)
    request = json.loads(await middleware._read(receive))
    if request.get("stream"):
        await begin(200, b"text/event-stream")
    elif getattr(session.current.get(), "whole", False):  # as in vLLM, the plugin opens its stream before the queue
        await session.current.get().flush()
    PAGES["/running"] += 1
    PAGES["/received"] += 1
    async with slots:
        output = write if request.get("stream") else lambda _: asyncio.sleep(0)
        await generate(request, output, asyncio.ensure_future(receive()))
    PAGES["/running"] -= 1
    if not request.get("stream"):
        await begin(200, b"application/json")
        text = "".join(f"{i} " for i in range(request.get("max_tokens") or request["max_completion_tokens"]))
        await write(json.dumps({"choices": [{"index": 0, "text": text, "finish_reason": "length"}]}))
    await write("", False)


class Middleware(middleware.Middleware):
    async def __call__(self, scope, receive, send):
        await super().__call__(scope | {"app": None}, receive, send)

    def decode_chunk(self, value):
        return types.SimpleNamespace(prompt=0, choice=0)

    def report(self, app):
        headers = middleware.state_headers(time.monotonic() - hung[0] if hung else 0, False, False)
        return [*headers, (middleware.MODEL, f"config {WEIGHTS}".encode())]


uvicorn.run(Middleware(app), host=HOST, port=int(PORT), lifespan="off", log_level="error", ws="none")
