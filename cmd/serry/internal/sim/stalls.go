package sim

import "time"

// Threads stall at random accesses to shared memory, which is what varies the interleavings. Ranks of a collective move in
// lockstep, so a stall of any one delays all, and the number of accesses grows with the square of the number of ranks. Without
// a limit, a large world would be stalled nearly all the time: a lasting fault that the checker is not told about. So in any
// interval, stalls cover at most stallBurst plus one part in stallShare of the interval.
const (
	stallBurst = 300 * time.Millisecond
	stallShare = 4
	// briefStall is about one cache miss, which an access may always take.
	briefStall = 128 * time.Nanosecond
)

// stallBudget is a leaky bucket of the time during which some thread of a world is stalled.
type stallBudget struct {
	used  time.Duration // the bucket's level at the time at
	at    time.Duration
	until time.Duration // the end of the last stall
}

// grant returns the length of a stall that starts now and was drawn as d. Overlapping stalls count once.
func (b *stallBudget) grant(now, d time.Duration) time.Duration {
	b.used, b.at = max(b.used-(now-b.at)/stallShare, 0), now
	more := max(now+d-max(b.until, now), 0)
	if b.used+more > stallBurst {
		return d % briefStall
	}
	b.used, b.until = b.used+more, max(b.until, now+d)
	return d
}
