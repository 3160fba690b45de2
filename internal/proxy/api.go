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

// api describes one of the engines' POST routes, as far as the proxy has to understand it. Paths into JSON are gjson's.
type api struct {
	path string

	// The request.
	prompt  []string // the fields that can hold the prompt; none if no model computes anything
	system  string   // a field whose text comes before the prompt
	batches bool     // a list is several prompts, or token ids. Otherwise it is a conversation
	limit   []string // the paths of the limit on output tokens, by priority; none if no tokens are generated
	samples string   // the path of the number of choices

	// The answer.
	completion bool     // it has choices. The engines' /tokenize understands the request
	last       []string // the types of the event that ends a stream; none if [DONE] does
	usage      []string // the paths of the usage, in an answer or an event
	output     string   // the member of the usage that counts the output tokens
	cached     []string // its members that depend on the prefix cache. The first has or is the count of cached tokens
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

// aborted reports whether vLLM has ended an answer early, as it does when it shuts down. Only some responses show that.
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

// outputTokens returns the count in an answer or an event, or 0.
func (a *api) outputTokens(object []byte) int {
	if a.output == "" || !bytes.Contains(object, []byte(a.output)) {
		return 0
	}
	return int(a.usageOf(object).Get(a.output).Int())
}

// cachedTokens returns the count in a usage, if it has one.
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

// withCacheOf returns a decoder's answer or event with the counts of cached tokens from a prefiller's usage. Those that the
// prefiller has not given become 0.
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

// preamble reports whether engines send events of a type before they have computed the prompt.
func preamble(kind string) bool {
	return kind == "response.created" || kind == "response.in_progress" || kind == "response.queued" || kind == "ping"
}
