package proxy

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strconv"
	"strings"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// statusClientGone is the status, for metrics and explanations only, of a request whose client has left.
const statusClientGone = 499

// failure is why a request or an attempt has ended without an answer.
type failure struct {
	status     int
	code       string
	message    string // for the client; it has no addresses
	detail     string // for the operator
	err        error  // the underlying error, if there is one
	retryAfter float64

	header http.Header // with body, the engine's own error response, if it is passed on to the client
	body   []byte
	answer []byte // the error response that an error event stands for, if the plugin had already begun the stream
	text   string // the beginning of that response if it is not JSON, as a router's often is not

	obstacle resume.Obstacle // why the stream cannot be continued, here or anywhere

	culprit *engine // the engine to blame; if set, an attempt on another engine may succeed
	source  *engine // the engine that caused the failure; set even if a retry would fail in the same way
	denied  bool    // the culprit has refused the proxy's own API key
	refusal bool    // the culprit works, but cannot continue this stream

	internal bool // the engine has reported an internal error within a stream
	final    bool // it is the engine's own answer at the end of a wrapped stream
	own      bool // the request itself seems to be the cause, so the client must not repeat it
}

func (f *failure) Error() string {
	if f.detail != "" {
		return f.message + ": " + f.detail
	}
	return f.message
}

func fail(status int, code, format string, a ...any) *failure {
	return &failure{status: status, code: code, message: fmt.Sprintf(format, a...)}
}

func overloaded(what string) *failure {
	f := fail(http.StatusServiceUnavailable, "overloaded", "the proxy has reached its limit of %s; try again later", what)
	f.retryAfter = 1
	return f
}

const stoppingCode = "proxy_stopping"

func stopping() *failure {
	return fail(http.StatusServiceUnavailable, stoppingCode, "the proxy has stopped before the answer was complete; send the request again")
}

// blame returns a failure caused by engine e. err may be nil.
func blame(e *engine, status int, code, what string, err error) *failure {
	who := either(e.live.Router, "router or its", string(e.role))
	f := fail(status, code, "the %s instance %s", who, what)
	f.culprit, f.source, f.detail, f.err = e, e, e.URL, err
	if err != nil {
		f.detail += ": " + err.Error()
	}
	return f
}

// invalidResponse returns the failure of an engine that sent an invalid response.
func invalidResponse(e *engine, format string, a ...any) *failure {
	return blame(e, http.StatusBadGateway, "invalid_response", "returned an invalid response: "+fmt.Sprintf(format, a...), nil)
}

// engineError converts an engine's error response into a failure that is passed on to the client. A 4xx is the client's fault, so it is not
// retried.
func (p *Proxy) engineError(e *engine, client http.Header, response *http.Response, memory *allowance) *failure {
	if p.denies(e, client, response) {
		f := p.keyRefusal()
		f.culprit, f.source, f.detail, f.denied = e, e, e.URL, true
		return f
	}
	status := response.StatusCode
	if status < 400 || status > 599 {
		return invalidResponse(e, "status %d", status)
	}
	f := blame(e, status, "instance_error", "answered with status "+strconv.Itoa(status), nil)
	f.header = response.Header
	if body, _ := memory.readAll(response.Body, maxProbeBody); isObject(body) {
		f.body = body
	} else {
		f.text = string(body[:min(len(body), 1024)])
	}
	switch code := gjson.GetBytes(f.body, "error.code").Str; {
	case code == resume.AbortedCode:
		f.err = resume.ErrAborted
	case status < 500 || code == crashingCode: // crashingCode comes from an inner proxy
		f.culprit, f.own = nil, code == crashingCode
	}
	return f
}

func readFailure(e *engine, err error) *failure {
	switch {
	case errors.Is(err, errNoMemory):
		return overloaded("buffered bytes")
	case errors.Is(err, errTooLarge):
		f := blame(e, http.StatusBadGateway, "response_too_large", "returned more than the proxy's limit for a body", nil)
		f.culprit = nil // another engine's answer would be just as large
		return f
	}
	return blame(e, http.StatusBadGateway, "connection_failed", "could not be reached, or closed the connection", err)
}

// json returns the error in the format of the API at path: Anthropic's for its routes, and OpenAI's for all others.
func (f *failure) json(path string) []byte {
	anthropic := strings.HasPrefix(path, messagesPath)
	kind := either(anthropic, "api_error", "server_error")
	switch {
	case f.status == http.StatusTooManyRequests:
		kind = "rate_limit_error"
	case f.status == http.StatusUnauthorized && anthropic:
		kind = "authentication_error"
	case f.status < 500:
		kind = "invalid_request_error"
	}
	object := map[string]any{"error": map[string]any{"message": f.message, "type": kind, "param": nil, "code": f.code}}
	if anthropic || path == responsesAPI.path {
		object["type"] = "error"
	}
	b, _ := json.Marshal(object)
	return b
}

// event returns the events that end a failed stream. An engine's own error is followed by [DONE] on the routes where the engine sends
// [DONE].
func (f *failure) event(a *api, response *responseProgress) []byte {
	data, end := f.json(a.path), ""
	if f.body != nil {
		data = bytes.ReplaceAll(bytes.ReplaceAll(f.body, []byte("\r"), nil), []byte("\n"), nil) // in JSON, raw line breaks can only be white space
		end = "data: [DONE]\n\n"
	}
	if a == responsesAPI {
		return response.failed(data)
	}
	if a.last != nil {
		return fmt.Appendf(nil, "event: error\ndata: %s\n\n", data)
	}
	return fmt.Appendf(nil, "data: %s\n\n%s", data, end)
}

func (p *Proxy) writeFailure(w http.ResponseWriter, r *http.Request, f *failure) {
	copyResponseHeader(w.Header(), f.header)
	w.Header().Set("Content-Type", "application/json")
	// Without these CORS headers a web page could not read the status. The proxy's own error texts contain no secrets.
	if f.header == nil && r.Header.Get("Origin") != "" {
		w.Header().Set("Access-Control-Allow-Origin", "*")
		w.Header().Set("Access-Control-Expose-Headers", "Retry-After, Retry-After-Ms, X-Should-Retry, "+requestIDHeader)
	}
	if f.own {
		w.Header().Set("X-Should-Retry", "false") // the clients of OpenAI and Anthropic obey it
	}
	if f.retryAfter > 0 {
		w.Header().Set("Retry-After", strconv.Itoa(int(math.Ceil(f.retryAfter))))
		w.Header().Set("Retry-After-Ms", strconv.Itoa(int(math.Ceil(f.retryAfter*1000)))) // OpenAI's clients prefer it
	}
	body := f.body
	if f.answer != nil {
		body = f.answer
	} else if body == nil {
		body = f.json(r.URL.Path)
	}
	w.WriteHeader(f.status)
	_, _ = w.Write(body)
}
