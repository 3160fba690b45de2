package proxy

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	mathrand "math/rand/v2"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// intake is the part of a call that is fixed before its first attempt.
type intake struct {
	proxy   *Proxy
	metrics *metrics
	drill   *drill // nil for a client's request
	api     *api
	writer  http.ResponseWriter
	http    *http.Request
	id      string
	began   time.Time
	request *request
	record  *explanation
	holder  *engine // the engine that holds the stored response which the request continues
	outer   string  // the result of outerMode

	outerWhole bool // the outer proxy has asked for a wrapped answer

	description policy.Request // the request as the scheduler sees it
	*admission
}

// admission is a call's share of the proxy's limits.
type admission struct {
	memory allowance // memory for the request body
	// holders counts the users of the call's memory and request slot: the handler, and the background tasks that it has started.
	holders atomic.Int32
}

// call is one POST request of a client, from its arrival to the end of its answer. It may take several attempts.
type call struct {
	intake
	client   clientWriter
	response responseProgress

	course        failover.Request // its state machine, whose methods need the fleet's lock
	sleeper       *sleeper         // nil until it first waits
	tries         int
	interruptedAt time.Time // the last event of the latest attempt that had the stream

	// stream tracks a streamed or wrapped answer from vLLM or from an instance with the plugin. It is nil for other answers.
	stream resume.Stream
	// origin describes the instance that began the stream, except that origin.store is the latest instance's store.
	origin   offered
	recorded recordShare
}

// answered reports whether the client has part of an answer. A later attempt can then only continue the stream.
func (c *call) answered() bool { return c.course.Stage >= failover.Answered }

// requestID returns the client's id for a request if it is fit for logs and URLs, and otherwise a new one.
func requestID(r *http.Request) string {
	id := r.Header.Get(requestIDHeader)
	if id == "" || len(id) > 128 || strings.ContainsFunc(id, func(c rune) bool { return c <= ' ' || c > '~' }) {
		return rand.Text()
	}
	return id
}

// serve answers a request. d is nil unless that is a drill.
func (p *Proxy) serve(a *api, w http.ResponseWriter, r *http.Request, d *drill) *failure {
	c := &call{intake: intake{proxy: p, api: a, writer: w, http: r, id: requestID(r), began: time.Now()}}
	c.drill, c.metrics = d, either(d == nil, p.metrics, p.unlisted)
	c.course.Limits, c.course.Jitter = p.cfg.requestLimits(), mathrand.Float64()
	w.Header().Set(requestIDHeader, c.id)
	c.record = p.decisions.open(c.id, c.began)
	endSpan := p.traceCall(c)
	status, f := http.StatusOK, c.serve()
	c.client.stop()
	unanswered := c.course.Stage == failover.Unanswered || c.holdsBack()
	if f != nil && c.holdsBack() && f.status != statusClientGone {
		c.metrics.continued.WithLabelValues(streamFailed).Inc()
	} else if f != nil && c.answered() && c.stream != nil {
		f = c.interrupted(f)
	} else if c.answered() && c.request.stream && c.outer == "" {
		c.countUnprotected(f)
	}
	if f != nil {
		status = f.status
		if unanswered {
			p.fleet.decide(func(time.Time) { f.own = f.own || c.course.Dangerous() })
			c.answerCrashes()
			p.writeFailure(w, r, f)
			// This is skipped if the engine's own error event has already been passed on to the client.
		} else if c.request.stream && status != statusClientGone && (f.body == nil || c.stream != nil || !c.answered()) {
			_, _ = w.Write(f.event(a, &c.response))
		}
	}
	c.metrics.requests.WithLabelValues(strconv.Itoa(status)).Inc()
	p.decisions.edit(func() { c.record.end(status, f) })
	endSpan(status, f)
	return f
}

