package proxy

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// prefillGrace is how long a finished request waits for the end of an engine's HTTP response. Cancelling the response instead would close
// the connection, which could otherwise be reused.
const prefillGrace = 100 * time.Millisecond

// attempt is one try at serving a call on one placement. It has up to two legs: the request to the prefiller, and the request to the
// decoder. The first failure cancels the attempt's context, and with it both legs. A client that disconnects cancels it too, except with
// Mooncake's protocol (see handover.go).
type attempt struct {
	*call
	*placement
	scope
	continuation
	relayState
	legs  legs
	watch watchdog

	started   time.Time
	engineID  attemptID
	explained *attemptRecord // this attempt's entry in the call's explanation
	memory    allowance      // memory for the legs' answers, except for the decoder's events
	output    int            // output tokens per choice; 0 if the attempt failed or the count is unknown
}

// newAttempt returns an attempt that the caller must run and end.
func (c *call) newAttempt(ctx context.Context, placed *placement) *attempt {
	p := c.proxy
	a := &attempt{call: c, placement: placed, started: time.Now(), engineID: c.newAttemptID(), memory: p.bodyAllowance()}
	c.tries++
	a.scope = newScope(ctx, a.prefiller != nil && p.cfg.Protocol == Mooncake && ctx.Err() == nil)
	a.continues, a.checksState, a.legs.prefillDone = c.answered(), c.hasState(), placed.prefiller == nil
	a.explained = &attemptRecord{Decision: placed.decision}
	p.decisions.edit(func() { c.record.add(a.explained) })
	if a.continues {
		a.trial, c.stream = &trial{original: c.stream}, c.stream.Clone()
		a.memory = a.streamAllowance()
	}
	a.watch.start(p.fleet, a.tracked, a.expire)
	a.after(p.serving, func() { a.cancel(stopping()) })
	// If an engine dies, the request moves to another one where possible. If it cannot move, abort leaves it running, because an engine
	// that fails its health checks may still finish it.
	a.after(a.decoder.life, func() { a.abort(lost(a.decoder)) })
	if a.prefiller != nil {
		a.after(a.prefiller.life, a.prefillerLost)
	}
	return a
}

// expire ends an attempt whose watchdog has run out.
func (a *attempt) expire(why error) {
	if why != nil {
		a.abort(blame(a.decoder.engine, http.StatusGatewayTimeout, "instance_lost", "has gone silent", why))
		return
	}
	late := either(a.legs.awaitsPrefiller(), a.prefiller, a.decoder)
	what := "showed no progress for the proxy's --stall-timeout of " + a.proxy.cfg.StallTimeout.String()
	if a.proxy.cfg.Router && a.streams() && !a.watch.hasBeaten() {
		what += "; behind a router, only the plugin's heartbeats show a queue"
	}
	a.cancel(blame(late.engine, http.StatusGatewayTimeout, "instance_stalled", what, nil))
}

// run sends the legs and answers the client. If it returns errMove, the attempt is only paused, and resume continues it.
func (a *attempt) run() *failure {
	p := a.proxy
	tracked, f := a.track()
	if f != nil {
		return a.cause(f)
	}
	if a.warming && a.api == responsesAPI { // the engine must not store the discarded output under the response's id
		tracked = tracked.with(resume.Change{Drop: []string{"request_id", "store"}, Add: `"store":false`})
	}
	tracked = tracked.with(a.engineID.change)
	var body []byte
	switch {
	case a.prefiller == nil:
		body = tracked.encode(nil, "")
		if !a.streams() && p.cfg.Router { // nothing behind it shows whether the request is queued
			a.watch.waiting.clear()
		}
		// Without streaming, nothing shows when the prefill ends, so the scheduler is told at the predicted time.
		if !a.streams() && a.api.generates() {
			a.watch.waiting.clear()
			predicted := time.AfterFunc(time.Duration(a.explained.Prefill.TTFT*float64(time.Second)), func() { p.fleet.prefilled(a.placement, false, true) })
			defer predicted.Stop()
		}
	case p.cfg.Protocol != SGLang:
		body, f = a.prefillFirst(tracked)
		if f != nil {
			return a.cause(f)
		}
		if a.outlivesClient && !a.streams() {
			a.after(a.http.Context(), a.abortDecode)
		}
	default:
		var prefillBody []byte
		prefillBody, body = p.cfg.Protocol.bodies(tracked, a.prefiller)
		if a.ctx.Err() != nil {
			return a.cause(nil)
		}
		a.startPrefill(prefillBody)
	}
	response, f := a.post(a.ctx, a.decoder, body, &a.memory)
	if a.declinesWrapping(response, f) {
		return a.unwrapped(response)
	}
	if f != nil && errors.Is(f.err, resume.ErrAborted) && a.orphaned() {
		f = clientGone() // abortDecode has asked for this, so the decoder is not at fault
	}
	if f != nil {
		return a.cause(f)
	}
	a.body = response.Body
	a.watch.opened()
	if !a.streams() {
		return a.conclude(a.forward(response))
	}
	if f := a.openStream(response); f != nil {
		return a.cause(f)
	}
	if a.warming {
		return a.conclude(0, a.discard())
	}
	return a.resume()
}

