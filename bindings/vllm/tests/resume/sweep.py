"""sweep.py PROXY INSTANCE exact|assembled [REQUEST...] cuts each request after every event of scripted.py, through the proxy.

It cuts long streams only at some events. It prints a line of JSON for each request: the cuts that gave the undisturbed answer, an
error, or a wrong answer.
"""

import json
import sys
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor

from clients import ERRORS, Clients

SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
TOOLS = {"tools": [{"type": "function", "function": {"name": "get_weather", "parameters": SCHEMA}}]}
RESPONSE_TOOLS = {"tools": [{"type": "function", "name": "get_weather", "parameters": SCHEMA}]}
MESSAGE_TOOLS = {"tools": [{"name": "get_weather", "input_schema": SCHEMA}]}
NO_THINKING = {"extra_body": {"chat_template_kwargs": {"enable_thinking": False}}}
HISTORY = {"history": [{"role": "user", "content": "x"}, {"role": "assistant", "content": "y"}]}

THOUGHT = "<think>\nThe user asks.\n\nLet me see.\n</think>\n\n"
OPEN_THOUGHT = "Let me see.\n</think>\n\n"
TEXT = "It is **sunny** here.\n\nBye now."
BYTES = "Olá 你好世界 🙂👨‍👩‍👧 naïve ✓ end"
LESS = "if a < b: x\n  <div>"
BRACKETS = 'Use this:\n{"name": "Ada", "parameters": {"x": 1}}\nor see\n[the guide](a.md) for\n[len(x=1)] more.'
HERMES = '<tool_call>\n{"name": "get_weather", "arguments": {"city": "Paris"}}\n</tool_call>'
XML = "<tool_call>\n<function=get_weather>\n<parameter=city>\nParis\n</parameter>\n</function>\n</tool_call>"
GLM = "<tool_call>get_weather<arg_key>city</arg_key><arg_value>Paris</arg_value></tool_call>"
DEEPSEEK = (
    '<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>get_weather\n```json\n{"city": "Paris"}\n```'
    "<｜tool▁call▁end｜><｜tool▁calls▁end｜>"
)
LLAMA = '{"name": "get_weather", "parameters": {"city": "Paris"}}'
KIMI = (
    '<|tool_calls_section_begin|><|tool_call_begin|>functions.get_weather:0<|tool_call_argument_begin|>{"city": "Paris"}'
    "<|tool_call_end|><|tool_calls_section_end|>"
)

REQUESTS = {  # the route, the parsers, what the model says, and the request's options
    "plain": ("chat", "none", TEXT, {}),
    "multibyte": ("chat", "none", BYTES, {}),
    "mb_logprobs": ("chat", "none", BYTES, {"logprobs": True, "top_logprobs": 2}),
    "comp_mb_lp": ("completion", "none", BYTES, {"logprobs": 1}),
    "stop": ("chat", "none", TEXT, {"stop": ["\n\nBye", "Observation:"]}),
    "stop_mb": ("chat", "none", BYTES, {"stop": ["naïve ✓"], "logprobs": True}),
    "stop_unhit": ("completion", "none", TEXT, {"stop": ["\n\nQ:"]}),
    "stop_len": ("completion", "none", BYTES, {"stop": ["\n\nQ:"], "max_tokens": 12}),
    "stop_min": ("chat", "none", "a.\n\nb c d.\n\ne f", {"stop": ["\n\n"], "extra_body": {"min_tokens": 6}}),
    "stop_special": ("chat", "none", "One two <|im_start|> three four five six seven", {"stop": ["\n\nQ:"]}),
    "fffd": ("chat", "none", "bad \ufffd byte \ufffd\ufffd and more", {"stop": ["QQ"]}),
    "maxtok": ("chat", "none", BYTES, {"max_completion_tokens": 9}),
    "interval": ("chat", "none", BYTES, {"extra_body": {"stream_interval": 3}}),
    "qwen3": ("chat", "qwen3", THOUGHT + TEXT, {}),
    "qwen3_stop": ("chat", "qwen3", THOUGHT + TEXT, {"stop": ["Observation:"]}),
    "qwen3_hide": ("chat", "qwen3", THOUGHT + TEXT, {"extra_body": {"include_reasoning": False}}),
    "qwen3_nothink": ("chat", "qwen3", TEXT, NO_THINKING),
    "qwen3_tool": ("chat", "qwen3", THOUGHT + "Checking.\n" + HERMES, TOOLS),
    "hermes_tool": ("chat", "hermes", "I'll check <it>.\n" + HERMES, TOOLS),
    "hermes_text": ("chat", "hermes", "If a<b then <b>x</b> <t ok", TOOLS),
    "coder_tool": ("chat", "qwen3c", THOUGHT + "Checking.\n\n" + XML, TOOLS),
    "coder_text": ("chat", "coder", "If a<b then\n\n  <b>x</b>\n\n```py\nif x:\n    y = 1\n```\n\nOk <f", TOOLS),
    "coder_notools": ("chat", "coder", "If a<b then\n\n  <b>x</b>\n\n1 <2 ok", {}),
    "qwen3c_text": ("chat", "qwen3c", THOUGHT + "a <b> c\n\n    d <e", {}),
    "r1": ("chat", "r1", THOUGHT + TEXT, {}),
    "r1_multi": ("chat", "r1", OPEN_THOUGHT + TEXT, HISTORY),
    "v3_tool": ("chat", "v3", "Checking." + DEEPSEEK, TOOLS),
    "glm": ("chat", "glm", THOUGHT + TEXT, {}),
    "glm_tool": ("chat", "glm", THOUGHT + "Checking.\n" + GLM, TOOLS),
    "kimi": ("chat", "kimi", THOUGHT + TEXT, {}),
    "kimi_tool": ("chat", "kimi", THOUGHT + "Checking. " + KIMI, TOOLS),
    "l4py_text": ("chat", "l4py", BRACKETS, TOOLS),
    "l4json_text": ("chat", "l4json", BRACKETS, TOOLS),
    "l4py_tool": ("chat", "l4py", '[get_weather(city="Paris")]', TOOLS),
    "l4py_notools": ("chat", "l4py", BRACKETS, {}),
    "mm2": ("chat", "mm2", OPEN_THOUGHT + TEXT, {}),
    "mm2a": ("chat", "mm2a", OPEN_THOUGHT + TEXT, {}),
    "granite": ("chat", "granite", "Here is my thought process: Let me see. Here is my response: It is sunny.", {}),
    "olmo3": ("chat", "olmo3", OPEN_THOUGHT + TEXT, {}),
    "nothink_lt": ("chat", "qwen3c", LESS, NO_THINKING),
    "glm_nothink_lt": ("chat", "glm", LESS, NO_THINKING),
    "coder_none": ("chat", "coder", LESS, TOOLS | {"tool_choice": "none"}),
    "hermes_notools": ("chat", "hermes", LESS, {}),
    "coder_lt": ("chat", "coder", LESS, {}),
    "coder_shift": ("chat", "coder", "<<< a << b", {}),
    "choices": ("chat", "qwen3", THOUGHT + TEXT, {"n": 3, "logprobs": True, "seed": 1}),
    "two_calls": ("chat", "hermes", HERMES + "\n" + HERMES, TOOLS),
    "prompts": ("completion", "none", TEXT, {"prompts": 2, "n": 2, "echo": True}),
    "responses": ("response", "none", "It is sunny.", {"include": ["message.output_text.logprobs"], "top_logprobs": 1}),
    "responses_tool": ("response", "qwen3", THOUGHT + "Checking.\n" + HERMES, RESPONSE_TOOLS),
    "messages": ("message", "none", TEXT, {"stop_sequences": ["\n\nBye"]}),
    "messages_tool": ("message", "qwen3", THOUGHT + "Checking.\n" + HERMES, MESSAGE_TOOLS),
}

