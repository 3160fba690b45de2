package proxy

import (
	"bytes"
	"slices"

	"github.com/tidwall/gjson"
)

const (
	chatPath     = "/v1/chat/completions"
	messagesPath = "/v1/messages"
)

// api describes one of the engines' POST routes, as far as the proxy has to understand it. JSON paths use gjson's syntax.
type api struct {
	path string

	// The format of the request.
	prompt  []string // the fields that can hold the prompt; nil if the route does not run the model
	system  string   // a field whose text comes before the prompt
	batches bool     // a list in the prompt field holds several prompts or token ids, not a conversation
	limit   []string // the paths of the output token limit, by priority; nil if the route generates no tokens
	samples string   // the path of the number of choices

	// The format of the answer.
	completion bool     // the answer has choices, and the engines' /tokenize accepts the request
	last       []string // the event types that end a stream; nil if [DONE] ends it
	usage      []string // the paths of the usage object in an answer or an event
	output     string   // the member of the usage that counts the output tokens
	// cached lists the members of the usage that depend on the prefix cache. The first one is the count of cached tokens, or an object that
	// contains that count.
	cached []string
}

var (
	completionsAPI = &api{path: "/v1/completions", prompt: []string{"prompt"}, batches: true, samples: "n", completion: true,
		limit: []string{"max_completion_tokens", "max_tokens"},
		usage: []string{"usage"}, output: "completion_tokens", cached: []string{"prompt_tokens_details"}}
	chatAPI = &api{path: chatPath, prompt: []string{"messages"}, samples: "n", completion: true,
		limit: []string{"max_completion_tokens", "max_tokens"},
		usage: []string{"usage"}, output: "completion_tokens", cached: []string{"prompt_tokens_details"}}
	responsesAPI = &api{path: "/v1/responses", prompt: []string{"input"}, system: "instructions", limit: []string{"max_output_tokens"},
		last:  []string{"response.completed", "response.incomplete", "response.failed"},
		usage: []string{"usage", "response.usage"}, output: "output_tokens", cached: []string{"input_tokens_details"}}
	messagesAPI = &api{path: messagesPath, prompt: []string{"messages"}, system: "system", limit: []string{"max_tokens"},
		last:  []string{"message_stop"},
		usage: []string{"usage", "message.usage"}, output: "output_tokens",
		cached: []string{"cache_read_input_tokens", "cache_creation_input_tokens", "input_tokens"}}
	generateAPI = &api{path: "/generate", prompt: []string{"text", "input_ids"}, batches: true, samples: "sampling_params.n",
		limit: []string{"sampling_params.max_new_tokens"}, usage: []string{"meta_info"}, output: "completion_tokens"}

	apis = []*api{completionsAPI, chatAPI, responsesAPI, messagesAPI, generateAPI,
		{path: "/v1/embeddings", prompt: []string{"input", "messages"}, batches: true},
		{path: "/tokenize"}, {path: "/detokenize"}, {path: messagesPath + "/count_tokens"}}
)

func (a *api) generates() bool { return a.limit != nil }

// aborted reports whether vLLM ended an answer early, as it does when it shuts down. The Responses API does not always show an abort in the
// answer; see mayHaveAborted.
func (a *api) aborted(answer []byte) bool {
	if a == messagesAPI {
		return gjson.GetBytes(answer, "stop_reason").Type == gjson.Null
	}
	if a == responsesAPI {
		return gjson.GetBytes(answer, "status").Str == "cancelled"
	}
	return gjson.GetBytes(answer, `choices.#(finish_reason=="abort")`).Exists()
}

// usageOf returns the usage in an answer or an event. Its Index is an offset into object.
func (a *api) usageOf(object []byte) gjson.Result {
	for _, path := range a.usage {
		if usage := gjson.GetBytes(object, path); usage.IsObject() {
			return usage
		}
	}
	return gjson.Result{}
}

// outputTokens returns the number of output tokens that an answer or an event reports, or 0.
func (a *api) outputTokens(object []byte) int {
	if a.output == "" || !bytes.Contains(object, []byte(a.output)) {
		return 0
	}
	return int(a.usageOf(object).Get(a.output).Int())
}

// cachedTokens returns the number of cached tokens in a usage object. The result does not exist if the usage has no such count.
func (a *api) cachedTokens(usage gjson.Result) gjson.Result {
	if a.cached == nil {
		return usage.Get("cached_tokens")
	}
	count := usage.Get(a.cached[0])
	if count.IsObject() {
		return count.Get("cached_tokens")
	}
	return count
}

// withCacheOf returns a decoder's answer or event with its counts of cached tokens replaced by those in the prefiller's usage. Counts that
// the prefiller did not report become 0.
func (a *api) withCacheOf(object []byte, prefiller gjson.Result) []byte {
	for _, name := range a.cached {
		old, value := a.usageOf(object).Get(name), prefiller.Get(name).Raw
		if value == "" || value == "null" {
			value = "0"
			if old.IsObject() {
				old = old.Get("cached_tokens")
			}
		}
		if old.Type != gjson.Null && old.Index > 0 {
			object = slices.Concat(object[:old.Index], []byte(value), object[old.Index+len(old.Raw):])
		}
	}
	return object
}

// preamble reports whether engines send events of this type before they have computed the prompt.
func preamble(kind string) bool {
	return kind == "response.created" || kind == "response.in_progress" || kind == "response.queued" || kind == "ping"
}
