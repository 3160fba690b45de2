package proxy

import (
	"bytes"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// An answer that the client does not want streamed is wrapped in a stream between the plugin and the proxy: the
// plugin's notes come first, and then the engine's own answer as one event. So it is recorded, continued and moved like
// any stream. The client gets nothing before that event, so the answer can also start again.
//
// In the comments on attempts, handovers and failures, a wrapped answer counts as streamed.

// wholeRoutes remembers on which routes a router has shown plugins that wrap answers. Any goroutine may use it.
type wholeRoutes struct {
	mu        sync.Mutex
	announced map[*api]bool
	lacked    map[*api]time.Time // when an answer has last come from another engine
}

func (w *wholeRoutes) note(route *api, announced bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.announced == nil {
		w.announced, w.lacked = map[*api]bool{}, map[*api]time.Time{}
	}
	w.announced[route] = announced
	if !announced {
		w.lacked[route] = time.Now()
	}
}

func (w *wholeRoutes) has(route *api) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.announced[route] && time.Since(w.lacked[route]) > unrecordedTime
}

// wraps reports whether an engine has announced that it wraps the answers of a route. The caller holds the fleet's lock.
func (e *engine) wraps(route *api) bool {
	if e.live.Router {
		return e.wholeRoutes.has(route)
	}
	return e.wrapsAll
}

// canWrap reports whether all legs that need it can be wrapped. The caller holds the fleet's lock.
func (p *placement) canWrap(route *api, protocol Protocol) bool {
	needsPrefiller := p.prefiller != nil && protocol == SGLang
	return p.decoder.engine.wraps(route) && (!needsPrefiller || p.prefiller.engine.wraps(route))
}

// holdsBack reports whether the call has a record of an answer of which the client has got nothing.
func (c *call) holdsBack() bool { return c.answered() && !c.request.stream && c.stream != nil }

// streams reports whether the decoder answers with a stream.
func (a *attempt) streams() bool { return a.request.stream || a.wrapped }

// wrap begins the record of an answer that is not streamed, unless it could not be continued anyway.
func (a *attempt) wrap() {
	if !a.wrappable || a.proxy.cfg.Retries == 0 {
		return
	}
	if s := a.newRecord(); s.Obstacle() == "" {
		a.stream, a.wrapped = s, true
	}
}

// modeFor returns the value of resume.Header for one leg. vLLM's prefiller never streams.
func (a *attempt) modeFor(to *rank) string {
	whole := a.wrapped || a.outerWhole
	return a.resumeMode + either(whole && (to == a.decoder || a.proxy.cfg.Protocol == SGLang), resume.WholeSuffix, "")
}

// noteAnnouncement learns from an answer through a router whether the engine behind it wraps answers.
func (a *attempt) noteAnnouncement(response *http.Response) {
	if a.resumeMode != "" && (response.StatusCode == http.StatusOK || a.server != "") {
		a.decoder.engine.wholeRoutes.note(a.api, strings.HasSuffix(a.server, resume.WholeWord))
	}
}

// declinesWrapping reports whether a router has chosen an engine that cannot wrap the answer, or an instance has
// become one since its last check. response and f are the results of post.
func (a *attempt) declinesWrapping(response *http.Response, f *failure) bool {
	if f != nil {
		return a.wrapped && f.status == http.StatusBadRequest && f.mentions(resume.UnknownMode)
	}
	return a.wrapped && response.Header.Get(resume.WholeHeader) == ""
}

// unwrapped goes on after declinesWrapping. An old plugin has not run the request, so that is sent again as it came.
func (a *attempt) unwrapped(response *http.Response) *failure {
	if response != nil {
		_ = response.Body.Close()
	}
	a.decoder.engine.wholeRoutes.note(a.api, false)
	switch {
	case a.continues:
		return a.cause(refusedBy(a.decoder.engine, "the new instance's plugin continues only streams"))
	case a.prefiller != nil: // its next check will show that
		return a.cause(invalidResponse(a.decoder.engine, "its plugin has changed"))
	}
	a.wrappable, a.wrapped = false, false
	return a.run()
}

// wholeResponse returns the engine's final answer as the response that it would have been.
func wholeResponse(outer *http.Response, w *resume.Whole) *http.Response {
	header := outer.Header.Clone() // it has what the engine's outer middleware and a router have added
	header.Del("Cache-Control")
	for name, values := range w.Header {
		header[http.CanonicalHeaderKey(name)] = values
	}
	return &http.Response{StatusCode: w.Status, Header: header, Body: io.NopCloser(bytes.NewReader(w.Body))}
}

// wholeError returns the failure for a final answer with another status than 200, or nil.
func (a *attempt) wholeError(from *rank, outer *http.Response, w *resume.Whole) *failure {
	if w.Status == http.StatusOK {
		return nil
	}
	memory := a.streamAllowance()
	defer memory.release()
	f := a.proxy.engineError(from.engine, a.http.Header, wholeResponse(outer, w), &memory)
	f.body, f.final = a.engineID.tags.remove(f.body), true
	return f
}

// deliver gives the client the answer with which a wrapped stream has ended.
func (a *attempt) deliver() *failure {
	if a.events.final == nil {
		return invalidResponse(a.decoder.engine, "the stream has ended without the answer")
	}
	response := wholeResponse(a.answer, a.events.final)
	answer, f := a.checkObject(a.decoder, response, a.events.final.Body)
	if f != nil {
		f.final = true
		return f
	}
	if a.api.aborted(answer) {
		return a.resumeFailure(resume.ErrAborted)
	}
	a.stream = nil // the client may get a part of it now
	a.setHeader(response)
	return a.writeObject(a.correctUsage(answer))
}

// mayStartAgain reports whether the request can start from its beginning. A drill never does, because it asks whether
// the answer continues.
func (c *call) mayStartAgain() bool { return c.holdsBack() && c.drill == nil }

// startAgain drops the record of an answer that is held back.
func (c *call) startAgain() {
	c.proxy.fleet.decide(c.course.StartAgain)
	c.proxy.cfg.Log.Warn("an answer that is not streamed starts again", "request", c.id, "tokens", c.stream.Tokens())
	c.metrics.continued.WithLabelValues(streamRestarted).Inc()
	c.stream = nil
}

// prefersStart reports whether an answer should start again after a failure. The engine's own error would only
// recur in a continuation, unless the engine has died. Behind a router, nothing shows which engines would take it.
func (c *call) prefersStart(a *attempt, f *failure) bool {
	if !c.mayStartAgain() {
		return false
	}
	c.checkRecord()
	ownError := f.final && a.classify(f) == failover.Other
	return ownError || c.stream.Obstacle() != "" || f.refusal && c.proxy.cfg.Router
}

// couldStart reports whether a ready instance could serve the call from its beginning, but cannot continue it. The
// caller holds the lock.
func (f *fleet) couldStart(c *call) bool {
	unfit := f.unfit(f.listedName(c.request.names))
	return slices.ContainsFunc(f.engines, func(e *engine) bool {
		serves := e.ready() && !slices.Contains(unfit, e)
		needed := e.role != policy.Prefill || f.cfg.Protocol == SGLang
		return serves && needed && (!c.fits(e) || c.refusedBy(e))
	})
}
