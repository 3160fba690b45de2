package lanes

import (
	"fmt"
	"math/bits"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// restart brings both lanes back to their start, once no living peer needs their tokens any more.
//
// A sealed dispatch counts, even if its rank has gone out. So the tokens stay for a peer that has not come to it yet,
// for as long as a gate would wait for that peer. Then this rank closes the peer's seal, as the others would.
func (b *Buffer) restart() error {
	var overdue [Count]uint8
	var held [Count]*Session
	b.locked(func() { held = b.held })
	for began := time.Now(); ; time.Sleep(pollEvery) {
		answers, err := b.command(kernels.Withdraw, overdue)
		if err != nil {
			return err
		}
		done := true
		for lane, s := range held {
			readers := kernels.Readers(answers[lane])
			if s == nil || !readers.InSession() {
				continue
			}
			if s.usable() { // this rank could never seal in it again
				s.Fail(fmt.Sprintf("rank %d has reset its buffer within a step", b.rank))
			}
			gathering, late := b.livingReaders(s, lane, readers)
			done = done && gathering|late == 0
			if time.Since(began) <= 2*time.Duration(s.link.timeout.Load())+grace {
				continue
			}
			if gathering != 0 {
				const text = "rank %d has not finished the step that rank %d has left: end it, and try again"
				return fmt.Errorf(text, bits.TrailingZeros8(gathering), b.rank)
			}
			overdue[lane] = late
		}
		if done {
			break
		}
	}
	if _, err := b.command(kernels.Restart, noRanks); err != nil {
		return err
	}
	b.locked(func() {
		b.err = nil
		b.rearm()
		for s := range b.known {
			s.reported.Store(s.failure.Load() != nil)
		}
	})
	return nil
}

// livingReaders returns those of a lane's readers that are alive. A late rank does not count if the session is over
// for it too, since its step then gives zeros whatever it has gathered.
func (b *Buffer) livingReaders(s *Session, lane int, r kernels.Readers) (gathering, late uint8) {
	var living uint8
	for _, m := range s.members {
		if b.outboxes.Load().alive(m.outbox) {
			living |= 1 << m.rank
		}
	}
	if !s.isOverForAll(lane) {
		late = r.Late() & living
	}
	return r.Gathering() & living, late
}
