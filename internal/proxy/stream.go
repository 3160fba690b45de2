package proxy

import (
	"bytes"
	"cmp"
	"io"
	"net/http"
	"slices"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// eventReader splits a stream of server-sent events at event boundaries, and validates the events. Since only whole events are passed on,
// the proxy can append an error event at any point.
type eventReader struct {
	api    *api
	from   *engine
	body   io.Reader
	memory *allowance
	limit  int64
	tags   tags
	beats  heartbeats

	buffer     []byte
	whole      int // the length of the complete events at the start of buffer
	checked    int // the length of the complete lines at the start of buffer
	searched   int // how much of buffer has been searched for line ends
	unfiltered int // the end of the last heartbeat in buffer
	lines      lineEnds
	value      span // the data of the event that has not ended yet
	err        error

	events   int      // the number of data events, not counting [DONE] and the preamble
	chunks   int      // the number of the plugin's token reports, whose tokens may have no events yet
	usage    int      // the output tokens, if the engine has counted them
	ending   bool     // the line with [DONE], or with the last event, has arrived
	done     bool     // the empty line that ends that event has arrived too
	last     bool     // an event of api.last has arrived
	complete bool     // the last event says that a response is complete
	reported *failure // the error that the engine has put into the stream

	refusal resume.Refusal // set if the plugin has refused to continue the stream

	wholeError func(*resume.Whole) *failure // nil if the event with a wrapped answer is only passed on
	final      *resume.Whole                // that answer, once it has arrived
}

func (a *attempt) newEventReader(from *rank, response *http.Response, memory *allowance) *eventReader {
	r := &eventReader{api: a.api, from: from.engine, body: response.Body, memory: memory, limit: a.proxy.cfg.MaxBody, tags: a.engineID.tags}
	if a.wrapped || a.outerWhole && from == a.prefiller {
		r.wholeError = func(w *resume.Whole) *failure { return a.wholeError(from, response, w) }
		r.limit += wrappingBytes
	}
	return r
}

// wrappingBytes is the room for the status and the headers in the event with a wrapped answer.
const wrappingBytes = 64 << 10

// next returns the next complete events, which are valid until the next call. They have neither heartbeats nor the
// attempt's tags, so they may be empty.
func (r *eventReader) next() ([]byte, *failure) {
	r.beats.latest = r.beats.latest[:0]
	r.buffer = r.memory.shrink(r.buffer[:copy(r.buffer, r.buffer[r.whole:])])
	r.value = r.value.shifted(-r.whole)
	r.whole, r.checked, r.searched = 0, r.checked-r.whole, r.searched-r.whole
	for r.whole == 0 {
		if r.err == io.EOF {
			if f := r.endEvent(); f != nil {
				return nil, f
			}
		}
		if r.err == io.EOF && r.ending { // accept a last event that lacks its final empty line
			r.whole, r.done = r.checked, true
			break
		}
		if r.err == io.EOF {
			return nil, invalidResponse(r.from, "the stream has ended without %s", either(r.api.last == nil, "[DONE]", "its last event"))
		}
		if r.err == nil && len(r.buffer) == cap(r.buffer) {
			r.buffer, r.err = r.memory.grow(r.buffer, r.limit)
		}
		if r.err != nil {
			return nil, readFailure(r.from, r.err)
		}
		r.fill()
		if !r.lines.begun { // it has only part of a byte order mark
			continue
		}
		if f := r.scan(); f != nil {
			return nil, f
		}
	}
	events := r.buffer[:r.whole]
	if r.unfiltered > 0 {
		events, r.unfiltered = withoutHeartbeats(events), max(r.unfiltered-r.whole, 0)
	}
	return r.tags.remove(events), nil
}

// fill reads more of the body.
func (r *eventReader) fill() {
	if r.beats.begun {
		r.beats.watch.listening.set(time.Now())
		defer r.beats.watch.listening.clear()
	}
	var n int
	n, r.err = r.body.Read(r.buffer[len(r.buffer):cap(r.buffer)])
	r.buffer = r.lines.normalize(r.buffer[:len(r.buffer)+n], len(r.buffer))
}

func (r *eventReader) scan() *failure {
	for {
		n := bytes.IndexByte(r.buffer[r.searched:], '\n')
		if n < 0 {
			r.searched = len(r.buffer)
			return nil
		}
		start := r.checked
		line := bytes.TrimSuffix(r.buffer[start:r.searched+n], []byte("\r"))
		r.searched += n + 1
		r.checked = r.searched
		name, value, _ := bytes.Cut(line, []byte(":"))
		switch string(name) {
		case "data":
			r.addData(span{start, start + len(line)}, len(value))
		case "":
			if bytes.HasPrefix(line, []byte(resume.ChunkNote)) {
				r.chunks++
			} else if bytes.HasPrefix(line, []byte(resume.HeartbeatNote)) {
				r.unfiltered = r.checked
				r.beats.read(line)
			} else if reason, ok := bytes.CutPrefix(line, []byte(resume.RefusedNote)); ok {
				r.refusal = resume.Refusal(reason)
			} else if string(line) == resume.MixedNote { // it outranks the engine's error that follows, which may be a 4xx
				r.reported = blame(r.from, http.StatusServiceUnavailable, "instance_error", "says that "+resume.MixedVersions, nil)
			}
		} // a reader must ignore the fields that it does not know
		if len(line) == 0 {
			if f := r.endEvent(); f != nil {
				return f
			}
			r.whole, r.done = r.checked, r.ending
		}
	}
}

// addData takes the latest line, whose value has the given length.
func (r *eventReader) addData(line span, length int) {
	value := span{line.end - length, line.end}
	if r.value.end == 0 {
		r.value = value
		return
	}
	if r.unfiltered > r.value.end { // that heartbeat moves
		r.unfiltered = r.checked
	}
	r.value.end = joinData(r.buffer[:r.checked], r.value.end, line.start, value)
}

// endEvent reads the data of an event that has ended, if it has any.
func (r *eventReader) endEvent() *failure {
	value := r.value
	if value.end == 0 {
		return nil
	}
	r.value = span{}
	return r.data(bytes.TrimSpace(r.buffer[value.start:value.end]))
}

func (r *eventReader) data(value []byte) *failure {
	if string(value) == "[DONE]" {
		r.ending = true
		return nil
	}
	if !isObject(value) {
		return invalidResponse(r.from, "an event is not a JSON object")
	}
	if r.wholeError != nil && resume.IsWhole(value) {
		r.final, r.ending = resume.ParseWhole(value), true
		r.reported, r.usage = cmp.Or(r.reported, r.wholeError(r.final)), r.api.outputTokens(r.final.Body)
		return nil
	}
	kind := ""
	if r.api.last != nil {
		kind = gjson.GetBytes(value, "type").Str
		r.last = r.last || slices.Contains(r.api.last, kind)
		r.ending = r.ending || kind == "error" || r.last
		r.complete = r.complete || kind == "response.completed" && gjson.GetBytes(value, "response.status").Str == "completed"
	}
	switch {
	case kind == "error" || bytes.Contains(value, []byte(`"error"`)) && gjson.GetBytes(value, "error").IsObject():
		r.reported, r.ending = cmp.Or(r.reported, r.streamedError(value)), r.ending || r.api.last != nil
	case kind == "response.failed":
		r.reported = cmp.Or(r.reported, r.streamedError([]byte(`{"error":`+cmp.Or(gjson.GetBytes(value, "response.error").Raw, "null")+"}")))
	case !preamble(kind):
		r.events++
		r.usage = cmp.Or(r.api.outputTokens(value), r.usage)
	}
	return nil
}

// transientErrors are the codes and types of errors that say nothing about the request.
var transientErrors = []string{"instance_error", "invalid_response", "overloaded", "overloaded_error", "rate_limit_error"}

// streamedError converts an error event into the failure that an HTTP error response with the same status would give.
func (r *eventReader) streamedError(event []byte) *failure {
	status := int(gjson.GetBytes(event, "error.code").Int())
	internal := status == http.StatusInternalServerError
	if status < 400 || status > 599 { // responses and messages give no status, nor does an inner proxy for its own errors
		internal = !slices.Contains(transientErrors, gjson.GetBytes(event, "error.code").Str) &&
			!slices.Contains(transientErrors, gjson.GetBytes(event, "error.type").Str)
		kind := gjson.GetBytes(event, "error.type").Str
		status = either(kind == "invalid_request_error" || kind == "BadRequestError", http.StatusBadRequest, http.StatusBadGateway)
	}
	f := blame(r.from, status, "instance_error", "reported an error in its stream", nil)
	f.body, f.internal = r.tags.remove(bytes.Clone(event)), internal
	if answer := gjson.GetBytes(f.body, "serry_answer"); answer.IsObject() {
		f.answer = []byte(answer.Raw)
	}
	if status < 500 {
		f.culprit = nil
	}
	return f
}
