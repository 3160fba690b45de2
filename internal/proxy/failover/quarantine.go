package failover

import (
	"maps"
	"time"
)

// QuarantineTime is how long a request that has reached MaxCrashes is refused.
const QuarantineTime = 5 * time.Minute

// Digest identifies a request's route, body and API key.
type Digest [32]byte

// Quarantine holds the requests that have reached MaxCrashes or were Deadly, because not every client obeys the advice not to retry. The crashes
// of equal requests do not add up: a rollout sends many, and one death hits them all. The zero value is ready.
type Quarantine struct {
	until map[Digest]time.Time
	last  time.Time
}

// Add refuses a request from now on.
func (q *Quarantine) Add(now time.Time, d Digest) {
	if q.Empty(now) {
		q.until = map[Digest]time.Time{}
	}
	maps.DeleteFunc(q.until, func(_ Digest, until time.Time) bool { return until.Before(now) })
	q.last = now.Add(QuarantineTime)
	q.until[d] = q.last
}

// Empty reports whether no request is refused, so that the driver need not compute a digest.
func (q *Quarantine) Empty(now time.Time) bool { return !now.Before(q.last) }

// Holds reports whether a request is refused.
func (q *Quarantine) Holds(now time.Time, d Digest) bool { return now.Before(q.until[d]) }
