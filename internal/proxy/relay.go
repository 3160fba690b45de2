package proxy

import (
	"bytes"
	"cmp"
	"io"
	"net/http"
	"time"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// relayState is an attempt's progress through the decoder's stream.
type relayState struct {
	body   io.Closer // of the decoder's answer, also if that is no stream
	server string    // resume.InstanceHeader of the answer
	answer *http.Response
	events *eventReader // nil until the decoder has begun a stream

	preamble    []byte // events held back until the first token, so that the request can still be retried elsewhere
	rewritten   []byte // buffer for the events that rewrite prepares for the client
	finishes    int    // the choices that have ended; counted only behind a router
	hidesAborts bool   // the decoder would report an aborted response as complete

	progress              int           // the number of events and token reports so far; comments do not count
	steps                 int           // the latest result of generated
	silence               time.Duration // how long the attempt has waited for the decoder since the last progress
	first                 time.Time     // when the client got the attempt's first event
	firstEvent, lastEvent time.Time     // when the decoder first and last added events or tokens to the stream
}

// streamAllowance returns the allowance for a running stream. It waits for memory for twice the client timeout, because the uploads that
// hold memory end within one.
func (a *attempt) streamAllowance() allowance {
	return allowance{pool: a.proxy.buffered, waitCtx: a.ctx, maxWait: 2 * a.proxy.cfg.ClientTimeout}
}

// openStream checks the headers of the decoder's response, and prepares to read its events.
func (a *attempt) openStream(response *http.Response) *failure {
	if !isEventStream(response) {
		return invalidResponse(a.decoder.engine, "the content type is not text/event-stream")
	}
	if f := a.checkPlugin(response); f != nil {
		return f
	}
	memory := a.streamAllowance()
	a.atEnd(memory.release)
	a.answer, a.events = response, a.newEventReader(a.decoder, response, &memory)
	a.events.beats.watch = &a.watch
	a.hidesAborts = a.continuable && response.Header.Get(resume.Header) == ""
	if a.drill != nil && !a.warming {
		return a.drill.watch(a)
	}
	return nil
}

// relay passes the stream on, and returns its number of tokens. It reads only as fast as the client does.
func (a *attempt) relay() (int, *failure) {
	events := a.events
	for done := false; !done; done = events.done {
		began := time.Now()
		if a.wrapped && a.stream.Obstacle() != "" { // no note shows its progress, as for a beam search
			a.watch.waiting.clear()
		} else if a.legs.committed {
			a.watch.waiting.set(began.Add(-a.silence))
		}
		chunk, f := a.nextEvents()
		now := time.Now()
		a.silence += now.Sub(began)
		if f != nil {
			a.watch.waiting.clear()
			return 0, f
		}
		a.recordProgress(now)
		if len(chunk) > 0 {
			f = a.pass(chunk, now)
		}
		if beat := events.beats.latest; f == nil && len(beat) > 0 && !events.done {
			f = a.passHeartbeat(beat)
		}
		if f != nil {
			return 0, f
		}
	}
	if events.reported != nil && a.stream == nil {
		return 0, events.reported
	}
	tokens := max(max(events.events, events.usage)-a.earlier, 0)
	if tokens > 1 && !a.first.IsZero() {
		a.metrics.tbt.Observe(time.Since(a.first).Seconds() / float64(tokens-1))
	}
	if events.err == nil { // reading the end of the body lets the connection be used again
		defer time.AfterFunc(prefillGrace, func() { a.cancel(nil) }).Stop()
		_, _ = io.CopyN(io.Discard, a.answer.Body, 64)
	}
	return tokens, nil
}

// nextEvents returns the decoder's next events, or errMove.
func (a *attempt) nextEvents() ([]byte, *failure) {
	if a.mover == nil && a.wantsMove() {
		a.mover = &mover{from: a}
	}
	if a.mover != nil {
		return a.mover.next()
	}
	return a.events.next()
}

// generated returns a count that grows with the decoder's new tokens. The events of a replay do not show that its engine works.
func (a *attempt) generated() int {
	replaying := a.resumeMode == resume.Replay && a.events.chunks == 0
	return either(replaying, 0, a.events.events+a.events.chunks)
}

// recordProgress notes what the latest events prove about the attempt and its decoder.
func (a *attempt) recordProgress(now time.Time) {
	if progress := a.events.events + a.events.chunks; progress > a.progress {
		a.progress, a.silence = progress, 0
		a.watch.waiting.set(now)
	}
	if steps := a.generated(); steps > a.steps {
		a.decoder.engine.progressed.set(now)
		if a.steps == 0 {
			a.proxy.fleet.decide(func(now time.Time) {
				a.tracked.Generating(now)
				a.proxy.fleet.succeeded(a.call, a.placement, now)
			})
		}
		a.steps = steps
	}
}

// pass processes a chunk of complete events from the decoder, and writes the result to the client. now is when the chunk arrived.
func (a *attempt) pass(chunk []byte, now time.Time) (f *failure) {
	events := a.events
	if !a.answered() && events.reported != nil && !a.wrapped { // there, a note may say more than the error
		return events.reported
	}
	if events.complete && events.done && a.hidesAborts && a.mayHaveAborted() {
		return a.resumeFailure(resume.ErrAborted)
	}
	recorded := false // whether the chunk reported new tokens, which may have no events yet
	if a.stream != nil {
		before := a.stream.Tokens()
		chunk, f = a.rewrite(chunk)
		if f != nil && !a.answered() {
			return f
		}
		recorded = a.stream.Tokens() > before
	}
	comments := onlyComments(chunk)
	hasEvents := len(chunk) > 0 && !comments && (events.events > 0 || events.done)
	if a.wrapped { // its first token begins the answer that the call holds back
		chunk, comments, hasEvents = nil, false, recorded || events.done
	}
	if hasEvents || recorded {
		a.firstEvent, a.lastEvent = cmp.Or(a.firstEvent, now), now
	}
	switch {
	case a.trial != nil:
		chunk, f = a.advanceTrial(chunk, events.done, f)
		if a.trial != nil {
			return f
		}
	case a.answered():
	case comments || a.outer != "" && events.events == 0 && !events.done:
		// Comments can be written at once, because the request can still be retried after them. An outer proxy needs the plugin's comments
		// in order with the events, so the preamble is not held back for it.
		a.open(a.answer)
		return a.write(chunk)
	case !hasEvents:
		a.preamble = append(a.preamble, chunk...)
		if int64(len(a.preamble)) > a.proxy.cfg.MaxBody {
			return readFailure(a.decoder.engine, errTooLarge)
		}
		return nil
	case a.preamble != nil:
		chunk, a.preamble = append(a.preamble, chunk...), nil
	}
	opening := !a.legs.committed
	if opening && !a.commit(a.answer) {
		return a.cause(nil)
	}
	a.watch.waiting.clear()
	if len(chunk) > 0 {
		if f := a.write(a.correctStreamUsage(chunk)); f != nil {
			return f
		}
	}
	if opening {
		a.firstToken(now)
	}
	return f
}

func onlyComments(chunk []byte) bool {
	for line := range bytes.Lines(chunk) {
		if line[0] != ':' && line[0] != '\r' && line[0] != '\n' {
			return false
		}
	}
	return bytes.IndexByte(chunk, ':') >= 0
}

// firstToken records the end of the prefill. A continuation's first token is not the client's first, so it is not recorded as the TTFT.
func (a *attempt) firstToken(at time.Time) {
	p, ttft := a.proxy, at.Sub(a.began).Seconds()
	p.fleet.prefilled(a.placement, true, true)
	a.first = time.Now()
	if !a.continues {
		a.metrics.ttft.Observe(ttft)
		p.decisions.edit(func() { a.record.TTFT = ttft })
	}
}
