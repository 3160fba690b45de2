package telemetry

import (
	"log/slog"
	"maps"
	"sync"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/observe/status"
	"github.com/serry-project/serry/internal/observe/status/probe"
)

const (
	reportLife = 3 * waitPeriod // how long a report, or a verdict, is valid
	quietFor   = time.Minute    // how long a slowdown must have been absent to be logged again
)

// Report appends this process's recent work and waits to b, for Slowdowns.Take.
func (c *Card) Report(b []byte, ranks int) []byte {
	e, now := codec.Encoder(b), c.mesh.Now()
	probe.EncodeWork(&e, c.work.current(now))
	shares := c.waits.current(now)
	e.U8(shares.All)
	return append(e, shares.For[:ranks]...)
}

func parseReport(b []byte) (r status.Rank, ok bool) {
	d := codec.Decoder{Rest: b}
	r.Work, r.WaitShare = probe.DecodeWork(&d), float64(d.U8())/100
	if d.Bad || len(d.Rest) > slots.Max {
		return status.Rank{}, false
	}
	r.WaitShareFor = map[int]float64{}
	for rank, percent := range d.Rest {
		if percent > 0 {
			r.WaitShareFor[rank] = float64(percent) / 100
		}
	}
	return r, true
}

// Slowdowns comes to the verdict of `serry status` from the members' reports, for the log and the metrics.
// One member of a world does that, so that a slowdown is logged once. It is safe for concurrent use.
type Slowdowns struct {
	mu      sync.Mutex
	reports map[int]report
	found   []status.Slowdown
	judged  time.Duration
	seen    map[culprit]time.Duration // when each was last found
}

type report struct {
	from fault.ID
	at   time.Duration
	data []byte
}

type culprit struct {
	cause status.Cause
	rank  int
}

// Take keeps a copy of a member's report, and reports whether Judge is due.
func (s *Slowdowns) Take(from fault.ID, b []byte, now time.Duration) (due bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.reports == nil {
		s.reports, s.seen = map[int]report{}, map[culprit]time.Duration{}
	}
	s.reports[from.Slot] = report{from, now, append(s.reports[from.Slot].data[:0], b...)}
	if s.judged != 0 && now-s.judged < waitPeriod*2/3 {
		return false
	}
	s.judged = now
	return true
}

// Judge logs the slowdowns that are new. In a large world it takes too long for the event loop.
func (s *Slowdowns) Judge(members []fault.Member, now time.Duration, log *slog.Logger) {
	ranks := make([]*status.Rank, len(members))
	for i := range members {
		r := s.reportOf(members[i].ID, now)
		r.Rank, r.Address = members[i].Slot, Member(&members[i]).TCP
		ranks[i] = &r
	}
	for _, x := range s.record(status.Slowdowns(ranks), now) {
		log.Warn(x.Sentence, "cause", string(x.Cause))
	}
}

func (s *Slowdowns) reportOf(id fault.ID, now time.Duration) (r status.Rank) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if x := s.reports[id.Slot]; x.from == id && now-x.at <= reportLife {
		r, _ = parseReport(x.data)
	}
	return r
}

// record keeps a verdict, and returns its new parts.
func (s *Slowdowns) record(found []status.Slowdown, now time.Duration) (fresh []status.Slowdown) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.found = found
	maps.DeleteFunc(s.seen, func(_ culprit, at time.Duration) bool { return now-at > quietFor })
	for _, x := range found {
		key := culprit{x.Cause, x.Ranks[0]}
		if _, known := s.seen[key]; !known {
			fresh = append(fresh, x)
		}
		s.seen[key] = now
	}
	return fresh
}

// Culprits returns the ranks of the present verdict, by cause.
func (s *Slowdowns) Culprits(now time.Duration) map[string][]int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if now-s.judged > reportLife {
		return nil
	}
	ranks := map[string][]int{}
	for _, x := range s.found {
		ranks[string(x.Cause)] = append(ranks[string(x.Cause)], x.Ranks...)
	}
	return ranks
}
