"""Completes a prompt with a vLLM prefiller and decoder that are connected by MooncakeConnector, as a proxy would."""

import argparse
import json
import sys
import urllib.error
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Any

TIMEOUT = 120


def fetch(url: str, body: object = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT) as answer:
        return json.load(answer)


def complete(server: str, prompt: str, tokens: int, transfer: object = None) -> Any:
    """Returns the first choice of one server."""
    body = {"prompt": prompt, "max_tokens": tokens, "temperature": 0, "logprobs": 3, "kv_transfer_params": transfer}
    return fetch(f"{server}/v1/completions", body)["choices"][0]


def disaggregated(prefiller: str, bootstrap: str, decoder: str, prompt: str, tokens: int) -> Any:
    """Sends the request to both servers at once, and returns the decoder's choice."""
    transfer_id = f"xfer-{uuid.uuid4()}"
    engine_id = fetch(f"{bootstrap}/query")["0"]["engine_id"]  # changes when the prefiller restarts
    send = {"do_remote_decode": True, "do_remote_prefill": False, "transfer_id": transfer_id}
    receive = {"do_remote_decode": False, "do_remote_prefill": True, "transfer_id": transfer_id}
    with ThreadPoolExecutor(1) as pool:
        prefill = pool.submit(complete, prefiller, prompt, 1, send)
        choice = complete(decoder, prompt, tokens, receive | {"remote_bootstrap_addr": bootstrap, "remote_engine_id": engine_id})
        prefill.result()
    return choice


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("prompt")
    parser.add_argument("--prefiller", default="http://127.0.0.1:8010", help="its API server")
    parser.add_argument("--bootstrap", default="http://127.0.0.1:8998", help="the prefiller's bootstrap server")
    parser.add_argument("--decoder", default="http://127.0.0.1:8020", help="its API server")
    parser.add_argument("--tokens", type=int, default=16, help="how many to generate")
    parser.add_argument("--json", action="store_true", help="print the whole choice, with its log-probabilities")
    args = parser.parse_args()
    try:
        choice = disaggregated(args.prefiller, args.bootstrap, args.decoder, args.prompt, args.tokens)
    except urllib.error.HTTPError as err:
        sys.exit(f"{err.url}: {err}: {err.read().decode(errors='replace')}")
    except OSError as err:
        sys.exit(f"{err}; check that {args.prefiller}, {args.bootstrap} and {args.decoder} are up")
    print(json.dumps(choice) if args.json else choice["text"])


if __name__ == "__main__":
    main()
