"""cuts.py PROXY INSTANCE [REQUEST...] is the sweep of the tests of serry-vllm, with the requests that SGLang has."""

import functools
import json
import sys

from harness import PARSERS
from sglang_clients import Clients
from sweep import BYTES, LONG_REQUESTS, REQUESTS, TEXT, sweep

REQUESTS = {name: request for name, request in REQUESTS.items() if request[1] in PARSERS and name not in ("interval", "qwen3_hide")} | {
    "responses": ("response", "none", "It is sunny.", {}),  # SGLang streams no log-probabilities on this route
    "generate": ("generate", "none", BYTES, {"return_logprob": True, "top_logprobs_num": 2, "return_text_in_logprobs": True}),
    "generate_stop": ("generate", "none", TEXT, {"sampling_params": {"stop": ["\n\nBye"], "stream_interval": 3}}),
    "generate_regex": ("generate", "none", TEXT, {"sampling_params": {"stop_regex": [r"\*\* h\w+"]}}),
    "generate_batch": ("generate", "none", "It is sunny.", {"prompts": 2, "sampling_params": {"n": 2}}),
    "token_ids": ("completion", "none", BYTES, {"extra_body": {"return_token_ids": True}}),
}
LONG_REQUESTS = {name: LONG_REQUESTS[name] for name in ("long_v3_tool", "long_responses_tool")}

if __name__ == "__main__":
    proxy, instance, *names = sys.argv[1:]
    run, known = functools.partial(sweep, Clients(proxy), instance, False, threads=8), REQUESTS | LONG_REQUESTS
    for name in names or known:
        print(json.dumps({"request": name} | run(known[name], name in LONG_REQUESTS)), flush=True)
