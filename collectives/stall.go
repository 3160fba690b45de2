package collectives

import (
	"fmt"
	"time"
)

// stall measures how long one-sided access has made no progress. Frames and heartbeats use other connections than reads, so they can flow
// while no read completes. In that case every rank has arrived and none is late, so the operation's timeout would never end it. It is owned
// by the driver.
type stall struct {
	waited, polledAt time.Duration
	pending          int   // bytes of the reads that are posted
	rank             int   // world rank of the last peer waited for; -1 if memory could not be registered
	err              error // the error of the last attempt that failed
}

const (
	// maxPollGap is the most time that counts between two polls. During a longer gap the process was not waiting for the read, but stopped
	// or busy.
	maxPollGap = time.Second
	// slowestByte is the extra time allowed per posted byte, because a queue cannot tell a slow read from a stuck one.
	slowestByte = 10 * time.Microsecond
)

func (s *stall) note(now time.Duration, rank int, err error) {
	if s.polledAt != 0 {
		s.waited += min(now-s.polledAt, maxPollGap)
	}
	s.polledAt, s.rank, s.err = now, rank, err
}

func (s *stall) reset() { s.waited, s.polledAt = 0, 0 }

// Stalled returns an error if no read has completed for longer than limit, plus the time that the posted bytes may take. It reports each
// stall only once. Only the driver may call it, and should then abort the group.
func (c *Comm) Stalled(limit time.Duration) error {
	s := &c.reader.stall
	if s.waited <= limit+time.Duration(s.pending)*slowestByte {
		return nil
	}
	defer s.reset()
	switch waited := s.waited.Round(time.Second); {
	case s.rank < 0:
		return fmt.Errorf("could not register memory for %v: %w", waited, s.err)
	case s.err != nil:
		return fmt.Errorf("could not read from rank %d for %v: %w", s.rank, waited, s.err)
	default:
		return fmt.Errorf("could not read from rank %d for %v: check that this host can open connections to it", s.rank, waited)
	}
}
