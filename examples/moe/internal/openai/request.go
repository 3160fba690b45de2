package openai

import (
	"bytes"
	"encoding/json"
	"errors"
	"maps"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/serry-project/serry/internal/model/tokenizer"
)

// Limits of one request.
const (
	maxChoices    = 128 // prompts times n
	maxStops      = 32
	maxStopBytes  = 256
	maxStopTokens = 256
)

// request is the decoded body of a chat or a completion request. It has passed all checks except those that depend on the model, which plan
// makes.
type request struct {
	chat         bool
	model        string
	messages     []tokenizer.Message // chat only
	prompts      []prompt            // completions only
	n            int
	maxTokens    int // 0 if not given
	temperature  float64
	topP         float64
	topK         int
	seed         *uint64
	stop         []string
	stopTokens   []int32
	ignoreEOS    bool
	stream       bool
	includeUsage bool
	trace        bool
}

// prompt is a text, or token ids if ids is not nil.
type prompt struct {
	text string
	ids  []int32
}

// neutralValues lists the parameters that are not implemented, with the values (as compact JSON) that leave the answer
// unchanged. Those values and null are accepted.
var neutralValues = map[string][]string{
	"best_of": {"1"}, "echo": {"false"}, "suffix": {`""`},
	"frequency_penalty": {"0"}, "presence_penalty": {"0"}, "logit_bias": {"{}"},
	"logprobs": {"false"}, "top_logprobs": {"0"},
	"tools": {"[]"}, "tool_choice": {`"none"`, `"auto"`}, "functions": {"[]"}, "function_call": {`"none"`, `"auto"`},
	"response_format": {`{"type":"text"}`}, "modalities": {`["text"]`}, "audio": nil, "web_search_options": nil,
	"reasoning_effort": {`"none"`}, "verbosity": {`"medium"`},

	// vLLM's extensions.
	"repetition_penalty": {"1"}, "length_penalty": {"1"}, "min_p": {"0"}, "min_tokens": {"0"}, "use_beam_search": {"false"},
	"skip_special_tokens": {"true"}, "include_stop_str_in_output": {"false"}, "add_generation_prompt": {"true"},
	"continue_final_message": {"false"}, "chat_template_kwargs": {"{}"}, "documents": {"[]"}, "priority": {"0"},
}

// ignored lists the parameters that cannot change the answer.
var ignored = []string{"user", "metadata", "store", "service_tier", "parallel_tool_calls", "prediction", "safety_identifier",
	"prompt_cache_key", "prompt_cache_retention", "request_id"}

// decodeRequest decodes the body of /v1/chat/completions if chat is set, and of /v1/completions otherwise.
func decodeRequest(body []byte, chat bool) (*request, error) {
	body = bytes.TrimPrefix(body, []byte("\ufeff"))
	if !utf8.Valid(body) {
		return nil, newError(http.StatusBadRequest, "invalid_json", "", "the request body is not valid UTF-8")
	}
	var fields map[string]json.RawMessage
	err := json.Unmarshal(body, &fields)
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
		return nil, newError(http.StatusBadRequest, "invalid_json", "", "the request body is not valid JSON: %v (at byte %d)", err, syntax.Offset)
	}
	if err != nil || fields == nil {
		return nil, newError(http.StatusBadRequest, "invalid_json", "", "the request body must be a JSON object")
	}
	r := &request{chat: chat, n: 1, temperature: 1, topP: 1}
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		if raw := fields[name]; !isNull(raw) {
			if err := r.set(name, raw); err != nil {
				return nil, err
			}
		}
	}
	switch {
	case len(r.messages) == 0 && len(r.prompts) == 0:
		return nil, newError(http.StatusBadRequest, "missing_required_parameter", r.inputParam(), "%s is required and must not be empty", r.inputParam())
	case len(r.prompts)*r.n > maxChoices:
		return nil, invalid("prompt", "has %d prompts with n=%d; a request may have at most %d choices", len(r.prompts), r.n, maxChoices)
	}
	return r, nil
}

// inputParam is the name of the parameter that holds the input.
func (r *request) inputParam() string {
	if r.chat {
		return "messages"
	}
	return "prompt"
}

