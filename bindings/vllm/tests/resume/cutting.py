"""An ASGI middleware for vLLM that ends a stream early, as the death of its instance would.

A request with the header "X-Cut: NAME:N" is cut after N events or comments, unless the header also has a later count: the Kth
attempt of a request is cut after the Kth count. GET /sent/NAME returns how many the last attempt has sent.
"""

import asyncio
import re


class Cutter:
    def __init__(self, app):
        self.app, self.sent = app, {}

    async def __call__(self, scope, receive, send):
        headers = dict(scope.get("headers", ()))
        if scope.get("path", "").startswith("/sent/"):
            await send({"type": "http.response.start", "status": 200})
            return await send({"type": "http.response.body", "body": b"%d" % self.sent.get(scope["path"][6:], 0)})
        if b"x-cut" not in headers or scope["method"] != "POST" or not scope["path"].startswith("/v1/"):
            return await self.app(scope, receive, send)
        name, *counts = headers[b"x-cut"].decode().split(":")
        retry = re.search(rb"-retry(\d+)$", headers[b"x-request-id"])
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
