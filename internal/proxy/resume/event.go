package resume

import (
	"encoding/json"
	"strconv"
	"unicode/utf8"

	"github.com/tidwall/gjson"
)

// event is one chunk of a completion or a chat, with at most one choice.
type event struct {
	root, choice gjson.Result
	prompt, ids  gjson.Result // token ids
	logprobs     gjson.Result
	usage        bool

	text      string
	field     string // the member of the delta that holds the text
	reasoning bool   // the text is reasoning
	toolCall  bool
	role      bool
	empty     bool // the delta has no members
	finish    string

	replaced bool   // the proxy has changed text or finish, so the engine's values must be replaced
	stop     string // the stop string that the proxy has found
}

func decode(data string) (e event) {
	e.root = gjson.Parse(data)
	for key, value := range e.root.ForEach {
		switch key.Str {
		case "choices":
			e.choice = value.Get("0")
		case "prompt_token_ids":
			e.prompt = value
		case "usage":
			e.usage = value.IsObject()
		}
	}
	for key, value := range e.choice.ForEach {
		switch key.Str {
		case "text":
			e.text = value.Str
		case "delta":
			e.decodeDelta(value)
		case "token_ids":
			e.ids = value
		case "prompt_token_ids":
			e.prompt = value
		case "logprobs":
			e.logprobs = value
		case "finish_reason":
			e.finish = value.Str
		}
	}
	return e
}

func (e *event) decodeDelta(delta gjson.Result) {
	e.empty = true
	for key, value := range delta.ForEach {
		e.empty = false
		switch key.Str {
		case "role":
			e.role = value.Str != ""
		case "tool_calls":
			e.toolCall = given(value)
		case "content", "reasoning", "reasoning_content":
			if value.Str != "" && (e.text == "" || key.Str == "content") { // content follows reasoning
				e.text, e.field, e.reasoning = value.Str, key.Str, key.Str != "content"
			}
		}
	}
}

// appendObject copies a JSON object. member appends the value of each member, or nothing to leave the member out.
func appendObject(out []byte, object gjson.Result, member func(out []byte, name string, value gjson.Result) []byte) []byte {
	if !object.IsObject() {
		return append(out, object.Raw...)
	}
	out = append(out, '{')
	start := len(out)
	for key, value := range object.ForEach {
		before := len(out)
		if before > start {
			out = append(out, ',')
		}
		out = append(append(out, key.Raw...), ':')
		named := len(out)
		out = member(out, key.Str, value)
		if len(out) == named {
			out = out[:before]
		}
	}
	return append(out, '}')
}

// appendEvent appends an event as the client would have received it from a single instance. It removes the fields that only the proxy has
// asked for.
func (s *Prompted) appendEvent(out []byte, e *event) []byte {
	out = appendObject(append(out, "data: "...), e.root, func(out []byte, name string, value gjson.Result) []byte {
		switch {
		case name == "choices" && e.choice.Exists():
			return append(s.appendChoice(append(out, '['), e), ']')
		case name == "prompt_token_ids" && !s.wantsIDs:
			return append(out, "null"...)
		case name == "id" && s.continued:
			return append(out, s.first.Get("id").Raw...)
		case name == "created" && s.continued:
			return append(out, s.first.Get("created").Raw...)
		case name == "usage" && s.base > 0:
			return s.appendUsage(out, value)
		}
		return append(out, value.Raw...)
	})
	return append(out, "\n\n"...)
}

func (s *Prompted) appendChoice(out []byte, e *event) []byte {
	return appendObject(out, e.choice, func(out []byte, name string, value gjson.Result) []byte {
		switch {
		case name == "token_ids" && !s.wantsIDs, name == "prompt_token_ids" && (!s.wantsIDs || s.base > 0):
			return append(out, "null"...)
		case name == "logprobs" && s.base > 0 && !s.chat:
			return appendObject(out, value, s.appendLogprobs)
		case name == "text" && e.replaced:
			return appendString(out, e.text)
		case name == "delta" && e.replaced:
			return e.appendDelta(out, value)
		case name == "finish_reason" && e.stop != "":
			return appendString(append(out, `"stop","stop_reason":`...), e.stop)
		case name == "stop_reason" && e.stop != "":
			return out
		}
		return append(out, value.Raw...)
	})
}

// appendDelta appends a chat's delta with the event's text.
func (e *event) appendDelta(out []byte, delta gjson.Result) []byte {
	if e.field == "" {
		return append(appendString(append(out, `{"content":`...), e.text), '}')
	}
	return appendObject(out, delta, func(out []byte, name string, value gjson.Result) []byte {
		if name == e.field {
			return appendString(out, e.text)
		}
		return append(out, value.Raw...)
	})
}

// appendLogprobs appends a member of a completion's log-probabilities. A continuation counts its offsets from 0 again.
func (s *Prompted) appendLogprobs(out []byte, name string, value gjson.Result) []byte {
	if name != "text_offset" || !value.IsArray() {
		return append(out, value.Raw...)
	}
	out = append(out, '[')
	for i, offset := range value.Array() {
		if i > 0 {
			out = append(out, ',')
		}
		out = strconv.AppendInt(out, offset.Int()+int64(s.baseOffset), 10)
	}
	return append(out, ']')
}

// nextOffset returns the text offset of the token that follows a completion's log-probabilities.
func nextOffset(logprobs gjson.Result) int {
	offsets, tokens := logprobs.Get("text_offset").Array(), logprobs.Get("tokens").Array()
	if len(offsets) == 0 || len(tokens) == 0 {
		return 0
	}
	return int(offsets[len(offsets)-1].Int()) + utf8.RuneCountInString(tokens[len(tokens)-1].Str)
}

// appendUsage appends a usage object in which the tokens of earlier instances count as completion tokens, not as prompt tokens.
func (s *Prompted) appendUsage(out []byte, usage gjson.Result) []byte {
	return appendObject(out, usage, func(out []byte, name string, value gjson.Result) []byte {
		switch name {
		case "prompt_tokens":
			return strconv.AppendInt(out, int64(s.prompt), 10)
		case "completion_tokens":
			return strconv.AppendInt(out, value.Int()+int64(s.base), 10)
		case "completion_tokens_details": // dropped, because it covers only this instance's tokens
			return out
		case "prompt_tokens_details":
			return appendObject(out, value, func(out []byte, _ string, count gjson.Result) []byte {
				if count.Int() > int64(s.prompt) {
					return strconv.AppendInt(out, int64(s.prompt), 10)
				}
				return append(out, count.Raw...)
			})
		}
		return append(out, value.Raw...)
	})
}

func appendString(out []byte, text string) []byte {
	quoted, _ := json.Marshal(text)
	return append(out, quoted...)
}

func appendIDs(ids []int32, list gjson.Result) []int32 {
	if list.IsArray() {
		for _, id := range list.ForEach {
			ids = append(ids, int32(id.Int()))
		}
	}
	return ids
}