// set decodes one parameter that is not null.
func (r *request) set(name string, raw json.RawMessage) (err error) {
	switch name {
	case "model":
		err = decode(name, raw, &r.model, "a string")
	case "messages":
		if !r.chat {
			return invalid(name, "belongs to /v1/chat/completions; this endpoint takes prompt")
		}
		r.messages, err = decodeMessages(raw)
	case "prompt":
		if r.chat {
			return invalid(name, "belongs to /v1/completions; this endpoint takes messages")
		}
		r.prompts, err = decodePrompts(raw)
	case "max_tokens", "max_completion_tokens":
		var n int
		n, err = decodeInt(name, raw, 1, math.MaxInt32)
		if r.maxTokens == 0 { // max_completion_tokens sorts first, and wins
			r.maxTokens = n
		}
	case "n":
		r.n, err = decodeInt(name, raw, 1, maxChoices)
	case "temperature":
		r.temperature, err = decodeFloat(name, raw, 0, 2)
	case "top_p":
		r.topP, err = decodeFloat(name, raw, 0, 1)
	case "top_k":
		r.topK, err = decodeInt(name, raw, -1, math.MaxInt32)
		r.topK = max(r.topK, 0) // vLLM's clients turn it off with -1
	case "seed":
		r.seed, err = decodeSeed(raw)
	case "stop":
		r.stop, err = decodeStop(raw)
	case "stop_token_ids":
		r.stopTokens, err = decodeTokens(name, raw)
		if len(r.stopTokens) > maxStopTokens {
			return invalid(name, "may have at most %d ids", maxStopTokens)
		}
	case "ignore_eos":
		err = decode(name, raw, &r.ignoreEOS, "true or false")
	case "stream":
		err = decode(name, raw, &r.stream, "true or false")
	case "trace":
		err = decode(name, raw, &r.trace, "true or false")
	case "stream_options":
		var options struct {
			IncludeUsage bool `json:"include_usage"`
		}
		err = decode(name, raw, &options, `an object such as {"include_usage": true}`)
		r.includeUsage = options.IncludeUsage
	default:
		err = checkUnimplemented(name, raw)
	}
	return err
}

// checkUnimplemented accepts a parameter that is not implemented only if it cannot change the answer.
func checkUnimplemented(name string, raw json.RawMessage) error {
	if slices.Contains(ignored, name) {
		return nil
	}
	neutral, known := neutralValues[name]
	if !known {
		return newError(http.StatusBadRequest, "unknown_parameter", excerpt(name), "unknown parameter %q; remove it", excerpt(name))
	}
	if slices.Contains(neutral, canonical(raw)) {
		return nil
	}
	advice := "remove it"
	if len(neutral) > 0 {
		advice += " or set it to " + strings.Join(neutral, " or ")
	}
	return newError(http.StatusBadRequest, "unsupported_parameter", name, "%s is not supported by this server; %s", name, advice)
}

// canonical returns a value as compact JSON in which equal numbers have the same spelling. It returns "" if the value cannot be decoded.
func canonical(raw json.RawMessage) string {
	var v any
	if json.Unmarshal(raw, &v) != nil {
		return ""
	}
	if v == 0.0 {
		return "0" // also -0
	}
	text, _ := json.Marshal(v)
	return string(text)
}

func isNull(raw json.RawMessage) bool { return len(raw) == 0 || string(raw) == "null" }

func mustBe(name string, raw json.RawMessage, want string) error {
	if len(raw) == 0 {
		return invalid(name, "is missing; it must be %s", want)
	}
	return invalid(name, "must be %s, not %s", want, excerpt(string(raw)))
}

func decode(name string, raw json.RawMessage, v any, want string) error {
	if isNull(raw) || json.Unmarshal(raw, v) != nil {
		return mustBe(name, raw, want)
	}
	return nil
}

func decodeFloat(name string, raw json.RawMessage, low, high float64) (float64, error) {
	v, err := strconv.ParseFloat(string(raw), 64)
	if err != nil || v < low || v > high {
		return 0, invalid(name, "must be a number from %g to %g, not %s", low, high, excerpt(string(raw)))
	}
	return v, nil
}

// decodeInt accepts whole numbers in any spelling, such as 100.0 and 1e2.
func decodeInt(name string, raw json.RawMessage, low, high int) (int, error) {
	v, err := strconv.ParseFloat(string(raw), 64)
	if err != nil || v < float64(low) || v > float64(high) || v != math.Trunc(v) {
		return 0, invalid(name, "must be an integer from %d to %d, not %s", low, high, excerpt(string(raw)))
	}
	return int(v), nil
}

func decodeSeed(raw json.RawMessage) (*uint64, error) {
	text := strings.TrimSuffix(string(raw), ".0")
	if v, err := strconv.ParseUint(text, 10, 64); err == nil {
		return &v, nil
	}
	if v, err := strconv.ParseInt(text, 10, 64); err == nil {
		return new(uint64(v)), nil
	}
	return nil, mustBe("seed", raw, "a 64-bit integer")
}

// decodeStop decodes the stop parameter, a string or a list of strings. It drops empty strings, which clients send for "none".
func decodeStop(raw json.RawMessage) ([]string, error) {
	stop := make([]string, 1)
	var target any = &stop
	if raw[0] == '"' {
		target = &stop[0]
	}
	if err := decode("stop", raw, target, "a string or a list of strings"); err != nil {
		return nil, err
	}
	stop = slices.DeleteFunc(stop, func(s string) bool { return s == "" })
	if len(stop) > maxStops || slices.ContainsFunc(stop, func(s string) bool { return len(s) > maxStopBytes }) {
		return nil, invalid("stop", "may have at most %d strings of at most %d bytes each", maxStops, maxStopBytes)
	}
	return stop, nil
}
