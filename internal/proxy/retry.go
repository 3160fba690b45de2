package proxy

import (
	"cmp"
	"context"
	"net/http"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// nextStep is what a call does next. If its step is Try, and it has neither a placement nor starts again, the
// scheduler has rejected it.
type nextStep struct {
	step        failover.Step
	placed      *placement
	decision    policy.Decision
	startsAgain bool
}

// next asks the call's state machine and the scheduler. The caller holds the fleet's lock, so a call that must wait
// misses no change.
func (c *call) next(now time.Time, purpose failover.Purpose) (n nextStep) {
	f := c.proxy.fleet
	n.step = c.course.Next(now)
	if n.step == failover.Try {
		n.placed, n.decision = f.route(c, purpose, nil)
		if n.decision.Refusal != policy.NoInstance {
			return n
		}
		n.startsAgain = c.mayStartAgain() && f.couldStart(c)
		if n.startsAgain {
			return n
		}
		n.step = c.course.Unplaced(now, f.prospect(c, n.decision))
	}
	if n.step == failover.Wait {
		c.enlist(now)
	}
	return n
}

// attempts carries out the steps of the call's state machine, until an instance has finished the answer or the call has failed.
func (c *call) attempts(ctx context.Context) *failure {
	var last, refusal *failure
	for {
		var n nextStep
		continues := c.answered() || c.replaysForOuter()
		c.proxy.fleet.decide(func(now time.Time) { n = c.next(now, either(continues, failover.Continue, failover.Start)) })
		switch {
		case n.placed != nil:
			last = c.follow(c.newAttempt(ctx, n.placed))
			if final, f := c.final(last); final {
				return f
			}
			refusal = either(last.refusal, last, refusal)
			if continues && c.stream == nil && c.outer == "" { // it has started again
				refusal = nil
			}
		case n.startsAgain:
			c.startAgain()
			refusal = nil
		case n.step == failover.Wait:
			if f := c.sleep(ctx); f != nil {
				return f
			}
		case n.step == failover.Exhausted:
			return last
		case n.step == failover.Crashing:
			return c.crashing(last)
		case n.step == failover.OwnError:
			last.own = true
			return last
		default:
			return c.unplaced(n.decision, cmp.Or(refusal, last))
		}
	}
}

// final reports whether no other attempt could follow one that has ended with f, and returns the call's outcome if so.
func (c *call) final(f *failure) (bool, *failure) {
	switch {
	case f != nil && f.own: // an inner proxy has reached the limit
		return true, c.crashing(f)
	case f == nil || f.culprit == nil:
		return true, f
	case c.outer != "" && c.course.Stage >= failover.Opened:
		return true, f
	case !c.answered() || c.stream == nil:
		return c.answered(), f
	}
	if c.proxy.cfg.Router && f.lacksRecord() {
		return true, notContinuable(RecordDropped)
	}
	c.checkRecord()
	obstacle := c.stream.Obstacle()
	return obstacle != "", notContinuable(obstacle)
}

// unplaced returns the error of a call that no instance has taken. last is the most telling failure of its attempts, or nil.
func (c *call) unplaced(d policy.Decision, last *failure) *failure {
	p := c.proxy
	p.decisions.edit(func() { c.record.add(&attemptRecord{Decision: d}) })
	spared := false
	p.fleet.decide(func(time.Time) { spared = len(p.fleet.spared(c)) > 0 })
	switch {
	case d.Refusal != policy.NoInstance:
		return c.refuse(d.Refusal, d.RetryAfter)
	case spared:
		return fail(http.StatusServiceUnavailable, "last_instance", "two instances have died or hung while they had this "+
			"request or an equal one; it may be the cause, so it does not get the last one that works")
	case last == nil && p.refusedOwnKey(c.http.Header):
		return p.keyRefusal()
	case last == nil:
		return c.refuse(d.Refusal, d.RetryAfter)
	case !c.course.Waits() || last.refusal:
		return last
	case !c.answered() || c.holdsBack():
		return p.noInstance()
	case last.status == http.StatusServiceUnavailable || p.fleet.hasFitting(c):
		return last
	case p.fleet.ready():
		return fail(http.StatusServiceUnavailable, "no_instance",
			"no instance with the same model, plugin and --max-model-len is ready; GET /instances shows them")
	}
	return p.noInstance()
}

// interrupted records the failure of a tracked stream of which the client already has a part, and returns the error to send to the client.
func (c *call) interrupted(f *failure) *failure {
	switch {
	case f.code == stoppingCode, f.own && f.code != crashingCode:
	case f.code == notContinuableCode || f.own:
		c.metrics.continued.WithLabelValues(streamRefused).Inc()
		c.proxy.cfg.Log.Warn("stream refused", "request", c.id, "tokens", c.stream.Tokens(), "error", f.Error())
	case c.course.Stage == failover.Stranded && f.status != statusClientGone:
		c.metrics.continued.WithLabelValues(streamFailed).Inc()
		cause := f
		f = fail(max(cause.status, http.StatusInternalServerError), "stream_not_continued",
			"the instance has failed, and no other one has continued the stream: %s", cause.message)
		if theirs := gjson.GetBytes(cause.body, "error.message").Str; theirs != "" {
			f.message += ": " + theirs
		}
		f.detail = cause.detail
		c.proxy.cfg.Log.Warn("stream not continued", "request", c.id, "tokens", c.stream.Tokens(), "error", cause.Error())
	}
	return f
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
