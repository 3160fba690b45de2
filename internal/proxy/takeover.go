package proxy

import (
	"cmp"
	"context"
	"math/rand/v2"
	"net/http"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// A stream changes its instance after a failure, or moves because its instance is drained. Either way the new instance starts on trial: it
// works on a copy of the stream's state, and the client gets nothing from it until it has shown that it continues the answer. If it fails
// before that, the stream's state is unchanged. A moving stream keeps its old attempt open during the trial, and can continue there.

// The outcomes of a stream that leaves its instance.
const (
	streamContinued = "continued"
	streamMoved     = "moved"
	streamRefused   = "refused" // it cannot be continued correctly
	streamFailed    = "failed"  // no instance has taken it
)

// The shortest and the longest pause between two rounds of attempts.
const (
	minBackoff = 50 * time.Millisecond
	maxBackoff = 2 * time.Second
)

// errMove pauses an attempt whose stream is to move. It never reaches a client.
var errMove = fail(http.StatusServiceUnavailable, "moving", "the stream moves to another instance")

// trial is the state of a continuation that has not taken the stream over yet.
type trial struct {
	original resume.Stream
	previous *attempt // the paused attempt of a stream that moves; otherwise nil
	held     []byte   // events held back from the client until the trial succeeds
}

// backoff spaces the rounds of a stream's attempts. The zero value is ready.
type backoff struct {
	pause time.Duration
	until time.Time
}

// newRound begins another round, unless it is too early. Every instance that has not refused the stream may then be tried again.
func (c *call) newRound() {
	b, now := &c.backoff, time.Now()
	if now.Before(b.until) {
		return
	}
	for i := range c.setbacks {
		c.setbacks[i].retried = true
	}
	b.pause = min(max(2*b.pause, minBackoff), maxBackoff)
	b.until = now.Add(b.pause/2 + rand.N(b.pause/2)) // jitter, so that the streams of a dead instance do not all retry at once
}

// continueStream tries other instances for a stream whose instance has failed, until one of them has finished it.
func (c *call) continueStream(ctx context.Context, last *failure) *failure {
	cfg := &c.proxy.cfg
	var deadline time.Time
	var refusal *failure
	for renewals, sent := 0, -1; ; {
		c.checkRecord()
		if obstacle := c.stream.Obstacle(); obstacle != "" {
			return notContinuable(obstacle)
		}
		c.broken = true
		if c.crashesInstances() {
			return crashing(c.crashes, last)
		}
		switch tokens := c.stream.Tokens(); {
		case tokens > sent:
			deadline, renewals, sent, refusal = time.Now().Add(cfg.StallTimeout), cfg.Retries, tokens, nil
		case last.refusal:
			refusal = last
		case renewals > 0 && last.culprit != nil && last.status != http.StatusServiceUnavailable && last.status != http.StatusTooManyRequests:
			deadline, renewals = time.Now().Add(cfg.StallTimeout), renewals-1 // the attempt may have taken most of the time
		}
		a := c.awaitPlace(ctx, deadline)
		if a == nil {
			return c.giveUp(ctx, last, refusal)
		}
		_, last = c.follow(ctx, a)
		if last == nil || last.culprit == nil {
			return last
		}
	}
}

// awaitPlace returns the next attempt to continue a stream, or nil if there is none by the deadline. An instance that the stream has not
// tried yet is used even after the deadline.
func (c *call) awaitPlace(ctx context.Context, deadline time.Time) *attempt {
	for {
		if a, _ := c.place(ctx); a != nil {
			return a
		}
		if !c.hold(&deadline) || c.proxy.fleet.allRefuse(c) || !sleep(ctx, pollInterval) {
			return nil
		}
		c.newRound()
	}
}

// giveUp returns the error of a stream that no instance has taken.
func (c *call) giveUp(ctx context.Context, last, refusal *failure) *failure {
	switch {
	case ctx.Err() != nil:
		return c.ended(ctx.Err())
	case refusal != nil:
		return refusal
	case last.status == http.StatusServiceUnavailable || c.proxy.fleet.canRetry(c):
		return last
	case c.proxy.fleet.ready():
		return fail(http.StatusServiceUnavailable, "no_instance", "no instance with the same model, plugin and --max-model-len is ready; GET /instances shows them")
	}
	return c.proxy.noInstance()
}

// follow runs an attempt, and any further attempts to which its stream moves. It returns the last attempt, which has ended, and its
// failure.
func (c *call) follow(ctx context.Context, a *attempt) (*attempt, *failure) {
	f, warned := a.run(), false
	for f == errMove {
		if next, _ := c.place(ctx); next == nil {
			if !warned {
				c.proxy.cfg.Log.Warn("stream stays on a drained instance until another one takes it", "request", c.id, "instance", a.decoder.instance.Name)
			}
			warned = true
			c.newRound()
			a.stayUntil = c.backoff.until
		} else {
			next.trial.previous = a
			f = next.run()
			if next.trial == nil {
				a = next
				continue
			}
			next.end(f)
			// Any instance would fail at this point of the stream, and each trial pauses the stream, so wait longer before the next.
			if f.culprit == nil {
				a.stayUntil = time.Now().Add(maxBackoff + 10*time.Since(next.started))
			}
		}
		f = a.resume()
	}
	a.end(f)
	return a, f
}

// wantsMove reports whether the attempt should pause, so that its stream can move.
func (a *attempt) wantsMove(now time.Time) bool {
	if !a.decoder.engine.moving.Load() || !a.committed || a.pinned.Load() || now.Before(a.stayUntil) {
		return false
	}
	s := a.prompted()
	return s == nil || !s.Finished()
}

// advanceTrial decides whether an attempt on trial takes the stream over, given its next events and the failure, if any, that follows them. It
// holds the events back until the trial succeeds, and then clears a.trial and returns all of them for the client.
func (a *attempt) advanceTrial(events []byte, done bool, f *failure) ([]byte, *failure) {
	t := a.trial
	t.held = append(t.held, events...)
	if int64(len(t.held)) > a.proxy.cfg.MaxBody {
		return nil, cmp.Or(f, readFailure(a.decoder.engine, errTooLarge))
	}
	if f != nil && (t.previous != nil || f.refusal) || !a.stream.Joined() && (f != nil || !done) {
		return nil, f
	}
	a.trial, a.broken, a.backoff = nil, false, backoff{}
	outcome, log := streamContinued, a.proxy.cfg.Log
	if t.previous != nil {
		outcome, log = streamMoved, log.With("from", t.previous.decoder.instance.Name)
		t.previous.end(nil)
	}
	a.origin.store = a.offered.store
	a.proxy.metrics.continued.WithLabelValues(outcome).Inc()
	log.Info("stream "+outcome, "request", a.id, "instance", a.decoder.instance.Name, "plugin", a.resumeMode != "")
	return t.held, f
}

// interrupted records the failure of a tracked stream of which the client already has a part, and returns the error to send to the client.
func (c *call) interrupted(f *failure) *failure {
	switch {
	case f.code == notContinuableCode || f.code == crashingCode:
		c.proxy.metrics.continued.WithLabelValues(streamRefused).Inc()
		c.proxy.cfg.Log.Warn("stream refused", "request", c.id, "tokens", c.stream.Tokens(), "error", f.Error())
	case c.broken && f.status != statusClientGone:
		c.proxy.metrics.continued.WithLabelValues(streamFailed).Inc()
		cause := f
		f = fail(max(cause.status, http.StatusInternalServerError), "stream_not_continued", "the instance has failed, and no other one has continued the stream: %s", cause.message)
		if theirs := gjson.GetBytes(cause.body, "error.message").Str; theirs != "" {
			f.message += ": " + theirs
		}
		f.detail = cause.detail
		c.proxy.cfg.Log.Warn("stream not continued", "request", c.id, "tokens", c.stream.Tokens(), "error", cause.Error())
	}
	return f
}
