package telemetry

import (
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/observe/status/probe"
)

// Waits are counted in periods. `serry status` shows the median of the last waitPeriods complete ones, so that a single slow step does not
// make a rank look like a straggler.
const (
	waitPeriod  = 3 * time.Second
	waitPeriods = 5
)

// waitLedger counts how long this process has waited, in all and for each rank. It is safe for concurrent use, and allocates nothing
// while it counts.
type waitLedger struct {
	// origin is the wall-clock time at which the process's clock was 0. Periods begin at the same wall-clock times on all ranks, so that
	// the figures of different ranks can be compared.
	origin  time.Duration
	publish func(s *probe.Shares, until time.Duration)

	mu     sync.Mutex
	period int64 // the number of the current period
	all    waitAccount
	ranks  [slots.Max]waitAccount
	shares probe.Shares // scratch memory
}

type waitAccount struct {
	total  time.Duration
	recent [waitPeriods + 1]time.Duration // a ring, indexed by period
}

func ringIndex(period int64) int64 { return period % (waitPeriods + 1) }

// add counts a wait in the total, and also in full for each of the missing ranks. The times are on the process's clock.
func (l *waitLedger) add(from, to time.Duration, missing *slots.Set) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for from, to = from+l.origin, to+l.origin; from < to; {
		period := int64(from / waitPeriod)
		d := min(to, time.Duration(period+1)*waitPeriod) - from
		from += d
		if period > l.period {
			l.begin(period)
		}
		recent := l.period-period <= waitPeriods
		l.all.add(period, d, recent)
		for r := missing.Next(0); r >= 0; r = missing.Next(r + 1) {
			l.ranks[r].add(period, d, recent)
		}
	}
}

func (a *waitAccount) add(period int64, d time.Duration, recent bool) {
	a.total += d
	if recent {
		a.recent[ringIndex(period)] += d
	}
}

// begin starts a later period, and publishes the fraction of the earlier periods that was spent waiting for each rank. The figures expire
// at the end of the next period, because a process that has not published again by then has stopped waiting.
func (l *waitLedger) begin(period int64) {
	l.shares.All = l.all.roll(l.period, period)
	for r := range l.ranks {
		if l.ranks[r].total > 0 {
			l.shares.For[r] = l.ranks[r].roll(l.period, period)
		}
	}
	l.period = period
	l.publish(&l.shares, time.Duration(period+2)*waitPeriod-l.origin)
}

// current returns what was published last, unless it has expired.
func (l *waitLedger) current(now time.Duration) probe.Shares {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now+l.origin > time.Duration(l.period+2)*waitPeriod {
		return probe.Shares{}
	}
	return l.shares
}

// roll is like median, but returns a percentage.
func (a *waitAccount) roll(old, current int64) uint8 {
	return uint8(min(100*a.median(old, current)/waitPeriod, 100))
}

// median advances from the period old to the period current, and clears those in between. It returns the
// median of the complete periods.
func (a *waitAccount) median(old, current int64) time.Duration {
	for p := max(old+1, current-waitPeriods); p <= current; p++ {
		a.recent[ringIndex(p)] = 0
	}
	sorted := a.recent
	slices.Sort(sorted[:]) // the current period is still empty, so sorting puts it first
	return sorted[1+waitPeriods/2]
}

// forget drops the recent waits for a lost rank, which must not be held against its replacement.
func (l *waitLedger) forget(rank int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	clear(l.ranks[rank].recent[:])
	l.shares.For[rank] = 0
	l.publish(&l.shares, time.Duration(l.period+2)*waitPeriod-l.origin)
}

// totals returns the time waited since the start, in all and for each rank that was ever waited for.
func (l *waitLedger) totals() (all time.Duration, byRank map[int]time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	byRank = map[int]time.Duration{}
	for r := range l.ranks {
		if d := l.ranks[r].total; d > 0 {
			byRank[r] = d
		}
	}
	return l.all.total, byRank
}
