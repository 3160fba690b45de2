package proxy

import (
	"bytes"
	"cmp"
	"encoding/json"
	"io"
	"net/http"
	"slices"
	"time"

	"github.com/tidwall/gjson"
)

// eventReader cuts a stream of server-sent events at their ends, and checks them. An error can then follow any part that was
// passed on.
type eventReader struct {
	api    *api
	from   *engine
	body   io.Reader
	memory *allowance
	limit  int64

	buffer   []byte
	whole    int // bytes of complete events
	checked  int // bytes of complete lines
	searched int // bytes without a further line end
	err      error

	events   int      // with data, other than [DONE] and a preamble
	usage    int      // the output tokens, if the engine has counted them
	ending   bool     // the line with [DONE], or with the last event, has come
	done     bool     // and so has the end of its event
	reported *failure // the error that the engine has put into the stream
}

func (a *attempt) newEventReader(from *rank, body io.Reader, memory *allowance) *eventReader {
	return &eventReader{api: a.api, from: from.engine, body: body, memory: memory, limit: a.proxy.cfg.MaxBody}
}

// next returns one or more complete events, which are valid until the next call.
func (r *eventReader) next() ([]byte, *failure) {
	r.buffer = r.buffer[:copy(r.buffer, r.buffer[r.whole:])]
	r.whole, r.checked, r.searched = 0, r.checked-r.whole, r.searched-r.whole
	for r.whole == 0 {
		if r.err == io.EOF && r.ending { // without the final empty line
			r.whole, r.done = r.checked, true
			break
		}
		if r.err == io.EOF {
			return nil, rubbish(r.from, "the stream has ended without %s", either(r.api.last == nil, "[DONE]", "its last event"))
		}
		if r.err == nil && len(r.buffer) == cap(r.buffer) {
			r.buffer, r.err = r.memory.grow(r.buffer, r.limit)
		}
		if r.err != nil {
			return nil, readFailure(r.from, r.err)
		}
		var n int
		n, r.err = r.body.Read(r.buffer[len(r.buffer):cap(r.buffer)])
		r.buffer = r.buffer[:len(r.buffer)+n]
		if f := r.scan(); f != nil {
			return nil, f
		}
	}
	return r.buffer[:r.whole], nil
}

func (r *eventReader) scan() *failure {
	for {
		n := bytes.IndexByte(r.buffer[r.searched:], '\n')
		if n < 0 {
			r.searched = len(r.buffer)
			return nil
		}
		line := bytes.TrimSuffix(r.buffer[r.checked:r.searched+n], []byte("\r"))
		r.searched += n + 1
		r.checked = r.searched
		name, value, _ := bytes.Cut(line, []byte(":"))
		switch string(name) {
		case "data":
			if f := r.data(bytes.TrimSpace(value)); f != nil {
				return f
			}
		case "", "event", "id", "retry":
		default:
			return rubbish(r.from, "a line of the stream is not a server-sent event")
		}
		if len(line) == 0 {
			r.whole, r.done = r.checked, r.ending
		}
	}
}

func (r *eventReader) data(value []byte) *failure {
	if string(value) == "[DONE]" {
		r.ending = true
		return nil
	}
	if !isObject(value) {
		return rubbish(r.from, "an event is not a JSON object")
	}
	kind := ""
	if r.api.last != nil {
		kind = gjson.GetBytes(value, "type").Str
		r.ending = r.ending || kind == "error" || slices.Contains(r.api.last, kind)
	}
	switch {
	case kind == "error" || bytes.Contains(value, []byte(`"error"`)) && gjson.GetBytes(value, "error").IsObject():
		r.reported, r.ending = cmp.Or(r.reported, streamedError(r.from, value)), r.ending || r.api.last != nil
	case kind == "response.failed":
		r.reported = cmp.Or(r.reported, streamedError(r.from, []byte(`{"error":`+cmp.Or(gjson.GetBytes(value, "response.error").Raw, "null")+"}")))
	case !preamble(kind):
		r.events++
		r.usage = cmp.Or(r.api.outputTokens(value), r.usage)
	}
	return nil
}

