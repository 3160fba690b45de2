"""Speaks with a plugin as the proxy does, and checks what both plugins have in common."""

import itertools
import json
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from instances import until

PATIENCE = 300
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def call(url, body=None, headers=None):
    headers = {"Content-Type": "application/json", "Authorization": "Bearer admin"} | (headers or {})
    data = None if body is None else json.dumps(body).encode()
    return direct.open(urllib.request.Request(url, data, headers), timeout=PATIENCE)


def report(url):
    with call(f"{url}/health", headers={"X-Serry-Report": "1"}) as response:
        return response.headers


def await_state(url, state=None, stalled=False):
    def reached():
        found = report(url)
        return (found["X-Serry-State"], float(found["X-Serry-Stalled"]) > 0) == (state, stalled)

    until(reached, lambda: dict(report(url)), PATIENCE)


def open_stream(url, record=None, path="/v1/completions", **fields):
    body = {"model": "m", "prompt": "hi", "max_tokens": 8, "temperature": 0, "stream": True} | fields
    headers = {"X-Serry-Resume": "replay" if record else "record", "X-Serry-Notes": "state"}
    return call(url + path, body | ({"serry_resume": record} if record else {}), headers)


def read(response):
    """Returns the record of a stream, and its events."""
    record, events = {"chunks": []}, []
    with response:
        for line in response:
            if line.startswith(b": serry chunk "):
                record["chunks"].append(json.loads(line.split(b" ", 4)[4]))
            elif line.startswith(b": serry state "):
                record["state"] = json.loads(line.split(b" ", 3)[3])
            elif line.startswith(b"data: {"):
                events.append(json.loads(line[6:]))
    return record, events


def beginning(record, tokens):
    """Returns the record of a stream that has failed after at most so many tokens."""
    ends = itertools.accumulate(len(chunk.get("tokens", ())) for chunk in record["chunks"])
    return record | {"chunks": record["chunks"][: sum(end <= tokens for end in ends)]}


def check_like_preempted(url, folder, preempt, allowed, **fields):
    """Compares a request that the engine has preempted with one that it has resumed at the same token.

    allowed has the beginnings of the names that may differ. It returns what read gives for both streams.
    """
    (dumps := folder / "requests").write_text("")
    running = open_stream(url, **fields)
    preempt()
    record, wanted = read(running)
    got = read(open_stream(url, beginning(record, json.loads(dumps.read_text())["tokens"]), **fields))
    preempted, resumed = map(json.loads, dumps.read_text().splitlines())
    dumps.unlink()
    names = sorted(name for name in preempted | resumed if not name.startswith(tuple(allowed.split())))
    different = [name for name in names if preempted.get(name) != resumed.get(name)]
    assert len(names) > 50 and not different, "\n".join(
        f"{name}: {preempted.get(name)!s:.80} and {resumed.get(name)!s:.80}" for name in different
    )
    return (record, wanted), got


def check_queue_order(url, waiting, tokens):
    """The instance runs one request at a time, of up to so many tokens. waiting returns its queue's length."""
    fields, order = {"max_tokens": tokens, "ignore_eos": True}, []

    def ask(name, record):
        with open_stream(url, record, **fields) as response:
            next(line for line in response if line.startswith(b": serry chunk"))
            order.append(name)

    with ThreadPoolExecutor(3) as pool, open_stream(url, **fields) as running:
        notes = (line[line.index(b"{") :] for line in running if line.startswith(b": serry"))
        begun = {"state": json.loads(next(notes)), "chunks": [json.loads(next(notes))]}
        for count, asked in enumerate([("new", None), ("first", begun), ("second", begun)], 1):
            pool.submit(ask, *asked)
            until(lambda count=count: waiting() == count, waiting, PATIENCE)
    assert order == ["first", "second", "new"]
