package proxy

import (
	"net/http"
	"sync/atomic"
	"time"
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

// checkStall runs when the stall timer fires. It cancels an attempt that has stalled, and otherwise sets the timer again. A token
// therefore costs no call of the timer.
func (a *attempt) checkStall() {
	limit := a.proxy.cfg.StallTimeout
	left := max(limit/8, pollInterval)
	a.proxy.fleet.decide(func(now time.Time) {
		if since := a.waiting.get(); !since.IsZero() {
			left = a.tracked.Patience(now, since)
		}
	})
	a.mu.Lock()
	defer a.mu.Unlock()
	if left <= 0 {
		late := either(a.prefillDone || a.committed, a.decoder, a.prefiller)
		a.cancel(blame(late.engine, http.StatusGatewayTimeout, "instance_stalled", "sent nothing for "+limit.String(), nil))
	} else if a.ctx.Err() == nil {
		a.stall.Reset(left)
	}
}
