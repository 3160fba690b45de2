"""real.py PROXY cuts | real.py PROXY kill PID SURVIVOR compares disturbed streams of the tiny model of model.py with undisturbed ones.

It prints a line of JSON for each kind of request. With kill, all of them run on the instance in the process group PID when that is
killed. SURVIVOR is the URL of the other instance.
"""

import base64
import io
import json
import os
import signal
import sys
import threading
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor

from clients import ERRORS, Clients
from PIL import Image

TOKENS = 50
WORDS = {"type": "string", "pattern": "^[a-z]{40,60}$"}
SCHEMA = {"type": "object", "properties": {"city": WORDS, "land": WORDS}, "required": ["city", "land"], "additionalProperties": False}
END_OF_REASONING = "49153"  # the token </think>
FEW = {str(token): 100 for token in range(1000, 1008)}  # so that tokens repeat, and penalties matter


def picture(color):
    data = io.BytesIO()
    Image.new("RGB", (32, 32), color).save(data, "PNG")
    return [{"type": "image_url", "image_url": {"url": f"data:image/png;base64,{base64.b64encode(data.getvalue()).decode()}"}}]


def requests(tokens):
    """Returns the route, the prompt and the options of each kind of request."""
    greedy, seeded = {"temperature": 0, "max_tokens": tokens}, {"temperature": 1.5, "seed": 7, "max_tokens": tokens}
    schema = {"response_format": {"type": "json_schema", "json_schema": {"name": "place", "schema": SCHEMA}}}
    tool = {"tools": [{"type": "function", "function": {"name": "go", "parameters": SCHEMA}}]}
    no_thinking = {"chat_template_kwargs": {"enable_thinking": False}}
    at_once = {"extra_body": no_thinking}
    soon = {"logit_bias": {END_OF_REASONING: 13}}
    return {
        "greedy": ("chat", "hi", greedy | {"logprobs": True, "top_logprobs": 2}),
        "seed": ("completion", "hi", seeded),
        "choices": ("chat", "hi", seeded | {"n": 3}),
        "penalties": ("completion", "hi", greedy | {"logit_bias": FEW, "presence_penalty": 1.5, "frequency_penalty": 0.7}),
        "min_tokens": ("completion", "hi", greedy | {"logit_bias": {"2": 100}, "extra_body": {"min_tokens": tokens - 10}}),
        "echo": ("completion", "hi", greedy | {"echo": True, "logprobs": 1}),
        "schema": ("chat", "hi", seeded | schema | at_once),
        "schema after reasoning": ("chat", "hi", seeded | schema | soon),
        "forced tool": ("chat", "hi", seeded | tool | at_once | {"tool_choice": {"type": "function", "function": {"name": "go"}}}),
        "thinking budget": ("chat", "<think>hi", greedy | {"extra_body": {"thinking_token_budget": 7}}),
        "image": ("chat", [*picture("red"), {"type": "text", "text": "hi"}], greedy),
        "response": ("response", "hi", {"temperature": 1.5, "max_output_tokens": tokens, "extra_body": {"seed": 7} | no_thinking}),
        "message": ("message", "hi", {"max_tokens": tokens, "extra_body": {"temperature": 0}}),
    }


def ask(clients, route, prompt, options, cuts=(), watch=None):
    """Returns the assembled answer. The prefix caches have nothing of the request until it fails."""
    name = uuid.uuid4().hex
    options = options | {"extra_body": options.get("extra_body", {}) | {"cache_salt": name}}
    try:
        answer = getattr(clients, route)(prompt, watch, extra_headers={"X-Cut": ":".join(map(str, [name, *cuts]))}, **options)
    except ERRORS as error:
        return {"error": str(error)}
    return answer | {"events": None}


def cut(clients):
    def disturbed(request):
        # A token is a comment and mostly an event. After the longest cut, the prefill takes several steps of the engine. With two
        # instances, the next cut returns the request to a cache that has its prompt and some of its output.
        want, *got = (ask(clients, *request, cuts) for cuts in ((), (8,), (76, 48)))
        return want, got

    chosen = requests(TOKENS)
    with ThreadPoolExecutor(4) as pool:
        for name, (want, got) in zip(chosen, pool.map(disturbed, chosen.values()), strict=True):
            yield name, want, got


def kill(clients, proxy, group, survivor):
    def admin(action):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        direct.open(f"{proxy}/instances/{action}?url={survivor}", b"", timeout=60).close()

    chosen = requests(2 * TOKENS)
    unstarted, lock = set(chosen), threading.Lock()

    def disturbed(name):
        events = 0

        def watch():
            nonlocal events
            events += 1
            if events == 3:
                with lock:
                    unstarted.remove(name)
                    if not unstarted:
                        os.killpg(int(group), signal.SIGKILL)
                        admin("resume")

        return name, wanted[name], [ask(clients, *chosen[name], watch=watch)]

    admin("drain")
    with ThreadPoolExecutor(len(chosen)) as pool:
        wanted = dict(zip(chosen, pool.map(lambda request: ask(clients, *request), chosen.values()), strict=True))
        yield from pool.map(disturbed, chosen)


if __name__ == "__main__":
    both = Clients(sys.argv[1])
    for request, want, got in cut(both) if sys.argv[2] == "cuts" else kill(both, sys.argv[1], *sys.argv[3:]):
        print(json.dumps({"request": request, "undisturbed": want, "disturbed": got}), flush=True)
