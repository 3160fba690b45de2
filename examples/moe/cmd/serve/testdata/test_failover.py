"""Checks a running server with the openai package, and kills its rank 0 while streams are open.

Usage: test_failover.py URL MAX_TOKENS, where MAX_TOKENS is more than the server generates during the test.
"""

import json
import os
import signal
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import openai

url, max_tokens = sys.argv[1], int(sys.argv[2])
client = openai.OpenAI(
    base_url=url + "/v1", api_key="unused", max_retries=0, timeout=300, http_client=openai.DefaultHttpxClient(trust_env=False)
)
model = client.models.list().data[0].id


def workers():
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url + "/health", timeout=60) as response:
        return json.load(response)["workers"]


def chat(seed, **options):
    messages = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": f"Tell story number {seed}."}]
    extra = {"ignore_eos": True, "trace": True}
    return client.chat.completions.create(
        model=model, messages=messages, seed=seed, temperature=0.8, top_p=0.9, extra_body=extra, **options
    )


class Reader:
    """Collects the text and the traced tokens of a stream."""

    def __init__(self, seed):
        self.seed, self.text, self.trace = seed, "", []
        self.stream = chat(seed, stream=True, max_tokens=max_tokens)

    def read(self, tokens):
        want = len(self.trace) + tokens
        while len(self.trace) < want:
            choice = next(self.stream).choices[0]
            self.text += choice.delta.content or ""
            self.trace += choice.model_extra.get("trace", [])

    def rank(self):
        return self.trace[-1]["rank"]


def without_ranks(trace):
    return [{key: value for key, value in token.items() if key != "rank"} for token in trace]


def compare(reader):
    whole = chat(reader.seed, max_tokens=len(reader.trace))
    assert whole.usage.completion_tokens == len(reader.trace)
    assert without_ranks(whole.choices[0].model_extra["trace"]) == without_ranks(reader.trace)
    assert reader.text and whole.choices[0].message.content.startswith(reader.text)


readers = [Reader(seed) for seed in range(len(workers()))]
for reader in readers:
    reader.read(3)
victim = workers()[0]["pid"]
(orphan,) = [reader for reader in readers if reader.rank() == 0]
os.kill(victim, signal.SIGKILL)
while orphan.rank() == 0:
    orphan.read(1)
for reader in readers:
    reader.read(len(orphan.trace) - len(reader.trace) + 8)
    reader.stream.close()

deadline = time.monotonic() + 300
while not all(worker["ready"] and worker["pid"] != victim and worker["requests"] == 0 for worker in workers()):
    assert time.monotonic() < deadline, workers()
    time.sleep(0.02)
with ThreadPoolExecutor() as pool:
    list(pool.map(compare, readers))

arguments = {"model": model, "prompt": "Once upon a time", "max_tokens": 8, "temperature": 0, "extra_body": {"ignore_eos": True}}
chunks = list(client.completions.create(stream=True, stream_options={"include_usage": True}, **arguments))
assert "".join(chunk.choices[0].text for chunk in chunks[:-1]) == client.completions.create(**arguments).choices[0].text
assert chunks[-2].choices[0].finish_reason == "length" and chunks[-1].usage.completion_tokens == 8

try:
    chat(0, max_tokens=10**7)
except openai.BadRequestError:
    print("ok:", repr(orphan.text[:200]))
else:
    sys.exit("a request beyond the context was accepted")
