package drill

import (
	"bytes"
	"context"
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

// Stream is the outcome of one request.
type Stream struct {
	Test
	proxy.DrillReport
	Invalid   string `json:"invalid,omitempty"`   // what the cut has broken in the answer
	Unchecked string `json:"unchecked,omitempty"` // why the answer shows nothing; that is no failure
	Rejected  bool   `json:"rejected,omitempty"`  // the instance does not serve such a request
}

// answer is what a client makes of a response.
type answer struct {
	report                           proxy.DrillReport
	content, tool, arguments, finish string
	done, reported                   bool
}

var lastEvents = []string{"message_stop", "response.completed", "response.incomplete"}

func parse(body []byte) (a answer) {
	a.report.Error = "the proxy has sent no report: " + gjson.GetBytes(body, "error.message").Str
	if whole, _, _ := bytes.Cut(body, []byte("\n"+proxy.DrillNote)); json.Valid(whole) {
		choice := gjson.GetBytes(whole, "choices.0")
		call := choice.Get("message.tool_calls.0.function")
		a.content, a.tool, a.arguments = choice.Get("message.content").Str, call.Get("name").Str, call.Get("arguments").Str
		a.finish, a.done = choice.Get("finish_reason").Str, !gjson.GetBytes(whole, "error").IsObject()
	}
	for line := range bytes.Lines(body) {
		if report, ok := bytes.CutPrefix(line, []byte(proxy.DrillNote)); ok && json.Valid(report) {
			a.report, a.reported = proxy.DrillReport{}, true
			_ = json.Unmarshal(report, &a.report)
		}
		if data, ok := bytes.CutPrefix(line, []byte("data:")); ok {
			choice := gjson.GetBytes(data, "choices.0")
			a.content += choice.Get("delta.content").Str
			a.tool += choice.Get("delta.tool_calls.#(index==0).function.name").Str
			a.arguments += choice.Get("delta.tool_calls.#(index==0).function.arguments").Str
			a.finish += choice.Get("finish_reason").Str
			a.done = string(bytes.TrimSpace(data)) == "[DONE]" || slices.Contains(lastEvents, gjson.GetBytes(data, "type").Str)
		}
	}
	return a
}

var errTruncated = errors.New("the model has reached the limit on tokens before the end of its JSON")

// check returns what is wrong with an answer. Its tokens may differ from those of an undisturbed one.
func (a answer) check(t Test) error {
	text, kind := a.content, t.Kind
	switch {
	case !a.done || t.Route == chats && a.finish == "":
		return errors.New("the answer has no end")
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

// rejections are the statuses with which an engine or a router says that it does not serve a request.
var rejections = []int{http.StatusBadRequest, http.StatusNotFound, http.StatusMethodNotAllowed,
	http.StatusUnprocessableEntity, http.StatusNotImplemented}

const tooShort = "the answer was too short to cut"

// stream sends a request to an instance, and has the proxy cut it. A text that was too short gets more tries.
func (c *Client) stream(ctx context.Context, instance string, t Test, model string) (s Stream) {
	for range 4 {
		s = c.try(ctx, instance, t, model)
		if s.Unchecked != tooShort || t.Kind != "text" || s.From == "" {
			break
		}
	}
	return s
}

func (c *Client) try(ctx context.Context, instance string, t Test, model string) Stream {
	path, body := "/instances/drill?"+url.Values{"url": {instance}, "route": {t.Route}}.Encode(), t.request(model)
	status, text, err := c.call(ctx, path, c.AdminToken, body)
	got := parse(text)
	s := Stream{Test: t, DrillReport: got.report}
	switch wrong := got.check(t); {
	case err != nil:
		s.Error = err.Error()
	case slices.Contains(rejections, status) && got.reported && !s.Cut:
		s.Rejected, s.Error, s.Unchecked = true, "", "the engine rejects the request: "+s.Error
		if status == http.StatusNotFound && strings.HasSuffix(s.Unchecked, "status 404") {
			s.Unchecked = "the engine does not serve this route"
		}
	case s.Error != "":
	case !s.Cut:
		s.Unchecked = tooShort
	case wrong == errTruncated:
		s.Unchecked = wrong.Error()
	case wrong != nil:
		s.Invalid = wrong.Error()
		_, text, _ = c.call(ctx, path+"&cut=false", c.AdminToken, body)
		control := parse(text)
		if err := control.check(t); control.report.Error == "" && err != nil && err != errTruncated {
			s.Invalid, s.Unchecked = "", "the answer is not valid without a cut either"
		}
	}
	return s
}
