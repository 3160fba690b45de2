package proxy

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"slices"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

const (
	noPlugin  resume.Obstacle = "that needs the plugin serry-streams in the instances"
	noRetries resume.Obstacle = "the proxy runs with --retries 0"
)

// continuation is an attempt's part in a stream that may pass through several instances.
type continuation struct {
	continues   bool   // the attempt continues a stream that another instance began
	trial       *trial // set until the attempt has taken that stream over
	resumeMode  string // the value of resume.Header for the decoder, if it has the plugin
	earlier     int    // the number of earlier instances' tokens that the decoder replays
	checksState bool   // the prefiller gets that header too
	warming     bool   // the attempt is the warm-up of a move
	wrapped     bool   // the client wants no stream, but the decoder sends one; see whole.go
	mover       *mover // set once its instance is drained
}

// track prepares the call's stream for the attempt, and returns the request from which the legs are built. That is the client's request
// plus the fields that make its stream continuable, or a continuation request if the client already has part of the stream.
func (a *attempt) track() (*request, *failure) {
	var change resume.Change
	named := a.api.last != nil
	if !a.answered() {
		a.stream = nil
		a.proxy.records.release(&a.recorded)
	}
	switch {
	case a.outer != "":
		a.resumeMode = a.outer
		if a.request.resumed != "" {
			change.Add = `"` + resume.Field + `":` + a.request.resumed
		}
	case a.answered():
		if s, ok := a.stream.(*resume.Replayed); ok {
			s.LessRoom = a.tracked.LessRoom
		}
		var err error
		if change, err = a.stream.Continue(a.detokenize); err != nil {
			return nil, a.resumeFailure(err)
		}
		a.resumeMode, a.earlier = either(a.replayed(), resume.Replay, ""), either(a.replayed(), a.stream.Tokens(), 0)
		a.wrapped = a.holdsBack()
	case !a.continuable || !a.api.generates() || a.api == generateAPI && !a.offered.plugin:
	// The header keeps the plugin from presenting an aborted answer as complete.
	case !a.request.stream:
		a.resumeMode = either(a.offered.plugin, resume.Record, "")
		a.wrap()
	case a.proxy.cfg.Retries == 0: // the stream is only checked for aborts
		a.stream, a.resumeMode = resume.NewRefused(noRetries, named), either(a.offered.plugin, resume.Record, "")
	case a.replays || named && a.offered.plugin:
		a.stream, a.resumeMode = a.newRecord(), resume.Record
	case named:
		a.stream = resume.NewRefused(noPlugin, named)
	default:
		a.stream, change = resume.NewPrompted(a.request.get, a.request.chat)
	}
	if a.wrapped { // a router would hold the notes back otherwise
		change.Set("stream", "true")
	}
	// Not all of SGLang's routes read rankHeader, so the rank also goes into the body.
	if a.prefiller == nil && a.decoder.siblings > 1 && a.api.generates() && a.proxy.fleet.isSGLang(a.decoder.engine) {
		change.Set("routed_dp_rank", a.decoder.header)
	}
	a.legs.pinned.Store(a.stream == nil)
	return a.request.with(change), nil
}

// newRecord returns the stream of an answer that the plugin is to record.
func (c *call) newRecord() *resume.Replayed {
	options := resume.ReplayOptions{Named: c.api.last != nil, AnyWeights: c.proxy.cfg.AnyWeights, Reserve: c.reserve}
	return resume.NewReplayed(c.request.get, options)
}

// replayed reports whether only an instance with the plugin can continue the client's stream.
func (c *call) replayed() bool {
	_, ok := c.stream.(*resume.Replayed)
	return ok && c.answered()
}

// prompted returns the call's stream if it is continued without the plugin, and otherwise nil.
func (c *call) prompted() *resume.Prompted {
	s, _ := c.stream.(*resume.Prompted)
	return s
}

// hasState reports whether the call continues a stream for which the plugin has described the model and the prompt. The prefiller must then
// check that it matches them.
func (c *call) hasState() bool {
	if s, ok := c.stream.(*resume.Replayed); ok {
		return c.answered() && s.HasState()
	}
	return c.outer == resume.Replay && gjson.Get(c.request.resumed, resume.State).Exists()
}

// reserve takes memory for the record of the call's stream.
func (c *call) reserve(n int) bool { return c.proxy.records.take(&c.recorded, int64(n)) }

// checkRecord frees the stream's record if the pool has dropped it.
func (c *call) checkRecord() {
	if s, ok := c.stream.(*resume.Replayed); ok && c.recorded.dropped.Load() {
		s.Forget()
	}
}

// checkPlugin detects an instance that has lost the plugin since its last health check. Such an instance would start the answer again from
// the beginning.
func (a *attempt) checkPlugin(response *http.Response) *failure {
	switch {
	case a.outer != "" || a.resumeMode == "": // an outer proxy checks it itself
	case response.Header.Get(resume.Header) == resume.Protocol:
		if s, ok := a.stream.(*resume.Replayed); ok && response.Header.Get(resume.NotesHeader) == resume.State {
			s.ChecksState()
		}
	case a.answered():
		return a.resumeFailure(resume.Refusal("the new instance's answer does not come from the plugin"))
	default:
		a.stream = resume.NewRefused(either(a.proxy.cfg.Router, noPluginBehind, noPlugin), a.api.last != nil)
	}
	return nil
}

