package proxy

import (
	"errors"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/proxy/failover"
)

// moment is a time that several goroutines write without a lock.
type moment struct{ sinceStart atomic.Int64 }

var processStart = time.Now()

func (m *moment) set(t time.Time) { m.sinceStart.Store(int64(t.Sub(processStart))) }

func (m *moment) clear() { m.sinceStart.Store(0) }

// get returns the zero time if the moment is not set.
func (m *moment) get() time.Time {
	if d := m.sinceStart.Load(); d != 0 {
		return processStart.Add(time.Duration(d))
	}
	return time.Time{}
}

// Neither of these is a verdict on an instance, so they are errors of the attempt alone.
var (
	errSilent   = errors.New("its heartbeats have stopped")
	errUnopened = errors.New("the answer has not begun; the router may have chosen the lost host again")
)

// watchdog applies an attempt's timeouts. It polls the times that the attempt sets, so a token costs no call of a timer.
type watchdog struct {
	waiting   moment // since when the attempt has waited for a token; clear while the stall timeout does not apply
	listening moment // since when it has waited for any byte; set only once it has had a heartbeat

	fleet   *fleet
	tracked *failover.Attempt
	period  time.Duration
	expired func(why error) // why is errSilent, errUnopened, or nil for a stall

	// The fleet's lock guards these.
	timer   *time.Timer // nil once it has stopped
	checked time.Time   // when it last fired
	skipped bool        // and was so late that it decided nothing
}

func (w *watchdog) start(f *fleet, tracked *failover.Attempt, expired func(why error)) {
	w.fleet, w.tracked, w.expired = f, tracked, expired
	w.waiting.set(time.Now())
	f.decide(func(now time.Time) {
		w.checked = now
		w.period = max(f.cfg.silence()/16, pollInterval)
		if tracked.Hurried() {
			w.period = min(w.period, 10*pollInterval)
		}
		w.timer = time.AfterFunc(w.period, w.check)
	})
}

func (w *watchdog) check() {
	var why error
	stalled := false
	w.fleet.decide(func(now time.Time) {
		if w.timer == nil {
			return
		}
		// After the proxy itself has stood still, the attempt must first get the time to read what has arrived.
		left, late := w.period, now.Sub(w.checked) > 4*w.period
		w.checked, w.skipped = now, late && !w.skipped
		if w.skipped {
			w.timer.Reset(left)
			return
		}
		if since := w.waiting.get(); !since.IsZero() {
			left = min(left, w.tracked.Patience(now, since))
		}
		if w.tracked.Unreachable(now, w.listening.get()) {
			why = either(w.tracked.Beats(), errSilent, errUnopened)
		}
		stalled = left <= 0
		if !stalled {
			w.timer.Reset(left)
		}
	})
	if why != nil {
		w.expired(why)
	}
	if stalled {
		w.expired(nil)
	}
}

// opened records that the decoder has begun its answer.
func (w *watchdog) opened() { w.fleet.decide(w.tracked.Opened) }

// heartbeat records one. stalled is negative if the plugin has not told it.
func (w *watchdog) heartbeat(stalled time.Duration) {
	w.fleet.decide(func(now time.Time) { w.tracked.Heartbeat(now, stalled) })
}

func (w *watchdog) hasBeaten() (yes bool) {
	w.fleet.decide(func(time.Time) { yes = w.tracked.Beats() })
	return yes
}

func (w *watchdog) stop() {
	w.fleet.decide(func(time.Time) {
		w.timer.Stop()
		w.timer = nil
	})
}
