// Package readmit decides how long a rank waits for its next admission after repeated evictions. Every eviction stalls the other ranks
// until a timeout expires, so a bad host whose rank is restarted at once would keep them from working. It is pure.
package readmit

import (
	"time"

	"github.com/serry-project/serry/fault"
)

const (
	maxDoublings = 8    // the longest delay is 256 units
	forgetAfter  = 3600 // a rank that was not evicted for so many units starts over
)

// Backoff counts the evictions in a row of each rank. The first causes no delay, the second one of two units, and each later one doubles it.
type Backoff struct {
	Unit  time.Duration // the heartbeat limit
	ranks map[int]record
}

type record struct {
	evictions int
	last      time.Duration
}

// Lost records that a rank has lost its member. Only an eviction that the others had to wait for counts, and any other loss ends the row.
func (b *Backoff) Lost(rank int, cause fault.Cause, now time.Duration) {
	switch cause {
	case fault.CauseSilent, fault.CauseLink, fault.CauseSlow, fault.CauseLate, fault.CauseProbation, fault.CauseOutOfStep:
	case 0: // this member has not learned the cause
		return
	default:
		delete(b.ranks, rank)
		return
	}
	if b.ranks == nil {
		b.ranks = map[int]record{}
	}
	r := b.ranks[rank]
	if (now-r.last)/forgetAfter > b.Unit {
		r.evictions = 0
	}
	b.ranks[rank] = record{r.evictions + 1, now}
}

// Delay returns a rank's evictions in a row, and how much longer it must wait.
func (b *Backoff) Delay(rank int, now time.Duration) (evictions int, left time.Duration) {
	r := b.ranks[rank]
	if r.evictions < 2 {
		return r.evictions, 0
	}
	return r.evictions, max(r.last+b.Unit<<min(r.evictions-1, maxDoublings)-now, 0)
}
