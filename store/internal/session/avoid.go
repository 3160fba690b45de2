package session

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/store/internal/mover"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/transfer"
)

// probeTime is how long a probe of a segment may take, and the pause before the next.
const probeTime = time.Second

// avoided is the set of segments that this client cannot reach, although the master may.
type avoided struct {
	mu      sync.Mutex               // serializes writers; readers need no lock
	numbers atomic.Pointer[[]uint64] // copied on write
}

// set adds a segment to the set or removes it, and reports whether the set has changed.
func (x *avoided) set(number uint64, avoid bool) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	old := x.get()
	numbers := slices.DeleteFunc(slices.Clone(old), func(n uint64) bool { return n == number })
	if avoid {
		numbers = append(numbers, number)
	}
	x.numbers.Store(&numbers)
	return len(numbers) != len(old)
}

func (x *avoided) get() []uint64 {
	if numbers := x.numbers.Load(); numbers != nil {
		return *numbers
	}
	return nil
}

// Avoided returns the numbers of the segments that puts should avoid. The caller must not change them.
func (s *Session) Avoided() []uint64 { return s.avoided.get() }

// Failed records that a span could not be written. If its segment did not answer, puts avoid that segment until a background probe gets an
// answer, so that later puts do not each wait for a timeout.
func (s *Session) Failed(span *mover.Span) {
	if !silent(span.Err) || !s.avoided.set(uint64(span.Target.Number), true) {
		return
	}
	probe := mover.Span{Target: span.Target, Key: span.Key, Offset: span.Offset}
	go func() {
		defer bug.Caught()
		for !s.answers(probe) && pause(s.ctx, probeTime) {
			q := protocol.Query{Segment: probe.Target.Number}
			if _, err := s.Query(s.ctx, time.Now().Add(probeTime), protocol.Describe, q); errors.Is(err, protocol.ErrNoSegment) {
				break
			}
		}
		s.avoided.set(uint64(probe.Target.Number), false)
	}()
}

// answers reads one byte from a segment, and reports whether the owner answered. A rejected key counts as an answer.
func (s *Session) answers(probe mover.Span) bool {
	var batch mover.Batch
	probe.Local = make([]byte, 1)
	batch.Add(probe)
	batch.Run(s.ctx, transfer.Read, probeTime)
	return !silent(batch.Spans[0].Err)
}

func silent(err error) bool { return mover.Unreachable(err) || errors.Is(err, transfer.ErrTimeout) }
