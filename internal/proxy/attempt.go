package proxy

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// prefillGrace is how long a finished request waits for the end of an engine's answer. Cancelling that would close the connection.
const prefillGrace = 100 * time.Millisecond

// attempt is one try of a call on one placement. The first failure ends its context, and with it both legs. So does a client that
// leaves, except with Mooncake's protocol (handover.go).
type attempt struct {
	*call
	*placement
	ctx       context.Context
	cancel    context.CancelCauseFunc
	try       int    // its index in the call's record
	engineID  string // the request id that the engines see
	predicted float64
	memory    allowance // of the decode leg
	stall     *time.Timer
	rewritten []byte      // events for the client
	pinned    atomic.Bool // only this decoder can finish the answer

	continues  bool   // a stream that another instance has begun
	resumeMode string // the value of resume.Header for the decoder, if it has the plugin
	earlier    int    // tokens that the decoder replays

	started, firstEvent, lastEvent time.Time // the latter two of what the decoder has added to a stream

	outlives bool          // its client
	leg      chan struct{} // closed when a prefill that runs beside the decode has ended

	mu          sync.Mutex
	prefillDone bool
	prefilledAt time.Time    // when the prefiller answered
	usage       gjson.Result // of its answer
	committed   bool         // the decoder has answered, so the prefiller no longer matters
}

func (c *call) attempt(ctx context.Context, try int, placed *placement, d *policy.Decision) (f *failure) {
	p := c.proxy
	a := &attempt{call: c, placement: placed, try: try, engineID: c.id, predicted: d.Prefill.TTFT, memory: allowance{pool: p.buffered}, prefillDone: placed.prefiller == nil}
	a.continues, a.started = c.answered, time.Now()
	if try > 0 { // an engine may still know the id of the earlier attempt
		a.engineID += "-retry" + strconv.Itoa(try)
	}
	if a.outlives = a.prefiller != nil && p.cfg.Protocol == Mooncake && ctx.Err() == nil; a.outlives {
		var cancel context.CancelFunc
		ctx, cancel = outlivingClient(ctx)
		defer cancel()
	}
	a.ctx, a.cancel = context.WithCancelCause(ctx)
	a.stall = time.AfterFunc(p.cfg.StallTimeout, a.stalled)
	output := 0
	defer func() {
		a.cancel(nil)
		a.memory.release()
		p.fleet.recordOutcome(placed, f)
		if a.leg != nil {
			<-a.leg
		}
		if a.crashed(f) {
			c.crashes++
		}
		p.fleet.finish(placed, output, f)
		a.stall.Stop()
	}()
	// A request moves on if it can. If not, an engine that fails its health checks may still finish it.
	defer context.AfterFunc(a.decoder.life, func() { a.abort(lost(a.decoder)) })()
	if a.prefiller != nil {
		defer context.AfterFunc(a.prefiller.life, a.prefillerLost)()
	}

	tracked, f := a.track()
	if f != nil {
		return a.cause(f)
	}
	var body []byte
	switch {
	case a.prefiller == nil:
		body = tracked.encode(nil, "")
		if !c.request.stream && c.api.generates() { // nothing shows when the prefill ends
			a.stall.Stop()
			defer time.AfterFunc(time.Duration(a.predicted*float64(time.Second)), func() { p.fleet.prefilled(placed, false, true) }).Stop()
		}
	case p.cfg.Protocol != SGLang:
		if body, f = a.prefillFirst(tracked); f != nil {
			return a.cause(f)
		}
		if a.outlives && !c.request.stream {
			defer context.AfterFunc(c.http.Context(), a.abortDecode)()
		}
	default:
		var prefillBody []byte
		prefillBody, body = p.cfg.Protocol.bodies(c.request, a.prefiller)
		if a.ctx.Err() != nil {
			return a.cause(nil)
		}
		a.startPrefill(prefillBody)
	}
	if output, f = a.decode(body); f != nil {
		output = 0
		return a.cause(f)
	}
	if a.leg != nil {
		a.awaitPrefill()
	}
	return nil
}

func lost(r *rank) *failure {
	return blame(r.engine, http.StatusBadGateway, "instance_lost", "died or restarted", nil)
}

// cause returns why the attempt has ended: what cancelled it, or else f.
func (a *attempt) cause(f *failure) *failure {
	cause := context.Cause(a.ctx)
	if first, ok := cause.(*failure); ok {
		return first
	}
	switch cause {
	case nil:
		return f
	case context.DeadlineExceeded:
		return fail(http.StatusGatewayTimeout, "timeout", "the request did not finish within %v", a.proxy.cfg.Timeout)
	}
	return clientGone()
}

// abort ends both legs, unless the decoder has begun an answer that no other one can continue.
func (a *attempt) abort(f *failure) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.committed || a.stream != nil && !a.pinned.Load() {
		a.cancel(f)
	}
}

func (a *attempt) stalled() {
	a.mu.Lock()
	defer a.mu.Unlock()
	late := either(a.prefillDone || a.committed, a.decoder, a.prefiller)
	a.cancel(blame(late.engine, http.StatusGatewayTimeout, "instance_stalled", "sent nothing for "+a.proxy.cfg.StallTimeout.String(), nil))
}