// resume relays the rest of the decoder's stream to the client. If it returns errMove, it can be called again.
func (a *attempt) resume() *failure {
	tokens, f := a.relay()
	if f == errMove {
		return f
	}
	if f == nil && a.wrapped {
		f = a.deliver()
	}
	// If the engine failed after its last token, the proxy writes the end of the stream itself.
	if s := a.prompted(); f != nil && a.legs.committed && s != nil && s.Finished() && a.cause(f).culprit != nil {
		tokens, f = 0, a.write(s.AppendEnd(nil))
	}
	return a.conclude(tokens, f)
}

// conclude turns the outcome of the decode leg into the outcome of the attempt.
func (a *attempt) conclude(tokens int, f *failure) *failure {
	if f != nil {
		return a.cause(f)
	}
	a.output = tokens / a.request.choices / max(a.request.batch, 1)
	if a.legs.ended != nil {
		a.awaitPrefill()
	}
	return nil
}

// end releases what the attempt holds, and records its outcome.
func (a *attempt) end(f *failure) {
	p := a.proxy
	a.cancel(nil)
	if a.mover != nil {
		a.mover.close()
	}
	if a.body != nil {
		closeLeg(a.body, f)
	}
	a.scope.close()
	a.memory.release()
	if a.trial != nil {
		a.stream = a.trial.original
	} else {
		a.interruptedAt = cmp.Or(a.lastEvent, a.started)
	}
	if f != nil && f.culprit != nil {
		a.metrics.failures.WithLabelValues(string(f.culprit.role), f.code).Inc()
		p.cfg.Log.Warn("attempt failed", "request", a.id, "error", f.Error())
		p.decisions.edit(func() { a.explained.Error = f.Error() })
	}
	if a.legs.ended != nil {
		<-a.legs.ended
	}
	a.watch.stop()
	p.fleet.finish(a.call, a.placement, a.output, f)
}

// lost returns the failure of an attempt whose engine has died or restarted.
func lost(r *rank) *failure {
	return blame(r.engine, http.StatusBadGateway, "instance_lost", "died or restarted", nil)
}

// cause returns why the attempt ended: the cause of its cancellation if it was cancelled, and otherwise f.
func (a *attempt) cause(f *failure) *failure {
	cause := context.Cause(a.ctx)
	if first, ok := cause.(*failure); ok {
		f = first
	} else if cause != nil {
		return a.proxy.ended(cause)
	}
	// An earlier instance accepted this request, so a 4xx during a trial is the new instance's fault and not the client's.
	if a.trial != nil && f != nil && f.source != nil && f.status < 500 && f.culprit == nil {
		f.culprit, f.refusal = f.source, rejects(f.status)
	}
	return f
}

// abort cancels both legs, unless the decoder has begun an answer that no other instance can continue.
func (a *attempt) abort(f *failure) { a.legs.abort(a.cancel, f) }

// commit decides that the client gets the decoder's answer. It returns false if the attempt has ended.
func (a *attempt) commit(response *http.Response) bool {
	// An attempt that continues a stream commits even after its context has ended, because its events are already in the stream's record.
	committed := a.legs.commit(func() bool { return a.ctx.Err() == nil || a.answered() })
	if committed && a.outlivesClient && a.streams() { // the decoder has pulled the blocks
		a.after(a.http.Context(), func() { a.cancel(clientGone()) })
	}
	if committed && !a.answered() {
		a.open(response)
		a.course.Stage, a.origin = failover.Answered, a.offered
	}
	return committed
}

// open sets the headers of the client's response, unless they are already set.
func (a *attempt) open(response *http.Response) {
	if a.course.Stage < failover.Opened && !a.wrapped {
		a.course.Stage = failover.Opened
		a.setHeader(response)
	}
}

func (a *attempt) setHeader(response *http.Response) {
	a.answerCrashes()
	copyResponseHeader(a.writer.Header(), response.Header)
	if a.request.stream {
		a.writer.Header().Set("X-Accel-Buffering", "no") // for nginx
	}
	if a.outer != "" { // the outer proxy checks the plugin's headers itself
		a.writer.Header()[resume.Header], a.writer.Header()[resume.NotesHeader] = response.Header[resume.Header], response.Header[resume.NotesHeader]
		a.writer.Header()[resume.WholeHeader] = response.Header[resume.WholeHeader]
	}
}

