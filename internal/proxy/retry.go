package proxy

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// pollInterval is how often a request that waits for an instance checks the fleet again.
const pollInterval = 20 * time.Millisecond

// attempts tries instances until one has finished the answer. Once the client has part of a stream, only a continuation can finish it.
func (c *call) attempts(ctx context.Context) *failure {
	p := c.proxy
	var last *failure
	var heldUntil time.Time
	for failures := 0; ; {
		a, refusal := c.place(ctx)
		if a == nil && refusal.Refusal == policy.NoInstance && c.hold(&heldUntil) {
			if !sleep(ctx, pollInterval) {
				return c.ended(ctx.Err())
			}
			continue
		}
		if a == nil && last != nil && refusal.Refusal == policy.NoInstance {
			return last
		}
		if a == nil {
			return p.refuse(refusal.Refusal, refusal.RetryAfter)
		}
		a, last = c.follow(ctx, a)
		if last == nil || last.culprit == nil {
			return last
		}
		if c.outer != "" && c.opened || c.answered && c.stream == nil {
			return last
		}
		if c.answered {
			return c.continueStream(ctx, last)
		}
		if a.faulted(last) && p.cfg.Retries > 0 { // a pause does not use up a retry
			heldUntil = time.Now().Add(p.cfg.StallTimeout)
			if !sleep(ctx, minBackoff) {
				return c.ended(ctx.Err())
			}
			// A refused connection to a fault-tolerant group uses up no retry either, since each rank of a dead pod would refuse one.
		} else if !a.faultTolerant || !errors.Is(last.err, syscall.ECONNREFUSED) {
			failures++
		}
		// An inner proxy must report a request that crashes instances as such, because its outer proxy would retry after any other error.
		if failures > p.cfg.Retries && !(c.crashesInstances() && p.cfg.Inner) {
			return last
		}
		if c.crashesInstances() {
			return crashing(c.crashes, last)
		}
		if a.continuable && last.culprit.role == policy.Plain && !c.awaitInstance(ctx, time.Now().Add(p.cfg.StallTimeout)) {
			if c.http.Context().Err() != nil {
				return clientGone()
			}
			return p.noInstance()
		}
	}
}

// hold reports whether a call that finds no instance should keep waiting. While a suitable instance is paused, hold keeps extending the
// deadline. The call then waits until that deadline, because a recovered pod takes some time to be listed again.
func (c *call) hold(deadline *time.Time) bool {
	if c.proxy.fleet.holds(c) {
		c.held, *deadline = true, time.Now().Add(c.proxy.cfg.StallTimeout)
	}
	return time.Now().Before(*deadline)
}

// place chooses the instances of the next attempt. If the attempt is nil, the decision is a refusal.
func (c *call) place(ctx context.Context) (*attempt, policy.Decision) {
	p, description := c.proxy, c.description
	if c.answered {
		tokens := c.stream.Tokens()
		description.Begun, description.Tokens, description.MaxOutput = true, description.Tokens+tokens, max(description.MaxOutput-tokens, 0)
	}
	decision, placed := p.fleet.route(description, c)
	if placed == nil && (c.answered || decision.Refusal == policy.NoInstance && c.held) {
		return nil, decision
	}
	record := &attemptRecord{Decision: decision}
	p.decisions.edit(func() { c.record.add(record) })
	if placed == nil {
		return nil, decision
	}
	if c.api.prompt != nil {
		p.metrics.routed(description.Tokens, &decision)
	}
	return c.newAttempt(ctx, placed, record), decision
}

// setback records that an engine has failed during a call, so that later attempts can avoid the engine.
type setback struct {
	engine  *engine
	rank    *rank // if set, only this rank has failed, and the engine's others may work
	at      time.Time
	refused context.Context // set if the engine refused the stream; ends with the run that refused it
	retried bool            // a new round of attempts has begun since then, so the engine is as good as any other
}

// setbacks holds the latest failure of each engine or rank in one call.
type setbacks []setback

func (all *setbacks) add(r *rank, f *failure) {
	next := setback{engine: r.engine, at: time.Now(), refused: either(f.refusal, r.life, nil)}
	// In elastic mode, SGLang continues without a lost rank and ends only that rank's requests, so only the rank is avoided.
	if r.siblings > 1 && r.engine.sglang.Load() && !f.refusal && (f.body != nil || errors.Is(f.err, resume.ErrAborted)) {
		next.rank = r
	}
	*all = append(slices.DeleteFunc(*all, func(s setback) bool { return s.engine == next.engine && s.rank == next.rank }), next)
}

// refuses reports whether the engine's current run has refused the stream.
func (s *setback) refuses() bool { return s.refused != nil && s.refused.Err() == nil }

// unchecked reports whether the engine has passed no health check since it failed. A dead engine counts as ready until its health checks
// fail, so without this test it would use up a request's retries at once. The caller holds the fleet's lock.
func (s *setback) unchecked() bool { return !s.engine.passed.After(s.at) }

// awaitInstance waits until an instance is ready for a retry. It returns false if none is ready by the deadline.
func (c *call) awaitInstance(ctx context.Context, deadline time.Time) bool {
	for !c.proxy.fleet.canRetry(c) {
		if !c.hold(&deadline) || !sleep(ctx, pollInterval) {
			return false
		}
	}
	return true
}

// sleep waits for d. It returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}

// rejects reports whether an HTTP status means that the same request would never succeed on the same instance.
func rejects(status int) bool {
	return 400 <= status && status < statusClientGone && status != http.StatusTooManyRequests && status != http.StatusRequestTimeout
}
