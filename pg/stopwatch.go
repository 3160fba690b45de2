package pg

import "time"

// longestGap is the most time between two readings of a stopwatch that counts in full. Waiting callers read theirs much more often.
const longestGap = 5 * sleepAtMost

// stopwatch measures how long a caller has waited for other ranks, without the time in which this process was stopped. When a whole job
// is suspended, no rank is late. The zero value starts at its first reading.
type stopwatch struct {
	readAt, total time.Duration
}

// read returns the time that has counted so far.
func (s *stopwatch) read(now time.Duration) time.Duration {
	if s.readAt != 0 {
		s.total += min(now-s.readAt, longestGap)
	}
	s.readAt = now
	return s.total
}
