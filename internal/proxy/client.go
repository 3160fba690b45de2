package proxy

import (
	"bytes"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/tidwall/gjson"
)

// keepAliveLine is empty, because the engines' benchmark clients cannot read a stream that has comments.
const keepAliveLine = "\n"

// clientWriter sends an answer to a client. Once a stream has begun, it fills long pauses with empty lines, so that no load balancer
// closes the connection as idle while the stream waits for an instance. Each write must therefore end at the end of an event.
type clientWriter struct {
	proxy    *Proxy
	writer   http.ResponseWriter
	streamed bool

	mu      sync.Mutex
	written time.Time
	timer   *time.Timer
	stopped bool
}

func (w *clientWriter) write(b []byte) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.streamed && w.timer == nil {
		w.timer = time.AfterFunc(w.proxy.cfg.KeepAlive, w.fillPause)
	}
	return w.flush(b)
}

func (w *clientWriter) flush(b []byte) error {
	_, err := w.writer.Write(b)
	if err == nil {
		err = http.NewResponseController(w.writer).Flush()
	}
	w.written = time.Now()
	return err
}

func (w *clientWriter) fillPause() {
	w.mu.Lock()
	defer w.mu.Unlock()
	interval := w.proxy.cfg.KeepAlive
	if w.stopped || time.Since(w.written) >= interval && w.flush([]byte(keepAliveLine)) != nil {
		return
	}
	w.timer.Reset(interval - time.Since(w.written))
}

// stop ends the empty lines. The caller may then use the response writer directly.
func (w *clientWriter) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.stopped = true
	if w.timer != nil {
		w.timer.Stop()
	}
}

// responseProgress remembers what the client of a /v1/responses stream has received, so that the proxy can end a failed stream with
// consistent error events.
type responseProgress struct {
	response string // the members that identify the response, as a JSON object
	next     int64  // the next sequence number
}

// follow updates the progress from complete events that are sent to the client.
func (r *responseProgress) follow(events []byte) {
	var last []byte
	for line := range bytes.Lines(events) {
		data, ok := bytes.CutPrefix(line, []byte("data:"))
		if !ok {
			continue
		}
		last = data
		if r.response == "" && gjson.GetBytes(data, "type").Str == "response.created" {
			r.response = gjson.GetBytes(data, "response.{id,object,created_at,model,parallel_tool_calls,tool_choice}").Raw
		}
	}
	if number := gjson.GetBytes(last, "sequence_number"); number.Exists() {
		r.next = number.Int() + 1
	}
}

// failed returns the events that report an error to the client. object is a JSON object with the member "error". The events carry the error
// in three forms: OpenAI's Python client raises an exception for the member "error", and its other clients read the top-level members or
// wait for response.failed.
func (r *responseProgress) failed(object []byte) []byte {
	cause := gjson.GetBytes(object, "error")
	if !cause.IsObject() {
		cause = gjson.ParseBytes(object)
	}
	code, message := quote(cause.Get("code").String()), quote(cause.Get("message").Str)
	events := fmt.Appendf(nil, "event: error\ndata: "+`{"type":"error","code":%s,"message":%s,"param":null,"sequence_number":%d,"error":%s}`+"\n\n",
		code, message, r.next, cause.Raw)
	if len(r.response) <= len("{}") {
		return events
	}
	return fmt.Appendf(events, "event: response.failed\ndata: "+
		`{"type":"response.failed","sequence_number":%d,"response":%s,"status":"failed","error":{"code":"server_error","message":%s},"output":[],"tools":[]}}`+"\n\n",
		r.next+1, r.response[:len(r.response)-1], message)
}