PONDERING = "Let me see. ", 500  # a text and how often it is said: 2,000 tokens
LONG_REQUESTS = {
    "long_v3_tool": ("chat", "r1", ["<think>", PONDERING, "</think>One moment." + DEEPSEEK], TOOLS),
    "long_l4json_tool": ("chat", "r1_l4json", ["<think>", PONDERING, "</think>" + LLAMA], TOOLS),
    "long_olmo3": ("chat", "olmo3", [PONDERING, "</think>" + TEXT], {}),
    "long_completion": ("completion", "none", [PONDERING, TEXT], {"max_tokens": 3000, "stop": ["\n\nBye"]}),
    "long_responses_tool": ("response", "r1", ["<think>", PONDERING, "</think>One moment." + DEEPSEEK], RESPONSE_TOOLS),
    "long_messages_tool": ("message", "r1", ["<think>", PONDERING, "</think>" + DEEPSEEK], MESSAGE_TOOLS | {"max_tokens": 3000}),
}


def prompt_for(script):
    """Returns the prompt that makes scripted.py say a text, or a list of texts and of pairs of a text and a count."""
    parts = [(part, 1) if isinstance(part, str) else part for part in ([script] if isinstance(script, str) else script)]
    return "hi " + "".join(f"[[{text.encode().hex()}*{count}]]" for text, count in parts)


def call(url, body=None):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, body, timeout=60) as response:
        return response.read()


def ask(clients, request, cuts=(), headers=None, exact=True):
    """Returns the name of a request at the instances, and its answer."""
    route, parsers, script, options = request
    name = uuid.uuid4().hex
    headers = {"X-App": parsers, "X-Cut": ":".join(map(str, [name, *cuts]))} | (headers or {})
    answer = getattr(clients, route)(prompt_for(script), extra_headers=headers, **options)
    return name, answer if exact else answer | {"events": None}


def compare(want, cases, disturbed, threads=1):
    """Sorts cases by what the function disturbed returns for them."""
    result = {"undisturbed": want | {"events": None}, "right": 0, "refused": [], "wrong": []}
    with ThreadPoolExecutor(threads) as pool:
        outcomes = [(case, pool.submit(disturbed, case)) for case in cases]
    for case, outcome in outcomes:
        try:
            got = outcome.result()
        except ERRORS as error:
            result["refused"].append([case, str(error)])
            continue
        if got == want:
            result["right"] += 1
        else:
            result["wrong"].append([case, {name: repr(got.get(name))[-500:] for name in got | want if got.get(name) != want.get(name)}])
    return result


def sweep(clients, instance, exact, request, long, threads=1):
    name, want = ask(clients, request, exact=exact)
    sent = int(call(f"{instance}/sent/{name}"))
    if long:  # most of them shortly before the tool call or within it
        cases = [(sent // 2, sent - 70), (sent - 90,), (sent - 50,), (sent - 20,)]
    else:  # the second instance fails too in some runs: within the replay, or after it
        cases = [(n,) for n in range(1, sent)] + [(n, again) for n in range(2, sent, 7) for again in (n // 3 + 1, n + 2)]
    return compare(want, cases, lambda cuts: ask(clients, request, cuts, exact=exact)[1], threads)


if __name__ == "__main__":
    proxy, instance, mode, *names = sys.argv[1:]
    both, known = Clients(proxy), REQUESTS | LONG_REQUESTS
    for name in names or (known if mode == "exact" else REQUESTS):
        print(json.dumps({"request": name} | sweep(both, instance, mode == "exact", known[name], name in LONG_REQUESTS)), flush=True)