func (c *call) serve() *failure {
	p := c.proxy
	if !p.requests.TryAcquire(1) {
		return overloaded("requests")
	}
	c.admission = &admission{memory: p.bodyAllowance()}
	defer p.records.release(&c.recorded)
	c.holders.Store(1)
	defer c.release()
	body, f := p.readBody(c.writer, c.http, &c.memory)
	if f == nil {
		c.request, f = parseRequest(body, c.api)
	}
	if f != nil {
		return f
	}
	if f := c.quarantined(); f != nil {
		return f
	}
	if p.cfg.Inner {
		c.course.Elsewhere = c.outerCrashes()
	}
	c.outer, c.outerWhole = c.outerMode()
	c.client = clientWriter{proxy: p, writer: c.writer, streamed: c.request.stream}
	if paired := p.cfg.Protocol == SGLang && p.cfg.Sources[0].Role != policy.Plain; paired && c.api.generates() {
		if f := checkForSGLangPair(c.request); f != nil {
			return f
		}
	}
	if previous := c.request.get("previous_response_id").Str; previous != "" && c.api == responsesAPI && !p.cfg.Router {
		c.holder, _, f = p.findResponse(c.http, previous)
		if f != nil {
			return f
		}
	}
	ctx, cancel := context.WithTimeout(c.http.Context(), p.cfg.Timeout)
	defer cancel()
	description, method := c.describe(ctx)
	p.decisions.edit(func() { c.record.Tokens, c.record.Tokenized = description.Tokens, method })
	c.description = description
	f = c.attempts(ctx)
	if f != nil {
		c.rememberIfDeadly()
	}
	return f
}

// ended returns the failure of a request whose context has ended with err.
func (p *Proxy) ended(err error) *failure {
	if err == context.DeadlineExceeded {
		return fail(http.StatusGatewayTimeout, "timeout", "the request did not finish within %v", p.cfg.Timeout)
	}
	return clientGone()
}

// release drops one hold on the call. The last holder frees the call's memory and its request slot.
func (c *call) release() {
	if c.holders.Add(-1) == 0 {
		c.memory.release()
		c.proxy.requests.Release(1)
	}
}

// readBody reads a client's body within the limits.
func (p *Proxy) readBody(w http.ResponseWriter, r *http.Request, memory *allowance) (body []byte, f *failure) {
	cfg, err := &p.cfg, errTooLarge
	if length := r.ContentLength; length <= cfg.MaxBody {
		body, err = memory.readAll(r.Body, either(length < 0, cfg.MaxBody, length))
	}
	switch {
	case err == nil:
		_ = http.NewResponseController(w).SetReadDeadline(time.Time{})
		return body, nil
	case err == errTooLarge:
		f = fail(http.StatusRequestEntityTooLarge, "request_too_large", "the body is larger than the limit of %s", bytesize.Exact(cfg.MaxBody))
	case err == errNoMemory:
		f = overloaded("buffered bytes")
	case errors.Is(err, os.ErrDeadlineExceeded):
		f = fail(http.StatusRequestTimeout, "request_timeout", "the body did not arrive within %v", cfg.ClientTimeout)
	default:
		f = fail(http.StatusBadRequest, "invalid_body", "the body is incomplete")
	}
	if r.ProtoMajor == 1 { // under HTTP/2, other requests share the connection
		w.Header().Set("Connection", "close")
	}
	return nil, f
}

func (c *call) refuse(why policy.Refusal, wait float64) *failure {
	p := c.proxy
	c.metrics.rejections.WithLabelValues(string(why)).Inc()
	if why == policy.NoInstance {
		f := p.noInstance()
		if p.fleet.ready() {
			f.message = "every instance of this model or adapter is down or drained; GET /instances says why"
		}
		return f
	}
	what, objective := "time to the first token", p.cfg.Policy.TTFT
	if why == policy.MissesTBT {
		what, objective = "time between tokens", p.cfg.Policy.TBT
	}
	f := fail(http.StatusTooManyRequests, string(why)+"_objective", "the service is too busy to keep the %s within %g s; try again in %.1f s", what, objective, wait)
	f.retryAfter = max(wait, 0.001)
	return f
}

func (p *Proxy) noInstance() *failure {
	f := fail(http.StatusServiceUnavailable, "no_instance", "%s; GET /instances says why", p.fleet.unavailableReason())
	f.retryAfter = p.cfg.ProbeInterval.Seconds()
	return f
}

// send makes one HTTP request to an engine; name is the name of its tracing span. It follows no redirects, and uses no HTTP proxy.
func (p *Proxy) send(ctx context.Context, name, method, url string, header http.Header, body []byte) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header = header
	if p.cfg.Tracer != nil && header["Upgrade"] == nil { // the body of a websocket must stay writable
		return p.tracedRoundTrip(name, request)
	}
	return p.transport.RoundTrip(request)
}
