package drill

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

type object = map[string]any

const (
	chats       = "/v1/chat/completions"
	completions = "/v1/completions"
	responses   = "/v1/responses"
	messages    = "/v1/messages"
	generate    = "/generate"
)

var routes = []string{chats, completions, responses, messages, generate}

const shortNames = "chat, completions, responses, messages and generate"

// ParseRoutes returns the paths for a list of routes. It also accepts short names, such as chat and responses.
func ParseRoutes(names []string) (paths []string, err error) {
	for _, name := range strings.Fields(strings.Join(names, " ")) {
		short := strings.TrimPrefix(strings.Trim(strings.ToLower(name), "/"), "v1/")
		if short == "chat" || short == "chats" {
			short = "chat/completions"
		}
		i := slices.IndexFunc(routes, func(path string) bool { return path == "/v1/"+short || path == "/"+short })
		if i < 0 {
			return nil, fmt.Errorf("--routes has %q; the routes are %s", name, shortNames)
		}
		if !slices.Contains(paths, routes[i]) {
			paths = append(paths, routes[i])
		}
	}
	if names != nil && paths == nil {
		return nil, fmt.Errorf("--routes is empty; the routes are %s", shortNames)
	}
	return paths, nil
}

// Test says what one request of the drill asks for.
type Test struct {
	Kind  string `json:"kind"` // text, tool or schema
	Route string `json:"route"`
	Whole bool   `json:"whole"` // the answer is not streamed
}

// String names the request within a sentence.
func (t Test) String() string {
	form := "stream"
	if t.Whole {
		form = "answer without streaming"
	}
	return t.Kind + " " + form + " on " + t.Route
}

// tests returns the streamed requests for a model. Parsers and grammars do not depend on an adapter.
func tests(paths []string, m model) (all []Test) {
	for _, path := range paths {
		all = append(all, Test{Kind: "text", Route: path})
		if path == chats && !m.adapter {
			all = append(all, Test{Kind: "tool", Route: path}, Test{Kind: "schema", Route: path})
		}
	}
	return all
}

const toolName = "report_weather"

// fields has the values that the schema allows. They bound the answer of any model.
var fields = map[string][]string{
	"city": {"Buenos Aires", "Kuala Lumpur"}, "sky": {"mostly sunny", "partly cloudy"}, "wind": {"light breeze", "strong gale"},
}

// request returns a body. Each begins differently, so that a router which goes by prefixes spreads them.
// Not every route can ignore the end of a text, so the prompt asks for a long one.
func (t Test) request(model string) []byte {
	const tokens = 32
	prompt := rand.Text()[:8] + ": Count to one hundred: 1, 2, 3,"
	if t.Kind != "text" {
		prompt = rand.Text()[:8] + ": Make up a weather report, as JSON."
	}
	body, chat := object{"model": model, "stream": !t.Whole, "temperature": 0}, []object{{"role": "user", "content": prompt}}
	switch t.Route {
	case chats:
		body["messages"], body["max_tokens"] = chat, 192
		body["chat_template_kwargs"] = object{"enable_thinking": false, "thinking": false}
		if t.Kind == "text" {
			body["max_tokens"], body["ignore_eos"] = tokens, true
		}
	case completions:
		body["prompt"], body["max_tokens"], body["ignore_eos"] = prompt, tokens, true
	case responses:
		body["input"], body["max_output_tokens"], body["store"] = prompt, tokens, false
	case messages:
		body["messages"], body["max_tokens"] = chat, tokens
	case generate:
		delete(body, "temperature")
		body["text"], body["sampling_params"] = prompt, object{"temperature": 0, "max_new_tokens": tokens, "ignore_eos": true}
	}
	switch t.Kind {
	case "tool":
		body["tools"] = []object{{"type": "function", "function": object{"name": toolName, "parameters": schema(), "strict": true}}}
		body["tool_choice"] = object{"type": "function", "function": object{"name": toolName}}
	case "schema":
		body["response_format"] = object{"type": "json_schema", "json_schema": object{"name": "weather", "schema": schema()}}
	}
	encoded, _ := json.Marshal(body)
	return encoded
}

func schema() object {
	properties := object{}
	for name, values := range fields {
		properties[name] = object{"type": "string", "enum": values}
	}
	return object{"type": "object", "properties": properties, "additionalProperties": false, "required": []string{"city", "sky", "wind"}}
}
