"""An ASGI middleware for vLLM or SGLang that ends a stream early, as the death of its instance would.

A request with the header "X-Cut: NAME:N" is cut after N events or comments, unless the header also has a later count: the Kth
attempt of a request is cut after the Kth count. GET /sent/NAME returns how many the last attempt in this process has sent.

With the header X-Hold, the first attempt waits for /release/NAME before it begins. /held/NAME returns 1 once it waits.
"""

import asyncio
import re


class Cutter:
    sent, held = {}, {}

    def __init__(self, app):
        self.app = app

    async def __call__(self, scope, receive, send):
        headers = dict(scope.get("headers", ()))
        if asked := re.fullmatch(r"/(sent|held|release)/(\w+)", scope.get("path", "")):
            action, name = asked.groups()
            if action == "release" and name in self.held:
                self.held.pop(name).set()
            await send({"type": "http.response.start", "status": 200})
            number = self.sent.get(name, 0) if action == "sent" else name in self.held
            return await send({"type": "http.response.body", "body": b"%d" % number})
        if b"x-cut" not in headers or scope["method"] != "POST" or not scope["path"].startswith(("/v1/", "/generate")):
            return await self.app(scope, receive, send)
        name, *counts = headers[b"x-cut"].decode().split(":")
        retry = re.search(rb"-retry(\d+)$", headers.get(b"x-request-id", b""))
        if b"x-hold" in headers and not retry:
            self.held[name] = asyncio.Event()
            await asyncio.wait_for(self.held[name].wait(), 300)
        counts = counts[int(retry[1]) if retry else 0 :]
        self.sent[name], cut = 0, False

        async def cutting(message):
            nonlocal cut
            if cut:
                return
            if not message.get("more_body"):
                return await send(message)
            blocks = [block + b"\n\n" for block in message["body"].split(b"\n\n")[:-1]]
            if counts and self.sent[name] + len(blocks) >= int(counts[0]):
                blocks, cut = blocks[: int(counts[0]) - self.sent[name]], True
            self.sent[name] += len(blocks)
            await send(message | {"body": b"".join(blocks), "more_body": not cut})
            if cut:
                serving.cancel()

        serving = asyncio.create_task(self.app(scope, receive, cutting))
        try:
            await serving
        except asyncio.CancelledError:
            if not cut:
                raise
