package bootstrap

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/rendezvous"
)

// waitingFor is how long a rank counts as waiting after its counter was seen to advance. It covers several attempts of LinkTime.
const waitingFor = 10 * time.Second

// waiters finds out, in a stateless job, that every initial rank has a live process that reaches no member. Members whose addresses
// have vanished cannot be proved dead, but then they have all been replaced, and the new processes can start a world of their own.
//
// Each waiting process advances the counter of its rank in the store. A counter that stands still proves nothing: its process may
// have died or been admitted.
type waiters struct {
	store rendezvous.Store
	rank  int
	seen  []sighting // by rank
}

// sighting is what this process has seen of one counter.
type sighting struct {
	read     bool
	count    int64
	advanced time.Time // zero if it has not been seen to advance
}

// update takes in a reading of the counter, and reports whether its rank is waiting.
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

// all records that this process has failed to reach a member once more, and reports whether all ranks are waiting.
func (w *waiters) all(ctx context.Context) bool { return w != nil && w.read(ctx, 1) }

// read adds own to this rank's counter, reads all counters, and reports whether all ranks are waiting.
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