func (a *attempt) detokenize(ids []int32) (string, error) {
	list, _ := json.Marshal(ids)
	body := a.request.encode(func(name string) bool { return name == "model" }, `"tokens":`+string(list))
	from := a.decoder.engine
	response, err := a.proxy.send(a.ctx, "detokenize", http.MethodPost, from.URL+"/detokenize", a.headerFor(a.decoder), body)
	if err != nil {
		return "", readFailure(from, err)
	}
	defer response.Body.Close()
	memory := a.streamAllowance()
	defer memory.release()
	answer, err := memory.readAll(response.Body, a.proxy.cfg.MaxBody)
	if err != nil {
		return "", readFailure(from, err)
	}
	text := gjson.GetBytes(answer, "prompt")
	if response.StatusCode != http.StatusOK || text.Type != gjson.String {
		return "", invalidResponse(from, "/detokenize answered with status %d and no text", response.StatusCode)
	}
	return text.Str, nil
}

// resumeFailure converts an error of package resume into a failure.
func (a *attempt) resumeFailure(err error) *failure {
	if f, ok := errors.AsType[*failure](err); ok {
		return f
	}
	if obstacle, ok := errors.AsType[resume.Obstacle](err); ok {
		return notContinuable(obstacle)
	}
	if refusal, ok := errors.AsType[resume.Refusal](err); ok {
		return refusedBy(a.decoder.engine, refusal)
	}
	f := blame(a.decoder.engine, http.StatusBadGateway, "instance_error", err.Error(), nil)
	f.err = err
	return f
}

func refusedBy(e *engine, why resume.Refusal) *failure {
	f := notContinuable(resume.Obstacle(why))
	f.culprit, f.refusal, f.detail = e, true, e.URL
	return f
}

const notContinuableCode = "stream_not_continuable"

func notContinuable(why resume.Obstacle) *failure {
	f := fail(http.StatusBadGateway, notContinuableCode,
		"the instance has failed, and this stream cannot be continued because %s; send the request again", why)
	f.obstacle = why
	return f
}

// otherFields holds the lines of one event that a tracked stream does not write itself, such as "id:" and "retry:".
type otherFields struct {
	lines   []byte
	hasData bool
	at      int // where the rewritten data begins in the output
}

// flush ends the event, and adds its lines to out. If the stream has withheld the event's data, the lines are dropped too.
func (f *otherFields) flush(out []byte) []byte {
	switch {
	case len(f.lines) == 0:
	case !f.hasData:
		out = append(append(out, f.lines...), '\n')
	case len(out) > f.at:
		out = slices.Insert(out, f.at, f.lines...)
	}
	*f = otherFields{}
	return out
}

// rewrite passes a chunk of the decoder's events through the tracked stream. It returns the events for the client, which are valid until
// the next call, and the failure, if any, that ends the attempt after them.
func (a *attempt) rewrite(chunk []byte) ([]byte, *failure) {
	out, events := a.rewritten[:0], a.events
	defer func() { a.rewritten = either(cap(out) <= keptBuffer, out, nil) }()
	a.checkRecord()
	var name []byte
	var fields otherFields
	for line := range bytes.Lines(chunk) {
		data, isData := bytes.CutPrefix(line, []byte("data:"))
		data = bytes.TrimSpace(data)
		if isData {
			fields.hasData, fields.at = true, len(out)
		}
		var err error
		switch {
		case line[0] == ':':
			out, err = a.stream.Comment(out, line)
		case line[0] == '\n' || line[0] == '\r':
			out = fields.flush(out)
		case !isData && !a.wrapped && !bytes.HasPrefix(line, []byte("event:")):
			fields.lines = append(fields.lines, line...)
		case !isData:
			// SGLang sends an "event:" line with chat events that have token ids. Keep it for the event that follows.
			if a.api.last == nil && bytes.HasPrefix(line, []byte("event:")) {
				name = line
			}
		case a.wrapped && events.reported != nil:
			return out, events.reported
		case a.wrapped: // deliver takes the answer
		case string(data) == "[DONE]" && a.endsEarly():
			return out, invalidResponse(a.decoder.engine, "the stream has ended without a finish reason")
		case string(data) == "[DONE]":
			out, err = a.stream.Done(out)
		case events.reported != nil && (bytes.Equal(data, events.reported.body) || gjson.GetBytes(data, "type").Str == "response.failed"):
			return out, events.reported
		default:
			if a.proxy.cfg.Router {
				a.finishes += finishes(data)
			}
			before := len(out)
			out, err = a.stream.Event(out, data)
			if len(out) > before {
				out = slices.Insert(out, before, name...)
			}
			name = nil
		}
		if err != nil {
			return out, a.resumeFailure(err)
		}
		if s := a.prompted(); s != nil && s.Stopped() {
			out, events.done, events.err = s.AppendEnd(fields.flush(out)), true, context.Canceled
			break
		}
	}
	// Pin a stream that no other instance can continue, so that its instance keeps it even after failing its health checks.
	if a.trial == nil && a.stream.Obstacle() != "" && !a.legs.pinned.Swap(true) {
		a.proxy.records.release(&a.recorded)
	}
	return out, nil
}
