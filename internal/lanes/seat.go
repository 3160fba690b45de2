package lanes

import (
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// seat is the host's side of one lane in one session. It implements epport.Lane.
type seat struct {
	session *Session

	mu     sync.Mutex
	page   *kernels.Page // once the seat has ended, a copy that no GPU uses
	ended  bool
	failed bool                      // all members learn that it has failed before they learn of a later loss
	lostIn [kernels.LaneRanks]uint64 // the epoch in which each rank was lost, or 0
}

// Install implements epport.Lane.
func (s *seat) Install(epoch uint64, active slots.Set, failure string) {
	if failure != "" {
		s.session.Fail(failure)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	var lost uint64
	for _, m := range s.session.members {
		if !active.Has(m.worldRank) && s.lostIn[m.rank] == 0 {
			lost, s.lostIn[m.rank] = lost|1<<m.rank, epoch
		}
	}
	if failure != "" {
		lost, s.failed = everyRank, true
	}
	s.page.Lost.Or(lost)
}

// Watch implements epport.Lane.
func (s *seat) Watch(on bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var watched uint64
	if on {
		watched = 1
	}
	s.page.Watched.Store(watched)
}

// End implements epport.Lane.
func (s *seat) End(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return
	}
	s.session.end.CompareAndSwap(nil, &err)
	s.page.Lost.Store(everyRank)
	final := new(kernels.Page)
	final.Arrived.Store(s.page.Arrived.Load())
	final.Set.Store(s.page.Set.Load())
	s.page, s.ended = final, true
}

// Progress implements epport.Lane.
func (s *seat) Progress() (p epport.LaneProgress) {
	s.mu.Lock()
	defer s.mu.Unlock()
	waiting := s.page.Waiting.Load()
	p.Arrived, p.Timeout = s.page.Arrived.Load(), time.Duration(s.page.WaitLimit.Load())
	if waiting>>kernels.LaneRanks != p.Arrived || p.Timeout <= 0 {
		return p
	}
	for _, m := range s.session.members {
		if (waiting&^s.page.Lost.Load())>>m.rank&1 != 0 {
			p.Missing.Add(m.worldRank)
		}
	}
	return p
}
