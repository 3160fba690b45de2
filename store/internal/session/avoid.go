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

// avoided is the segments that this client cannot reach, although the master may.
type avoided struct {
	mu      sync.Mutex               // orders the changes
	numbers atomic.Pointer[[]uint64] // replaced at each change
}

// set reports whether it has changed anything.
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

// Failed takes a span that could not be written. If its segment did not answer, puts avoid that until a read in the background gets an
// answer, so that no put has to find out.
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

// answers reads a byte. A refusal of its key is an answer too.
func (s *Session) answers(probe mover.Span) bool {
	var batch mover.Batch
	probe.Local = make([]byte, 1)
	batch.Add(probe)
	batch.Run(s.ctx, transfer.Read, probeTime)
	return !silent(batch.Spans[0].Err)
}

func silent(err error) bool { return mover.Unreachable(err) || errors.Is(err, transfer.ErrTimeout) }
