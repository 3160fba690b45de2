package proxy

import (
	"cmp"
	"time"

	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// The outcomes of a stream that leaves its instance.
const (
	streamContinued = "continued"
	streamMoved     = "moved"
	streamRefused   = "refused" // it cannot be continued correctly
	streamFailed    = "failed"  // no instance has taken it

	streamRestarted = "restarted" // its client wants no stream, so it has started again
)

// trial is the state of a continuation or a switch that has not taken the stream over yet. Such an attempt works on a copy of the
// stream's state, and the client gets nothing from it until it has shown that it continues the answer.
type trial struct {
	original resume.Stream
	held     []byte // events held back from the client until the trial succeeds

	previous *attempt    // the paused attempt of a stream that moves; otherwise nil
	settle   func() bool // ends the switch's time limit, and reports whether the switch was in time
}

// advanceTrial takes the next events of an attempt on trial, and the failure, if any, that follows them. It holds the events back until
// the trial succeeds, and then clears a.trial and returns all of them for the client.
func (a *attempt) advanceTrial(events []byte, done bool, f *failure) ([]byte, *failure) {
	t := a.trial
	t.held = append(t.held, events...)
	switch complete := done && f == nil; {
	case int64(len(t.held)) > a.proxy.cfg.MaxBody:
		return nil, cmp.Or(f, readFailure(a.decoder.engine, errTooLarge))
	case f != nil && (t.previous != nil || f.refusal), !a.stream.Joined() && !complete:
		return nil, f
	}
	outcome, log := streamContinued, a.proxy.cfg.Log
	if t.previous != nil {
		if !t.settle() {
			return nil, errOverdue
		}
		outcome, log = streamMoved, log.With("from", t.previous.decoder.instance.Name)
		a.proxy.fleet.decide(func(time.Time) { a.course.Moved() })
		t.previous.end(nil)
	}
	a.trial, a.course.Stage, a.origin.store = nil, failover.Answered, a.offered.store
	a.metrics.continued.WithLabelValues(outcome).Inc()
	pause := time.Since(a.interruptedAt)
	a.metrics.pauses.Observe(pause.Seconds())
	if a.drill != nil {
		a.drill.To, a.drill.Pause = a.serverName(), pause.Seconds()
	}
	log.Info("stream "+outcome, "request", a.id, "instance", a.serverName(), "plugin", a.resumeMode != "",
		"pause", pause.Round(time.Millisecond).String())
	return t.held, f
}
