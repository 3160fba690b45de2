"""rounds.py PROXY SEED any|greedy sends requests on all routes at once, streamed and not, for each line of its input.

It prints their answers as a line of JSON. Its first line has the number of generations in a round. The greedy requests repeat
themselves, so that n-gram speculation finds drafts.
"""

import json
import random
import sys
from concurrent.futures import ThreadPoolExecutor

from clients import Clients
from real import FEW, TOKENS, ask, requests

WORDS = "river moon bread chess volcano paper garden winter signal copper".split()


def greedy_requests():
    few = {"allowed_token_ids": list(map(int, FEW))[:3]}
    no_thinking = {"chat_template_kwargs": {"enable_thinking": False}}
    greedy = {"temperature": 0, "max_tokens": TOKENS}
    return {
        "chat": ("chat", "", greedy | {"extra_body": few}),
        "completion": ("completion", "", greedy | {"extra_body": few}),
        "response": ("response", "", {"temperature": 0, "max_output_tokens": TOKENS, "extra_body": no_thinking}),
        "message": ("message", "", {"max_tokens": TOKENS, "extra_body": {"temperature": 0}}),
    }


def chosen(seed, kind):
    chance, streams = random.Random(seed), greedy_requests() if kind == "greedy" else requests(TOKENS)
    found = {}
    for name, (route, prompt, options) in streams.items():
        words = " ".join(chance.choices(WORDS, k=chance.randrange(1, 60)))
        if route == "response":  # each API server has a store of its own
            options = options | {"store": False}
        found[name] = route, f"{words} {prompt}" if isinstance(prompt, str) else prompt, options
    for name in ("chat", "completion", "response", "message") if kind == "greedy" else ("choices", "seed", "response", "message"):
        route, prompt, options = found[name]
        found[f"whole {name}"] = "whole", prompt, options | {"route": route}
    return found


if __name__ == "__main__":
    clients, asked = Clients(sys.argv[1]), chosen(*sys.argv[2:])
    print(sum(options.get("n", 1) for _, _, options in asked.values()), flush=True)
    with ThreadPoolExecutor(len(asked)) as pool:
        for _ in sys.stdin:
            print(json.dumps(dict(zip(asked, pool.map(lambda request: ask(clients, *request), asked.values()), strict=True))), flush=True)
