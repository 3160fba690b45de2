package lanes

import (
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// Count is the number of lanes, and so of the steps that can be in flight.
const Count = 2

// Pages are the pages of a session, one for each lane.
type Pages [Count]kernels.Page

// ErrFailed means that a rank has made a mistake, which has ended its session on all ranks.
var ErrFailed = errors.New("a step in kernels has failed")

// member is a process in a session.
type member struct {
	rank                 int // by which the kernels know it
	groupRank, worldRank int
	outbox               [16]byte // Card.ID
}

// Session is a set of processes that have mapped each other's outboxes. Any goroutine may use it.
type Session struct {
	// Pages are in use until the session has ended, and no lane holds it.
	Pages *Pages

	link    *Link
	epoch   uint64
	seal    uint8 // which of the seals in this rank's outboxes it has
	members []member
	seats   [Count]seat

	end      atomic.Pointer[error] // the argument of seat.End
	failure  atomic.Pointer[error]
	reported atomic.Bool // the program has reset its buffer after the failure
}

// Lane returns a lane as the event loop sees it, for tests of the hardware.
func (s *Session) Lane(i int) epport.Lane { return &s.seats[i] }

// eachSeat calls f under each seat's lock.
func (s *Session) eachSeat(f func(*seat)) {
	for i := range s.seats {
		s.seats[i].mu.Lock()
		f(&s.seats[i])
		s.seats[i].mu.Unlock()
	}
}

// Fail ends the session on all ranks, after the operations that any of them has decided.
func (s *Session) Fail(reason string) {
	if !s.failure.CompareAndSwap(nil, new(fmt.Errorf("%w: %s", ErrFailed, reason))) {
		return
	}
	s.link.group.Internal(portKey).Log().Warn("a step in kernels has failed, so all ranks are masked", "why", reason)
	for i := range s.seats {
		s.link.group.Internal(portKey).FailLane(&s.seats[i], reason)
	}
}

// unreported returns the failure, until the program has reset its buffer. A rank that formed a new session before
// that would pair its step with another step of its peers.
func (s *Session) unreported() error {
	if err := s.failure.Load(); err != nil && !s.reported.Load() {
		return *err
	}
	return nil
}

func (s *Session) usable() bool { return s.end.Load() == nil && s.failure.Load() == nil }

func (s *Session) stop(err error) {
	for i := range s.seats {
		s.seats[i].End(err)
	}
}

// ended reports whether the host has stopped using the pages.
func (s *Session) ended() bool {
	all := true
	s.eachSeat(func(x *seat) { all = all && x.ended })
	return all
}

// reads reports whether a later operation may read a member's outbox. Each lane reads a lost rank's seal once more.
func (s *Session) reads(m member) (found bool) {
	s.eachSeat(func(x *seat) { found = found || !x.ended && x.page.Set.Load()>>m.rank&1 != 0 })
	return found
}

// hasLost reports whether the members have agreed that one is lost.
func (s *Session) hasLost(m member) (lost bool) {
	s.eachSeat(func(x *seat) { lost = lost || x.lostIn[m.rank] != 0 })
	return lost
}

// droppedByOther returns the lost ranks that a lane of a usable session still has, and the other lane has dropped.
func (s *Session) droppedByOther(lane int) (ranks uint8) {
	for _, m := range s.members {
		if s.usable() && s.hasLost(m) {
			ranks |= uint8(s.Pages[lane].Set.Load()&^s.Pages[1-lane].Set.Load()) & (1 << m.rank)
		}
	}
	return ranks
}

// isOverForAll reports whether no member can complete another step on a lane without this rank.
func (s *Session) isOverForAll(lane int) bool {
	x, end := &s.seats[lane], s.end.Load()
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.failed || end != nil && *end == nil
}

func (s *Session) setTimeout(d time.Duration) {
	s.eachSeat(func(x *seat) { x.page.Timeout.Store(int64(d)) })
}

// agreed implements Link.Agreed.
func (s *Session) agreed() (epoch, ranks uint64) {
	epoch = s.epoch
	for _, m := range s.members {
		ranks |= 1 << m.groupRank
		s.eachSeat(func(x *seat) {
			if x.page.Set.Load()>>m.rank&1 == 0 {
				epoch, ranks = max(epoch, x.lostIn[m.rank]), ranks&^(1<<m.groupRank)
			}
		})
	}
	return epoch, ranks
}
