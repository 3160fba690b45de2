"""sdk_clients.py URL streams on four routes at once with the openai and anthropic SDKs, and prints the texts."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import anthropic
import openai

URL, HELLO = sys.argv[1], [{"role": "user", "content": "Hello"}]
OPTIONS = {"api_key": "none", "max_retries": 0, "timeout": 900}
GREEDY = {"model": "tiny", "temperature": 0, "stream": True}
client = openai.OpenAI(base_url=f"{URL}/v1", **OPTIONS)


def completion():
    return "".join(chunk.choices[0].text for chunk in client.completions.create(prompt="Hello", max_tokens=6, **GREEDY))


def chat():
    chunks = client.chat.completions.create(messages=HELLO, max_tokens=6, **GREEDY)
    return "".join(chunk.choices[0].delta.content or "" for chunk in chunks)


def response():
    events = list(client.responses.create(input="Hello", max_output_tokens=16, store=False, **GREEDY))
    assert events[-1].type in ("response.completed", "response.incomplete"), events[-1]
    return "".join(event.delta for event in events if event.type == "response.output_text.delta")


def message():
    messages = anthropic.Anthropic(base_url=URL, **OPTIONS).messages
    with messages.stream(model="tiny", messages=HELLO, max_tokens=6, extra_body={"temperature": 0}) as stream:
        return stream.get_final_text()


with ThreadPoolExecutor(4) as pool:
    calls = [pool.submit(call) for call in (completion, chat, response, message)]
    print(json.dumps([call.result() for call in calls]))
