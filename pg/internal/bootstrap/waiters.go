package bootstrap

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/rendezvous"
)

// waitingFor is how long a rank counts as waiting after its counter was seen to advance. It is several times LinkTime, the duration of one
// attempt.
const waitingFor = 10 * time.Second

// waiters detects that every initial rank of a stateless job has a live process that can reach no member. Old members whose addresses have
// vanished cannot be proved dead. But if every rank has such a new process, all of them have been replaced, and the new processes can start
// a world of their own.
//
// Each waiting process keeps incrementing its rank's counter in the store. Only a counter that advances counts: one that stands still may
// belong to a process that has died or been admitted.
type waiters struct {
	store rendezvous.Store
	rank  int
	seen  []sighting // by rank
}

// sighting is what this process has observed of one rank's counter.
type sighting struct {
	read     bool
	count    int64
	advanced time.Time // when the counter was last seen to advance; zero if never
}

// update records a reading of the counter, and reports whether its rank is waiting.
func (s *sighting) update(count int64, now time.Time) bool {
	if s.read && count != s.count {
		s.advanced = now
	}
	s.read, s.count = true, count
	return !s.advanced.IsZero() && now.Sub(s.advanced) < waitingFor
}

// newWaiters returns nil unless the job is stateless and rank is one of its initial ranks.
func newWaiters(ctx context.Context, t *Target, rank int) *waiters {
	if stateless, _ := knob.Stateless.Get(); !stateless || t.own == nil || rank < 0 || rank >= t.Size {
		return nil
	}
	w := &waiters{store: t.own, rank: rank, seen: make([]sighting, t.Size)}
	w.read(ctx, 0) // so that the first attempt can already see the counters advance
	return w
}

// all records another failed attempt of this process to reach a member. It reports whether all ranks are waiting.
func (w *waiters) all(ctx context.Context) bool { return w != nil && w.read(ctx, 1) }

// read adds the amount own to this rank's counter, reads all counters, and reports whether all ranks are waiting.
func (w *waiters) read(ctx context.Context, own int64) bool {
	all := true
	for rank := range w.seen {
		var delta int64
		if rank == w.rank {
			delta = own
		}
		short, cancel := context.WithTimeout(ctx, time.Second)
		count, err := w.store.Add(short, fmt.Sprintf("waiting/%d", rank), delta)
		cancel()
		if err != nil {
			return false
		}
		waiting := w.seen[rank].update(count, time.Now())
		all = all && waiting
	}
	return all
}
