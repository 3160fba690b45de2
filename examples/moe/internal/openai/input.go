package openai

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/model/tokenizer"
)

func decodeTokens(name string, raw json.RawMessage) ([]int32, error) {
	const want = "a list of token ids"
	var ids []int32
	if bytes.Contains(raw, []byte("null")) { // encoding/json would decode a null element as id 0
		return nil, mustBe(name, raw, want)
	}
	err := decode(name, raw, &ids, want)
	return ids, err
}

// decodePrompts accepts OpenAI's four forms: a string, token ids, and a list of either.
func decodePrompts(raw json.RawMessage) ([]prompt, error) {
	const want = "a string, a list of token ids, or a list of those"
	items := []json.RawMessage{raw}
	if raw[0] == '[' {
		if first := bytes.TrimSpace(raw[1:])[0]; first == '"' || first == '[' || first == ']' {
			items = nil // decoding into the old element would overwrite raw
			if err := decode("prompt", raw, &items, want); err != nil {
				return nil, err
			}
		}
	}
	if len(items) > maxChoices {
		return nil, invalid("prompt", "has %d prompts; at most %d are allowed", len(items), maxChoices)
	}
	prompts := make([]prompt, len(items))
	for i, item := range items {
		var err error
		if item[0] == '[' {
			prompts[i].ids, err = decodeTokens("prompt", item)
		} else {
			err = decode("prompt", item, &prompts[i].text, want)
		}
		if err != nil {
			return nil, err
		}
	}
	return prompts, nil
}

var roles = []string{"system", "developer", "user", "assistant"}

func decodeMessages(raw json.RawMessage) ([]tokenizer.Message, error) {
	var items []json.RawMessage
	if err := decode("messages", raw, &items, "a list of messages"); err != nil {
		return nil, err
	}
	var messages []tokenizer.Message
	for i, item := range items {
		m, err := decodeMessage(fmt.Sprintf("messages[%d]", i), item)
		if err != nil {
			return nil, err
		}
		messages = append(messages, m)
	}
	return messages, nil
}

// decodeMessage decodes one chat message. It ignores unknown fields, because clients send whole response messages back.
func decodeMessage(name string, raw json.RawMessage) (m tokenizer.Message, err error) {
	var fields map[string]json.RawMessage
	if err := decode(name, raw, &fields, "an object with role and content"); err != nil {
		return m, err
	}
	for _, key := range []string{"tool_calls", "function_call", "audio"} {
		if v := fields[key]; !isNull(v) && canonical(v) != "[]" {
			return m, newError(http.StatusBadRequest, "unsupported_parameter", name+"."+key, "%s.%s is not supported by this server; remove it", name, key)
		}
	}
	if json.Unmarshal(fields["role"], &m.Role) != nil || !slices.Contains(roles, m.Role) {
		return m, mustBe(name+".role", fields["role"], "one of "+strings.Join(roles, ", "))
	}
	if m.Role == "developer" { // OpenAI's newer name for system
		m.Role = "system"
	}
	if m.Role != "assistant" || !isNull(fields["content"]) {
		m.Content, err = decodeContent(name+".content", fields["content"])
	}
	return m, err
}

// decodeContent decodes a message's content, which is a string or a list of text parts. It joins the parts with newlines, as vLLM does.
func decodeContent(name string, raw json.RawMessage) (text string, err error) {
	const want = `a string or a list of parts such as {"type": "text", "text": "..."}`
	if len(raw) == 0 || raw[0] != '[' {
		err := decode(name, raw, &text, want)
		return text, err
	}
	var parts []struct {
		Type string  `json:"type"`
		Text *string `json:"text"`
	}
	if err := decode(name, raw, &parts, want); err != nil {
		return "", err
	}
	var texts []string
	for i, p := range parts {
		switch {
		case p.Type != "text":
			return "", invalid(fmt.Sprintf("%s[%d]", name, i), `has type %q; the model takes only parts of type "text"`, excerpt(p.Type))
		case p.Text == nil:
			return "", invalid(fmt.Sprintf("%s[%d]", name, i), "has no text")
		}
		texts = append(texts, *p.Text)
	}
	return strings.Join(texts, "\n"), nil
}
