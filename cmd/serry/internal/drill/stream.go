package drill

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy"
)

type object = map[string]any

var kinds = []string{"text", "tool", "schema"}

const toolName = "report_weather"

// fields has the values that the schema allows. They bound the answer of any model.
var fields = map[string][]string{
	"city": {"Buenos Aires", "Kuala Lumpur"}, "sky": {"mostly sunny", "partly cloudy"}, "wind": {"light breeze", "strong gale"},
}

// request returns a chat. Each begins differently, so that a router which goes by prefixes spreads them.
func request(kind, model string) []byte {
	properties := object{}
	for name, values := range fields {
		properties[name] = object{"type": "string", "enum": values}
	}
	schema := object{"type": "object", "properties": properties, "additionalProperties": false}
	schema["required"] = []string{"city", "sky", "wind"}
	body := object{"model": model, "stream": true, "temperature": 0, "max_tokens": 192}
	body["messages"] = []object{{"role": "user", "content": rand.Text()[:8] + ": Make up a weather report, as JSON."}}
	body["chat_template_kwargs"] = object{"enable_thinking": false, "thinking": false}
	switch kind {
	case "text":
		body["max_tokens"], body["ignore_eos"] = 32, true
	case "tool":
		body["tools"] = []object{{"type": "function", "function": object{"name": toolName, "parameters": schema, "strict": true}}}
		body["tool_choice"] = object{"type": "function", "function": object{"name": toolName}}
	case "schema":
		body["response_format"] = object{"type": "json_schema", "json_schema": object{"name": "weather", "schema": schema}}
	}
	encoded, _ := json.Marshal(body)
	return encoded
}

// Stream is the outcome of one request.
type Stream struct {
	Kind string `json:"kind"`
	proxy.DrillReport
	Invalid   string `json:"invalid,omitempty"`   // what the cut has broken in the answer
	Unchecked string `json:"unchecked,omitempty"` // why the answer shows nothing; that is no failure
}

// answer is what a client makes of a stream.
type answer struct {
	report                           proxy.DrillReport
	content, tool, arguments, finish string
	done                             bool
}

func parse(body []byte) (a answer) {
	a.report.Error = "the proxy has sent no report: " + gjson.GetBytes(body, "error.message").Str
	for line := range bytes.Lines(body) {
		if report, ok := bytes.CutPrefix(line, []byte(proxy.DrillNote)); ok && json.Valid(report) {
			a.report = proxy.DrillReport{}
			_ = json.Unmarshal(report, &a.report)
		}
		if data, ok := bytes.CutPrefix(line, []byte("data:")); ok {
			choice := gjson.GetBytes(data, "choices.0")
			a.content += choice.Get("delta.content").Str
			a.tool += choice.Get("delta.tool_calls.#(index==0).function.name").Str
			a.arguments += choice.Get("delta.tool_calls.#(index==0).function.arguments").Str
			a.finish += choice.Get("finish_reason").Str
			a.done = string(bytes.TrimSpace(data)) == "[DONE]"
		}
	}
	return a
}

var errTruncated = errors.New("the model has reached the limit on tokens before the end of its JSON")

// check returns what is wrong with an answer. Its tokens may differ from those of an undisturbed one.
func (a answer) check(kind string) error {
	text := a.content
	switch {
	case !a.done || a.finish == "":
		return errors.New("the stream has no end")
	case kind == "text":
		return nil
	case kind == "tool":
		text = a.arguments
	}
	var got map[string]string
	err := json.NewDecoder(strings.NewReader(text)).Decode(&got)
	if a.finish == "length" && (err == io.EOF || err == io.ErrUnexpectedEOF) {
		return errTruncated
	}
	valid := json.Valid([]byte(text)) && len(got) == len(fields)
	for name, values := range fields {
		valid = valid && slices.Contains(values, got[name])
	}
	switch {
	case kind == "tool" && a.tool != toolName:
		return fmt.Errorf("the answer calls the tool %.40q", a.tool)
	case !valid:
		return fmt.Errorf("%.80q does not match the schema", text)
	}
	return nil
}

// stream sends one request to an instance, and has the proxy cut it.
func (c *Client) stream(ctx context.Context, instance, kind, model string) Stream {
	path, body := "/instances/drill?url="+url.QueryEscape(instance), request(kind, model)
	status, text, err := c.call(ctx, path, c.AdminToken, body)
	got := parse(text)
	s := Stream{Kind: kind, DrillReport: got.report}
	switch wrong := got.check(kind); {
	case err != nil:
		s.Error = err.Error()
	case status == http.StatusBadRequest && kind != "text":
		s.Error, s.Unchecked = "", "the engine rejects the request: "+s.Error
	case s.Error != "":
	case !s.Cut:
		s.Unchecked = "the answer was too short to cut"
	case wrong == errTruncated:
		s.Unchecked = wrong.Error()
	case wrong != nil:
		s.Invalid = wrong.Error()
		_, text, _ = c.call(ctx, path+"&cut=false", c.AdminToken, body)
		control := parse(text)
		if err := control.check(kind); control.report.Error == "" && err != nil && err != errTruncated {
			s.Invalid, s.Unchecked = "", "the answer is not valid without a cut either"
		}
	}
	return s
}
