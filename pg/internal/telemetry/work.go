package telemetry

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/observe/status"
)

// workLedger implements epport.WorkMeter. It counts in the periods of the waitLedger, and allocates nothing.
type workLedger struct {
	origin  time.Duration // as in waitLedger
	now     func() time.Duration
	waited  *atomic.Int64 // the nanoseconds that callers have waited for other ranks
	publish func(w status.Work, until time.Duration)

	held    atomic.Int32
	resumed atomic.Int64 // the time of the last Resume, minus waited

	mu        sync.Mutex
	period    int64
	rows      int64
	busy      waitAccount
	milliRows waitAccount // thousandths of rows, since a long step's rows are divided among its periods
	busiest   int         // the candidate of a majority vote among the period's steps
	lead      int
	shown     status.Work
}

func (l *workLedger) Hold(delta int) { l.held.Add(int32(delta)) }

func (l *workLedger) Resume() {
	if l.held.Load() > 0 { // so that a plain step reads the clock only twice
		l.resumed.Store(int64(l.now()) - l.waited.Load())
	}
}

func (l *workLedger) Computed(rows, busiest int) {
	now := l.now()
	busy := max(now-time.Duration(l.waited.Load()+l.resumed.Load()), 1)
	l.mu.Lock()
	defer l.mu.Unlock()
	if rows == 0 { // the time was not the experts'
		l.advance(int64((now + l.origin) / waitPeriod))
		return
	}
	l.rows += int64(rows)
	for from, to := now-busy+l.origin, now+l.origin; from < to; {
		period := int64(from / waitPeriod)
		d := min(to, time.Duration(period+1)*waitPeriod) - from
		from += d
		l.advance(period)
		recent := l.period-period <= waitPeriods
		l.busy.add(period, d, recent)
		l.milliRows.add(period, time.Duration(1000*float64(rows)*float64(d)/float64(busy)), recent)
	}
	switch {
	case l.lead == 0:
		l.busiest, l.lead = busiest, 1
	case l.busiest == busiest:
		l.lead++
	default:
		l.lead--
	}
}

// advance publishes the medians of the complete periods, if the given one is new.
func (l *workLedger) advance(period int64) {
	if period <= l.period {
		return
	}
	l.shown.Share = float64(l.busy.median(l.period, period)) / float64(waitPeriod)
	l.shown.RowsPerSecond = float64(l.milliRows.median(l.period, period)) / 1000 / waitPeriod.Seconds()
	l.shown.Busiest, l.shown.OneSource = -1, false
	if l.lead > 1 {
		l.shown.Busiest, l.shown.OneSource = max(l.busiest, -1), l.busiest == epport.OneSource
	}
	l.period, l.lead = period, l.lead/2
	l.publish(l.shown, l.expiry())
}

func (l *workLedger) expiry() time.Duration {
	return time.Duration(l.period+waitPeriods)*waitPeriod - l.origin
}

func (l *workLedger) Totals() (rows int64, busy time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.rows, l.busy.total
}

func (l *workLedger) ShowSpeed(percent int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if reduced := percent % 100; reduced != l.shown.Speed {
		l.shown.Speed = reduced
		l.publish(l.shown, l.expiry())
	}
}

// current returns what was published last, unless it has expired.
func (l *workLedger) current(now time.Duration) status.Work {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now > l.expiry() {
		return status.Work{}
	}
	return l.shown
}
