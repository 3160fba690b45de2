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
	view   uint64
	ended  bool
	lostIn [kernels.LaneRanks]uint64 // the epoch in which each rank was lost
}

// Close implements epport.Lane. Go's atomic operations are sequentially consistent, so no fence is needed.
func (s *seat) Close() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.page.Control.Store(kernels.Closed)
	return s.page.Completing.Load()
}

// Reopen implements epport.Lane.
func (s *seat) Reopen() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.page.Control.Store(kernels.FirstView + s.view)
}

// Install implements epport.Lane.
func (s *seat) Install(epoch, cut uint64, active slots.Set, failure string) {
	if failure != "" {
		s.session.Fail(failure)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range s.session.members {
		last, lost := &s.page.Last[m.rank], !active.Has(m.worldRank)
		if last.Load() == kernels.Forever && (lost || failure != "") {
			last.Store(cut)
			s.lostIn[m.rank] = epoch
		}
	}
	s.view++
	s.page.Control.Store(kernels.FirstView + s.view)
}

// End implements epport.Lane. The progress stays known, because a slower member's cut may depend on it.
func (s *seat) End(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return
	}
	s.session.end.CompareAndSwap(nil, &err)
	if err == nil {
		s.page.Control.Store(kernels.Ended)
	} else {
		s.page.Control.Store(kernels.Over)
	}
	final := new(kernels.Page)
	final.Completing.Store(s.page.Completing.Load())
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
	waits := waiting>>kernels.LaneRanks == p.Arrived && s.page.Completing.Load() < p.Arrived
	for _, m := range s.session.members {
		awaited := waiting>>m.rank&1 != 0 && s.page.Last[m.rank].Load() == kernels.Forever
		if waits && awaited && p.Timeout > 0 {
			p.Missing.Add(m.worldRank)
		}
	}
	return p
}