// headerFor returns the headers of the client's request for one of the attempt's engines.
func (a *attempt) headerFor(to *rank) http.Header {
	return a.proxy.engineHeader(to.engine, a.http.Header, a.engineID.header)
}

// post sends one leg. It returns a response only if its status is 200.
func (a *attempt) post(ctx context.Context, to *rank, body []byte, memory *allowance) (*http.Response, *failure) {
	header := a.headerFor(to)
	if to.header != "" {
		header[rankHeader] = []string{to.header}
	}
	if mode := a.modeFor(to); mode != "" && (to == a.decoder || a.checksState || mode != a.resumeMode) {
		header[resume.Header] = []string{mode}
		if a.proxy.cfg.Router {
			header[resume.AliasHeader] = header[resume.Header]
		}
		if from := a.http.Header; a.outer == "" || from.Get(resume.NotesHeader) == resume.State || from[resume.Header] == nil {
			header[resume.NotesHeader] = []string{resume.State}
		}
	}
	if a.resumeMode != "" && a.streams() && to == a.decoder {
		header[resume.HeartbeatHeader] = a.heartbeatHeader()
	}
	a.tellCrashes(header, 0)
	// vLLM's prefiller tells its version, which the decoder compares with its own. SGLang sends that with the KV blocks.
	relaysVersion := a.prefiller != nil && a.resumeMode != "" && a.proxy.cfg.Protocol != SGLang
	if relaysVersion && to == a.decoder {
		header[resume.WeightsHeader] = a.legs.weights
	} else if relaysVersion && !a.checksState {
		header[resume.Header] = []string{resume.Record}
	}
	url := to.engine.URL + a.http.URL.Path
	if query := a.http.URL.RawQuery; query != "" {
		url += "?" + query
	}
	response, err := a.proxy.send(ctx, either(to.engine.role == policy.Plain, "inference", string(to.engine.role)), http.MethodPost, url, header, body)
	if err != nil {
		return nil, readFailure(to.engine, err)
	}
	a.learnCrashes(response.Header)
	if a.proxy.cfg.Router {
		a.server = response.Header.Get(resume.InstanceHeader)
		a.noteAnnouncement(response)
	}
	if response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		f := a.proxy.engineError(to.engine, a.http.Header, response, memory)
		f.body = a.engineID.tags.remove(f.body)
		return nil, f
	}
	if relaysVersion && to == a.prefiller {
		a.legs.weights = response.Header[resume.WeightsHeader]
	}
	return response, nil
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
	return a.checkObject(from, response, answer)
}

// checkObject validates such an answer, and returns it without the attempt's tags.
func (a *attempt) checkObject(from *rank, response *http.Response, answer []byte) ([]byte, *failure) {
	switch {
	case a.api == generateAPI && json.Valid(answer) && gjson.ParseBytes(answer).IsArray(): // /generate returns an object for each prompt or choice
	case !a.api.generates() && response.Header.Get("Content-Type") == "application/octet-stream": // embeddings as bytes
	case !isObject(answer):
		return nil, invalidResponse(from.engine, "the body is not a JSON object")
	case a.api.completion && !gjson.GetBytes(answer, "choices").IsArray():
		return nil, invalidResponse(from.engine, "the body has no choices")
	}
	if a.api.prompt != nil {
		from.engine.progressed.set(time.Now())
	}
	return a.engineID.tags.remove(answer), nil
}

// forward passes on an answer that is not streamed.
func (a *attempt) forward(response *http.Response) (int, *failure) {
	answer, f := a.readObject(a.decoder, response, &a.memory)
	if f != nil {
		return 0, f
	}
	if a.orphaned() {
		return 0, clientGone()
	}
	unsure := a.api == responsesAPI && response.Header.Get(resume.NotesHeader) == "" && gjson.GetBytes(answer, "status").Str == "completed"
	if a.continuable && (a.api.aborted(answer) || unsure && a.mayHaveAborted()) {
		return 0, a.resumeFailure(resume.ErrAborted)
	}
	answer = a.correctUsage(answer)
	if !a.commit(response) {
		return 0, a.cause(nil)
	}
	a.watch.waiting.clear()
	return a.api.outputTokens(answer), a.writeObject(answer)
}

func (a *attempt) writeObject(answer []byte) *failure {
	if a.drill == nil { // a drill's report follows
		a.writer.Header().Set("Content-Length", strconv.Itoa(len(answer)))
	}
	return a.write(answer)
}

func (a *attempt) write(b []byte) *failure {
	if a.api == responsesAPI && a.request.stream {
		a.call.response.follow(b)
	}
	if err := a.client.write(b); err != nil {
		f := fail(statusClientGone, "client_gone", "the client has disconnected, or has read nothing for %v", a.proxy.cfg.ClientTimeout)
		a.cancel(f)
		return f
	}
	return nil
}