// commit decides that the client gets the decoder's answer. It returns false if the attempt has ended.
func (a *attempt) commit(response *http.Response) bool {
	a.mu.Lock()
	a.committed = a.ctx.Err() == nil || a.answered // a continued stream has recorded its events already
	a.mu.Unlock()
	if a.committed && a.broken {
		a.broken = false
		a.proxy.metrics.continued.WithLabelValues(streamContinued).Inc()
		a.proxy.cfg.Log.Info("stream continued", "request", a.id, "instance", a.decoder.instance.Name, "plugin", a.resumeMode != "")
	}
	if a.committed && a.outlives && a.request.stream { // the decoder has pulled the blocks
		context.AfterFunc(a.http.Context(), func() { a.cancel(clientGone()) })
	}
	if a.committed && !a.answered {
		a.answered = true
		copyResponseHeader(a.writer.Header(), response.Header)
	}
	return a.committed
}

// post sends one leg. It returns a response only if its status is 200.
func (a *attempt) post(ctx context.Context, to *rank, body []byte, memory *allowance) (*http.Response, *failure) {
	header := a.proxy.engineHeader(a.http.Header, a.engineID)
	if to.header != "" {
		header[rankHeader] = []string{to.header}
	}
	if to == a.decoder && a.resumeMode != "" {
		header[resume.Header] = []string{a.resumeMode}
	}
	url := to.engine.URL + a.http.URL.Path
	if query := a.http.URL.RawQuery; query != "" {
		url += "?" + query
	}
	response, err := a.proxy.send(ctx, either(to.engine.role == policy.Plain, "inference", string(to.engine.role)), http.MethodPost, url, header, body)
	if err != nil {
		return nil, readFailure(to.engine, err)
	}
	if response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		return nil, engineError(to.engine, response, memory)
	}
	return response, nil
}

// engineError passes an engine's error on. A 4xx is the client's fault, so it is not retried.
func engineError(e *engine, response *http.Response, memory *allowance) *failure {
	status := response.StatusCode
	if status < 400 || status > 599 {
		return rubbish(e, "status %d", status)
	}
	f := blame(e, status, "instance_error", "answered with status "+strconv.Itoa(status), nil)
	f.header = response.Header
	if body, _ := memory.readAll(response.Body, maxProbeBody); isObject(body) {
		f.body = body
	}
	if status < 500 || gjson.GetBytes(f.body, "error.code").Str == crashingCode { // the latter from an inner proxy
		f.culprit = nil
	}
	return f
}

func readFailure(e *engine, err error) *failure {
	switch {
	case errors.Is(err, errNoMemory):
		return overloaded("buffered bytes")
	case errors.Is(err, errTooLarge):
		f := blame(e, http.StatusBadGateway, "response_too_large", "returned more than the proxy's limit for a body", nil)
		f.culprit = nil // another one would return the same
		return f
	}
	return blame(e, http.StatusBadGateway, "connection_failed", "could not be reached, or closed the connection", err)
}

func isObject(body []byte) bool {
	return bytes.HasPrefix(bytes.TrimSpace(body), []byte("{")) && json.Valid(body)
}

func isEventStream(response *http.Response) bool {
	return strings.HasPrefix(response.Header.Get("Content-Type"), "text/event-stream")
}

// readObject reads an answer that is not streamed.
func (a *attempt) readObject(from *rank, response *http.Response, memory *allowance) ([]byte, *failure) {
	answer, err := memory.readAll(response.Body, a.proxy.cfg.MaxBody)
	if err != nil {
		return nil, readFailure(from.engine, err)
	}
	switch {
	case a.api == generateAPI && json.Valid(answer) && gjson.ParseBytes(answer).IsArray(): // an object for each prompt or choice
	case !a.api.generates() && response.Header.Get("Content-Type") == "application/octet-stream": // embeddings as bytes
	case !isObject(answer):
		return nil, rubbish(from.engine, "the body is not a JSON object")
	case a.api.completion && !gjson.GetBytes(answer, "choices").IsArray():
		return nil, rubbish(from.engine, "the body has no choices")
	}
	return answer, nil
}

// decode runs the decode leg and answers the client. It returns the number of tokens of one choice, if that is known.
func (a *attempt) decode(body []byte) (int, *failure) {
	response, f := a.post(a.ctx, a.decoder, body, &a.memory)
	if f != nil {
		return 0, f
	}
	defer response.Body.Close()
	var tokens int
	if a.request.stream {
		tokens, f = a.relay(response)
		if s := a.prompted(); f != nil && a.committed && s != nil && s.Finished() && a.cause(f).culprit != nil { // after its last token
			return 0, a.write(s.AppendEnd(nil))
		}
	} else {
		tokens, f = a.forward(response)
	}
	return tokens / a.request.choices / max(a.request.batch, 1), f
}

// forward passes on an answer that is not streamed.
func (a *attempt) forward(response *http.Response) (int, *failure) {
	answer, f := a.readObject(a.decoder, response, &a.memory)
	if f != nil {
		return 0, f
	}
	if a.outlives && a.http.Context().Err() != nil {
		return 0, clientGone()
	}
	if a.vllm && a.api.aborted(answer) {
		return 0, a.resumeFailure(resume.ErrAborted)
	}
	answer = a.correctUsage(answer)
	if !a.commit(response) {
		return 0, a.cause(nil)
	}
	a.stall.Stop()
	a.writer.Header().Set("Content-Length", strconv.Itoa(len(answer)))
	return a.api.outputTokens(answer), a.write(answer)
}

func (a *attempt) write(b []byte) *failure {
	a.proxy.allowWrite(a.writer)
	_, err := a.writer.Write(b)
	if err == nil {
		err = http.NewResponseController(a.writer).Flush()
	}
	if err != nil {
		f := fail(statusClientGone, "client_gone", "the client has disconnected, or has read nothing for %v", a.proxy.cfg.ClientTimeout)
		a.cancel(f)
		return f
	}
	return nil
}
