"""sampled.py PROXY single|pair sends requests on all routes at once to the tiny model of models.py, for each line of its input.

A line has the cuts of cutting.py, or "kill" and a process group, which is killed once streams are running. It prints the answers to each
line as JSON.
"""

import json
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from real import FEW, SCHEMA, ask
from sglang_clients import Clients

TOKENS = 48


def requests(pair):
    """Returns the route, the prompt and the options of each kind of request."""
    greedy, some = {"temperature": 0, "max_tokens": TOKENS}, {"top_k": 20}  # without top_k, a seed's tokens depend on the rest of the batch
    seeded = {"temperature": 1.5, "seed": 7, "max_tokens": TOKENS, "extra_body": some}
    schema = {"response_format": {"type": "json_schema", "json_schema": {"name": "place", "schema": SCHEMA}}}
    tool = {"tools": [{"type": "function", "function": {"name": "go", "parameters": SCHEMA, "strict": True}}]}
    at_once = {"extra_body": {"chat_template_kwargs": {"enable_thinking": False}} | some}
    found = {
        "greedy": ("chat", "hi", greedy | {"logprobs": True, "top_logprobs": 2}),
        "seed": ("completion", "hi", seeded),
        "prompts": ("completion", "hi", greedy | {"prompts": 2}),
        "penalties": ("completion", "hi", greedy | {"logit_bias": FEW, "presence_penalty": 1.5, "frequency_penalty": 0.7}),
        "min_tokens": ("completion", "hi", greedy | {"logit_bias": {"2": 100}, "extra_body": {"min_tokens": TOKENS - 5}}),
        "schema": ("chat", "hi", seeded | schema | at_once),
        "schema after reasoning": ("chat", "hi", seeded | schema | {"logit_bias": {"49153": 6}}),  # the token </think>
        "forced tool": ("chat", "hi", seeded | tool | at_once | {"tool_choice": {"type": "function", "function": {"name": "go"}}}),
        "generate": ("generate", "hi", {"sampling_params": {"max_new_tokens": TOKENS}, "return_logprob": True}),
        "response": ("response", "hi", {"temperature": 0, "max_output_tokens": TOKENS, "store": False} | at_once),
        "message": ("message", "hi", {"max_tokens": TOKENS, "extra_body": {"temperature": 0}}),
        "whole": ("whole", "hi", greedy | {"route": "completion"}),
    }
    alone = {"choices": ("chat", "hi", seeded | {"n": 3}), "echo": ("completion", "hi", greedy | {"echo": True, "logprobs": 1})}
    return found if pair else found | alone  # SGLang's pairs have neither


def killer(group):
    events, lock = 0, threading.Lock()

    def watch():
        nonlocal events
        with lock:
            events += 1
            if events == 150:
                os.killpg(group, signal.SIGKILL)

    return watch


def answers(clients, asked, words):
    cuts, watch = ((), killer(int(words[1]))) if words[:1] == ["kill"] else (words, None)
    with ThreadPoolExecutor(len(asked)) as pool:
        return dict(zip(asked, pool.map(lambda request: ask(clients, *request, cuts, watch), asked.values()), strict=True))


if __name__ == "__main__":
    both, chosen = Clients(sys.argv[1]), requests(sys.argv[2] == "pair")
    for line in sys.stdin:
        print(json.dumps(answers(both, chosen, line.split())), flush=True)