// streamedError treats an error in a stream as if it had come with its status.
func streamedError(e *engine, event json.RawMessage) *failure {
	status := int(gjson.GetBytes(event, "error.code").Int())
	if status < 400 || status > 599 {
		kind := gjson.GetBytes(event, "error.type").Str
		status = either(kind == "invalid_request_error" || kind == "BadRequestError", http.StatusBadRequest, http.StatusBadGateway)
	}
	f := blame(e, status, "instance_error", "reported an error in its stream", nil)
	if f.body = bytes.Clone(event); status < 500 {
		f.culprit = nil
	}
	return f
}

// relay passes a stream on, and returns its number of tokens. It reads only as fast as the client does.
func (a *attempt) relay(response *http.Response) (int, *failure) {
	if !isEventStream(response) {
		return 0, rubbish(a.decoder.engine, "the content type is not text/event-stream")
	}
	if f := a.checkPlugin(response); f != nil {
		return 0, f
	}
	p := a.proxy
	events := a.newEventReader(a.decoder, response.Body, &a.memory)
	var first time.Time
	var held []byte // a preamble waits for the first token, so that the request can still move to another instance
	for !events.done {
		chunk, f := events.next()
		if f != nil {
			return 0, f
		}
		if !a.answered && events.reported != nil {
			return 0, events.reported
		}
		recorded := false // tokens, which may have no events yet
		if a.stream != nil {
			before := a.stream.Tokens()
			if chunk, f = a.rewrite(chunk, events); f != nil && !a.answered {
				return 0, f
			}
			recorded = a.stream.Tokens() > before
		}
		comments := onlyComments(chunk)
		// An outer proxy needs the plugin's comments in their order, so no preamble is held back for it.
		if !a.answered && (comments || a.outer != "" && events.events == 0 && !events.done) {
			if f := a.keepAlive(response, chunk); f != nil {
				return 0, f
			}
			chunk = nil
		}
		if !a.answered && a.api.last != nil {
			if held = append(held, chunk...); int64(len(held)) > p.cfg.MaxBody {
				return 0, readFailure(a.decoder.engine, errTooLarge)
			}
			chunk = held
		}
		chunk = a.correctStreamUsage(chunk)
		hasEvents := len(chunk) > 0 && !comments && (events.events > 0 || events.done)
		if hasEvents || recorded {
			a.lastEvent = time.Now()
			a.firstEvent = cmp.Or(a.firstEvent, a.lastEvent)
		}
		opening := hasEvents && !a.committed
		if !a.answered {
			first = time.Now()
		}
		if opening && !a.commit(response) {
			return 0, a.cause(nil)
		}
		if a.answered && len(chunk) > 0 {
			a.stall.Stop()
			if f := a.write(chunk); f != nil {
				return 0, f
			}
		}
		if a.committed || recorded || events.events > 0 && (!comments || !a.continues) { // comments alone do not show that a prefill runs
			a.stall.Reset(p.cfg.StallTimeout)
		}
		if opening {
			a.firstToken(first)
			first = time.Now()
		}
		if f != nil {
			return 0, f
		}
	}
	if events.reported != nil && a.stream == nil {
		return 0, events.reported
	}
	tokens := max(max(events.events, events.usage)-a.earlier, 0)
	if tokens > 1 {
		p.metrics.tbt.Observe(time.Since(first).Seconds() / float64(tokens-1))
	}
	if events.err == nil { // reading the end of the body lets the connection be used again
		a.stall.Reset(prefillGrace)
		_, _ = io.CopyN(io.Discard, response.Body, 64)
	}
	return tokens, nil
}

func onlyComments(chunk []byte) bool {
	for line := range bytes.Lines(chunk) {
		if line[0] != ':' && line[0] != '\r' && line[0] != '\n' {
			return false
		}
	}
	return bytes.IndexByte(chunk, ':') >= 0
}

// keepAlive passes on comments that come before the first token, so that a load balancer does not close the client's connection as
// idle. The request can still be retried after them.
func (a *attempt) keepAlive(response *http.Response, comments []byte) *failure {
	if !a.opened {
		a.opened = true
		copyResponseHeader(a.writer.Header(), response.Header)
	}
	return a.write(comments)
}

// firstToken records the end of the prefill. at is zero for a continuation, which is not the client's first token.
func (a *attempt) firstToken(at time.Time) {
	p, ttft := a.proxy, at.Sub(a.began).Seconds()
	p.fleet.prefilled(a.placement, true, true)
	if at.IsZero() {
		return
	}
	p.metrics.ttft.Observe(ttft)
	p.decisions.edit(func() { a.record.TTFT = ttft })
}
