package proxy

import (
	"context"
	"net/http"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/proxy/failover"
)

const (
	// pollInterval is the resolution of the shortest timeouts.
	pollInterval = 20 * time.Millisecond
	// maxMovePause is how long a silent stream waits at most before it tries again to begin its move.
	maxMovePause = time.Second
)

// Neither of these reaches a client.
var (
	errMove    = fail(http.StatusServiceUnavailable, "moving", "the stream moves to another instance")
	errOverdue = fail(http.StatusServiceUnavailable, "moving", "the new instance has not begun in time")
)

// mover does the I/O of the moves that take a stream from its attempt on a drained instance. Package failover describes a move.
type mover struct {
	from    *attempt
	reading *backgroundRead // the read of the old stream that is in flight, or nil
	warned  bool

	warmUp *attempt           // the latest warm-up
	warmed chan *failure      // receives its outcome; nil unless it is running
	cancel context.CancelFunc // abandons it
}

// backgroundRead is a call of eventReader.next in another goroutine, so that a stream can move while its instance is silent.
type backgroundRead struct {
	done   chan struct{}
	chunk  []byte
	failed *failure
}

// broken reports whether the read has failed by now.
func (r *backgroundRead) broken() bool {
	select {
	case <-r.done:
		return r.failed != nil
	default:
		return false
	}
}

// next returns the old stream's next events, and advances the move while it waits. It returns errMove when a target is warm.
func (m *mover) next() ([]byte, *failure) {
	if m.reading == nil {
		r := &backgroundRead{done: make(chan struct{})}
		m.reading = r
		go func() {
			defer close(r.done)
			r.chunk, r.failed = m.from.events.next()
		}()
	}
	for r, pause := m.reading, pollInterval; ; pause = min(2*pause, maxMovePause) {
		if !m.from.wantsMove() {
			m.abandon()
		} else if m.warmed == nil {
			m.begin()
		}
		select {
		case <-r.done:
			m.reading = nil
			return r.chunk, r.failed
		case f := <-m.warmed:
			m.warmed = nil
			if f == nil {
				return nil, errMove
			}
			m.stay(m.warmUp, f)
		case <-time.After(pause):
		}
	}
}

// wantsMove reports whether the attempt's stream should and can leave its instance.
func (a *attempt) wantsMove() bool {
	if !a.decoder.engine.moving.Load() || !a.legs.committed || a.legs.pinned.Load() {
		return false
	}
	s := a.prompted()
	return s == nil || !s.Finished()
}

// begin starts a warm-up, if the state machine allows that and there is a target.
func (m *mover) begin() {
	c, fleet, allowed := m.from.call, m.from.proxy.fleet, false
	var placed *placement
	fleet.decide(func(now time.Time) {
		allowed = c.course.BeginMove(now, m.from.tracked)
		if allowed {
			placed, _ = fleet.route(c, failover.WarmUp, nil)
		}
	})
	if !allowed {
		return
	}
	if placed == nil {
		fleet.decide(c.course.NoTarget)
		if !m.warned {
			c.proxy.cfg.Log.Warn("stream stays on a drained instance until another one takes it",
				"request", c.id, "instance", m.from.decoder.instance.Name)
		}
		m.warned = true
		return
	}
	// The warm-up runs beside the old attempt, so it gets a call of its own. Abandoning it then looks like a client that leaves.
	ctx, cancel := context.WithCancel(m.from.parent)
	shadow := &call{intake: c.intake, stream: c.stream, tries: c.tries, course: failover.Request{Limits: c.course.Limits, Stage: failover.Answered}}
	shadow.http = c.http.WithContext(ctx)
	c.tries++
	a, warmed := shadow.newAttempt(ctx, placed), make(chan *failure, 1)
	a.warming, a.trial.original = true, a.stream
	m.warmUp, m.warmed, m.cancel = a, warmed, cancel
	c.holders.Add(1)
	go func() {
		defer c.release()
		defer cancel()
		f := a.run()
		a.end(f)
		warmed <- f
	}()
}

// discard reads a warm-up's stream up to its first new token.
func (a *attempt) discard() *failure {
	for events := a.events; ; {
		_, f := events.next()
		switch {
		case events.refusal != "":
			return refusedBy(a.decoder.engine, events.refusal)
		case f != nil:
			return f
		case events.reported != nil:
			return events.reported
		case a.generated() > 0 || events.done:
			a.decoder.engine.progressed.set(time.Now())
			a.proxy.fleet.prefilled(a.placement, true, false)
			return nil
		}
	}
}

// switchOver tries the warm target while the old attempt is paused. It returns the attempt that then has the stream, and its outcome.
func (m *mover) switchOver() (*attempt, *failure) {
	old, fleet := m.from, m.from.proxy.fleet
	var placed *placement
	fleet.decide(func(now time.Time) {
		old.course.Warmed(now, m.warmUp.tracked)
		placed, _ = fleet.route(old.call, failover.Switch, m.warmUp.placement)
	})
	if placed == nil {
		m.stay(m.warmUp, nil)
		return old, old.resume()
	}
	a := old.newAttempt(old.parent, placed)
	a.trial.previous, a.trial.settle = old, m.limit(a)
	f := a.run()
	if a.trial == nil {
		return a, f
	}
	a.trial.settle()
	a.end(f)
	m.stay(a, f)
	return old, old.resume()
}

// limit cancels a switch when it is overdue. It returns the function for trial.settle.
func (m *mover) limit(a *attempt) func() bool {
	ctx, stop := context.WithCancel(a.ctx)
	var watching sync.WaitGroup
	watching.Go(func() {
		for sleep(ctx, pollInterval) {
			if time.Since(a.started) > failover.SwitchTime/2 { // the decision needs the current length of the target's queue
				a.decoder.engine.checkSoon()
			}
			a.proxy.fleet.decide(func(now time.Time) {
				if a.course.Overdue(now, a.tracked, m.reading.broken()) {
					a.cancel(errOverdue)
				}
			})
		}
	})
	return func() bool {
		stop()
		watching.Wait()
		return a.ctx.Err() == nil
	}
}

// stay ends a move whose attempt has failed with f, or was abandoned.
func (m *mover) stay(a *attempt, f *failure) {
	a.proxy.fleet.failed(a, f, &m.from.course, (*failover.Request).Stay)
}

func (m *mover) abandon() {
	if m.warmed != nil {
		m.cancel()
		m.warmed = nil
		m.stay(m.warmUp, nil)
	}
}

// close ends the mover's work. The old attempt must have been cancelled.
func (m *mover) close() {
	m.abandon()
	if m.reading != nil {
		<-m.reading.done
	}
}

// follow runs an attempt, and any further attempts to which its stream moves. It returns the failure of the last one.
func (c *call) follow(a *attempt) *failure {
	f := a.run()
	for f == errMove {
		a, f = a.mover.switchOver()
	}
	a.end(f)
	if f != nil && f.culprit != nil {
		c.proxy.fleet.failed(a, f, &c.course, (*failover.Request).Fail)
		c.drill.note(a, f)
		if c.prefersStart(a, f) {
			c.startAgain()
		}
	}
	return f
}
