"""Sends a request through the official clients, and returns what a program would make of it, in a form that can be compared."""

import collections
import json

import anthropic
import openai

ERRORS = openai.APIError, anthropic.APIError
LABELS = "id", "item_id", "call_id", "created", "created_at", "signature"


def numbered(value, seen):
    """Replaces each id by the order in which it first appears, so that two streams are equal only if their ids are as consistent."""
    if isinstance(value, list):
        return [numbered(v, seen) for v in value]
    if not isinstance(value, dict):
        return value
    return {k: seen.setdefault((k[:7] == "created", v), len(seen)) if k in LABELS and v else numbered(v, seen) for k, v in value.items()}


class Clients:
    """Each method returns the assembled answer, and under "events" the events of each choice. It calls watch after each event."""

    def __init__(self, url):
        self.url = url
        self.openai = openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, timeout=300)
        self.anthropic = anthropic.Anthropic(base_url=url, api_key="none", max_retries=0, timeout=300)

    def chat(self, prompt, watch=None, history=(), **options):
        messages = [*history, {"role": "user", "content": prompt}]
        return self._choices(self.openai.chat.completions, watch, messages=messages, **options)

    def completion(self, prompt, watch=None, prompts=1, **options):
        texts = [f"{'more ' * i}{prompt}<|im_start|>assistant\n" for i in range(prompts)]
        return self._choices(self.openai.completions, watch, prompt=texts if prompts > 1 else texts[0], **{"max_tokens": 300} | options)

    def _choices(self, route, watch, **options):
        answer, events, ids = collections.defaultdict(str), collections.defaultdict(list), set()
        for chunk in route.create(model="m", stream=True, stream_options={"include_usage": True}, **options):
            ids.add((chunk.id, chunk.created))
            if usage := chunk.usage:
                answer["usage"] = f"{usage.prompt_tokens}+{usage.completion_tokens}"
                events[-1].append(usage.to_dict())
            for choice in chunk.to_dict()["choices"]:
                i, delta, logprobs = choice["index"], choice.get("delta", {}), choice.get("logprobs") or {}
                events[i].append(choice)
                for name in "text", "finish_reason", "role", "content", "reasoning", "reasoning_content":
                    answer[f"{name} {i}"] += choice.get(name) or delta.get(name) or ""
                for call in delta.get("tool_calls") or ():
                    answer[f"call {i} {call['index']}"] += "".join(
                        filter(None, map((call.get("function") or {}).get, ("name", "arguments")))
                    )
                answer[f"tokens {i}"] += "".join(f"{t['token']}{t['bytes']}|" for t in logprobs.get("content") or ())
                answer[f"token_ids {i}"] += "".join(f"{token}|" for token in choice.get("token_ids") or ())
                offsets = zip(logprobs.get("tokens", ()), logprobs.get("text_offset", ()), strict=True)
                answer[f"tokens {i}"] += "".join(f"{token}@{offset}|" for token, offset in offsets)
            if watch:
                watch()
        assembled = {name: value for name, value in answer.items() if value}
        return assembled | {"ids": len(ids), "events": {i: numbered(part, {}) for i, part in events.items()}}

    def response(self, prompt, watch=None, **options):
        with self.openai.responses.stream(model="m", input=[{"role": "user", "content": prompt}], **options) as stream:
            received = []
            events = self._watched(stream, watch, received)
            final = received[-1].response if received[-1].type == "response.incomplete" else stream.get_final_response()
        kept = options.get("store", True)
        stored = self.openai.responses.retrieve(final.id, extra_headers=options.get("extra_headers")) if kept else final
        same = [(i.id, getattr(i, "call_id", None)) for i in stored.output] == [(i.id, getattr(i, "call_id", None)) for i in final.output]
        calls = [item.name + item.arguments for item in final.output if item.type == "function_call"]
        usage = f"{final.usage.input_tokens}+{final.usage.output_tokens}"
        return {"text": final.output_text, "calls": calls, "status": final.status, "usage": usage, "stored": same, "events": events}

    def message(self, prompt, watch=None, max_tokens=300, **options):
        messages = [{"role": "user", "content": prompt}]
        with self.anthropic.messages.stream(model="m", max_tokens=max_tokens, messages=messages, **options) as stream:
            events = self._watched(stream, watch, [])
            final = stream.get_final_message()
        prompt_tokens = final.usage.input_tokens + (final.usage.cache_read_input_tokens or 0)  # this API counts cached ones apart
        usage = f"{prompt_tokens}+{final.usage.output_tokens}"
        return {"content": numbered(json.loads(final.to_json())["content"], {}), "end": final.stop_reason, "usage": usage, "events": events}

    def generate(self, prompt, watch=None, prompts=1, sampling_params=None, extra_headers=None, extra_body=None, **options):
        """Uses SGLang's own route, each of whose events has the whole answer so far."""
        texts = [f"{'more ' * i}{prompt}<|im_start|>assistant\n" for i in range(prompts)]
        body = {"text": texts if prompts > 1 else texts[0], "stream": True, **options, **(extra_body or {})}
        body["sampling_params"] = {"temperature": 0, "max_new_tokens": 300} | (sampling_params or {})
        answer, ids, stream = {}, set(), {"stream": True, "stream_cls": openai.Stream[object], "options": {"headers": extra_headers or {}}}
        for event in self.openai.post(f"{self.url}/generate", body=body, cast_to=object, **stream):
            i, meta = str(event.get("index", 0)), event["meta_info"]
            assert event["text"].startswith(answer.get(i, [""])[0]) and len(event["output_ids"]) == meta["completion_tokens"]
            logprobs = [entry[1:] for entry in meta.get("output_token_logprobs", ())]
            answer[i] = [event["text"], event["output_ids"], meta["finish_reason"], meta["prompt_tokens"], logprobs]
            answer[i].append([[entry[1:] for entry in position] for position in meta.get("output_top_logprobs", ())])
            ids.add((i, meta["id"]))
            if watch:
                watch()
        return answer | {"ids": len(ids)}

    def whole(self, prompt, watch=None, *, route, **options):
        """Returns the answer to a request of one of the methods above that is not streamed. There is nothing to watch."""
        messages = [{"role": "user", "content": prompt}]
        if route == "chat":
            answer = self.openai.chat.completions.create(model="m", messages=messages, **options)
        elif route == "completion":
            answer = self.openai.completions.create(model="m", prompt=f"{prompt}<|im_start|>assistant\n", **{"max_tokens": 300} | options)
        elif route == "response":
            answer = self.openai.responses.create(model="m", input=messages, **options)
        else:
            answer = self.anthropic.messages.create(model="m", messages=messages, **{"max_tokens": 300} | options)
        fields = json.loads(answer.to_json(warnings=False))
        tokens = fields["usage"].get("completion_tokens", fields["usage"].get("output_tokens"))
        kept = fields.keys() & {"choices", "output", "status", "content", "stop_reason"}
        return numbered({name: fields[name] for name in sorted(kept)}, {}) | {"usage": tokens}

    def _watched(self, stream, watch, received):
        events = []
        for event in stream:
            received.append(event)
            events.append(json.loads(event.to_json(warnings=False)))
            if watch:
                watch()
        return numbered(events, {})
