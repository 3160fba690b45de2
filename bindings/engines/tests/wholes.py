"""Requests that are not streamed, on every route that continues, and the comparison of their answers."""

import json
import re
import urllib.error

import protocol
import pytest

HELLO = [{"role": "user", "content": "Hello"}]
VARYING = re.compile(
    "id|signature|metrics|created.*|cache.*|.*time.*|.*(_id|_at|_ts|latency|duration|throughput|_queue|_wait|_prefill|_details)"
)
"""Matches ids, times and the counts of cached tokens."""


def requests(engine, options, tokens=40, model="tiny"):
    """Returns pairs of a path and a body. options are those of chats."""
    greedy = {"model": model, "temperature": 0}
    free, chat = greedy | {"max_tokens": tokens, "ignore_eos": True}, greedy | {"messages": HELLO}
    text = free | {"prompt": "Hello"}
    pairs = [("/v1/chat/completions", chat | option) for option in options]
    pairs += [
        ("/v1/chat/completions", chat | free | {"logprobs": True, "top_logprobs": 2}),
        ("/v1/chat/completions", chat | free | {"n": 2, "temperature": 1.5, "top_k": 20, "seed": 3}),
        ("/v1/completions", text),
        ("/v1/completions", text | {"logprobs": 2, "echo": True}),
        ("/v1/completions", text | {"prompt": ["Hello", "world"], "logprobs": 1, "frequency_penalty": 0.5}),
        ("/v1/responses", greedy | {"input": "Hello", "max_output_tokens": tokens, "store": False}),
        ("/v1/messages", chat | {"max_tokens": tokens}),
    ]
    native = {"text": "Hello", "sampling_params": {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True}}
    natives = [native, native | {"return_logprob": True, "top_logprobs_num": 2}, native | {"text": ["Hello", "world"]}]
    return pairs + [("/generate", body) for body in natives if engine == "sglang"]


def ask(url, path, body):
    """Returns the status, the content type and the body."""
    try:
        response = protocol.call(url + path, body)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.headers["Content-Type"], json.load(response)


def comparable(value, number=float):
    """Returns an answer without what differs between any two."""
    if isinstance(value, (list, tuple)):
        return [comparable(one, number) for one in value]
    if isinstance(value, dict):
        if cached := value.get("cache_read_input_tokens"):  # messages count those apart from the other input
            value = value | {"input_tokens": value["input_tokens"] + cached}
        return {key: comparable(one, number) for key, one in value.items() if not VARYING.fullmatch(key)}
    return number(value) if isinstance(value, float) else value


def assert_equal(got, want, about=""):
    """A prefill rounds log probabilities otherwise than a decode step."""
    assert comparable(got) == comparable(want, lambda number: pytest.approx(number, abs=1e-3)), f"{about}\n{got}\n{want}"


def check_cuts(url, relay, requests, cuts=(3, 20)):
    """Cuts each answer at the relays before the decoders, and compares it with the undisturbed one."""
    missed = 0  # an answer may end before its cut
    for request in requests:
        want = ask(url, *request)
        assert want[0] == 200, (request, want)
        for cut in cuts:
            relay.cut(b": serry chunk", cut)
            assert_equal(ask(url, *request), want, request)
            missed += len(relay.plans)
            relay.plans.clear()
    assert missed < len(requests) * len(cuts) / 2


def for_pairs(requests):
    """Leaves out several choices or prompts, which a prefill/decode pair does not serve."""
    return [(path, body) for path, body in requests if "n" not in body and not isinstance(body.get("prompt", body.get("text")), list)]
