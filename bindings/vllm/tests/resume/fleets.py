"""fleets.py SCENARIO PROXY INSTANCE... disturbs requests on all routes, in a fleet of scripted.py. It prints what sweep.py prints.

All requests begin on the first instance.
"""

import json
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from clients import Clients
from sweep import REQUESTS, ask, call, compare, prompt_for

COUNTING = [("a b c d ", 12)]
STREAMS = {
    "chat": ("chat", "none", COUNTING, {}),
    "choices": ("chat", "none", COUNTING, {"n": 2}),
    "completion": ("completion", "none", COUNTING, {"max_tokens": 25, "prompts": 2}),
    "response": ("response", "none", COUNTING, {}),
    "message": ("message", "none", COUNTING, {"max_tokens": 25}),
}
WHOLE = {f"whole {route}": ("whole", "none", COUNTING, {"route": route}) for route in ("chat", "completion", "response", "message")}
WHOLE["whole choices"] = ("whole", "none", COUNTING, {"route": "chat", "n": 2})


def until(condition):
    deadline = time.monotonic() + 300
    while not (value := condition()):
        assert time.monotonic() < deadline, "a wait has timed out"
        time.sleep(0.01)
    return value


class Fleet:
    def __init__(self, proxy, *instances):
        self.proxy, self.first, self.others, self.clients = proxy, instances[0], instances[1:], Clients(proxy)
        self.exact = True

    def status(self):
        return next(i for i in json.loads(call(f"{self.proxy}/instances")) if i["url"] == self.first)

    def admin(self, action, instances):
        for url in instances:
            call(f"{self.proxy}/instances/{action}?url={url}", b"")

    def use_first(self):
        self.admin("drain", self.others)
        self.admin("resume", [self.first])
        until(lambda: self.status()["ready"])

    def moved(self, request, cuts, headers):
        """Returns the answer to a request that begins on the first instance, and can be continued only by the others."""
        self.use_first()
        name = uuid.uuid4().hex
        headers = headers | {"X-Cut": ":".join(map(str, [name, *cuts])), "X-Hold": "1"}
        with ThreadPoolExecutor(1) as pool:
            answer = pool.submit(ask, self.clients, request, (), headers, self.exact)
            until(lambda: call(f"{self.first}/held/{name}") == b"1" or answer.done())
            self.admin("drain", [self.first])
            self.admin("resume", self.others)
            call(f"{self.first}/release/{name}")
            return answer.result()[1]

    def each(self, requests, cases, disturbed):
        for name, request in requests.items():
            self.use_first()
            want = ask(self.clients, request, exact=self.exact)[1]
            yield name, compare(want, cases, lambda case, request=request: disturbed(request, case))

    def mixed(self, fault=None):
        """The other instances differ from the first in some way."""
        return self.each(STREAMS, [(12,)], lambda request, cuts: self.moved(request, cuts, {"X-Fault": fault} if fault else {}))

    def twice(self):
        """The stream moves again, with the state that a continuing instance has reported."""
        return self.each(STREAMS, [(12,), (12, 22)], lambda request, cuts: self.moved(request, cuts, {}))

    def upgrade(self):
        """The previous release merges the steps after a replay, so only the assembled answers are equal."""
        self.exact = False
        return self.twice()

    def updated(self):
        """The first instance gets new weights within the stream."""
        return self.mixed("update:1")

    def late(self):
        """The instance that takes a stream gets other weights before its first new token."""
        return self.mixed("late:1")

    def busy(self):
        """More continuations are turned away than the proxy has retries."""
        return self.each(STREAMS, ["full:5", "filling:5"], lambda request, fault: self.moved(request, (12,), {"X-Fault": fault}))

    def aborts(self):
        """At 0 tokens, a request is still queued or in its prefill."""

        def aborted(request, tokens):
            self.admin("resume", self.others)
            return ask(self.clients, request, (), {"X-Fault": f"abort:{tokens}"})[1]

        tools = {name: REQUESTS[name] for name in ("responses_tool", "messages_tool")}
        yield from self.each(STREAMS | WHOLE | tools, [0, 1, 9], aborted)
        self.use_first()
        yield "background", compare({"status": "failed"}, [0, 5], self.background)

    def background(self, tokens):
        responses = self.clients.openai.responses
        headers = {"X-Cut": uuid.uuid4().hex, "X-Fault": f"abort:{tokens}"}
        begun = responses.create(model="m", input=prompt_for(COUNTING), background=True, extra_headers=headers)
        return until(lambda: (status := responses.retrieve(begun.id).status) != "queued" and {"status": status})

    def hung(self):
        """The first instance stays healthy and sends comments, but its engine makes no step. It comes back when the engine does."""
        self.use_first()
        requests = STREAMS | WHOLE
        wanted = {name: ask(self.clients, request)[1] for name, request in requests.items()}
        call(f"{self.first}/hang", b"")
        with ThreadPoolExecutor(len(requests)) as pool:
            answers = {name: pool.submit(ask, self.clients, request) for name, request in requests.items()}
            until(lambda: (status := self.status())["requests"] == len(requests) or not status["ready"])
            self.admin("resume", self.others)
            for name, answer in answers.items():
                yield name, compare(wanted[name], [answer], lambda answer: answer.result()[1])
        until(lambda: not self.status()["ready"])
        call(f"{self.first}/wake", b"")
        until(lambda: self.status()["ready"])


if __name__ == "__main__":
    for request, result in getattr(Fleet(*sys.argv[2:]), sys.argv[1])():
        print(json.dumps({"request": request} | result, default=str), flush=True)
