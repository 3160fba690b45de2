package lanes

import (
	"errors"
	"slices"

	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// hintTopK is the top-k for which the size hints make room.
const hintTopK = 16

// Outgrown reports whether a step would fit but for a top-k beyond that of the size hints.
func (b *Buffer) Outgrown(s *kernels.Step) bool {
	card := b.outboxes.Load().card
	hinted := partBytes(s, hintTopK) <= card.PartBytes && card.PartBytes < partBytes(s, s.TopK)
	card.PartBytes = partBytes(s, s.TopK)
	return hinted && card.fits(s) == nil
}

// CanGrow reports whether the members of a session, which may be nil, are all that share a session with this rank.
// Any other would wait in a session that Grow ends.
func (b *Buffer) CanGrow(together *Session) bool {
	grows := func(m member) bool {
		same := func(o member) bool { return o.outbox == m.outbox }
		return m.rank == int(b.rank) || together != nil && slices.ContainsFunc(together.members, same)
	}
	can := true
	b.locked(func() {
		for s := range b.known {
			leftBehind := func(m member) bool { return s.usable() && !s.hasLost(m) && !grows(m) }
			can = can && !slices.ContainsFunc(s.members, leftBehind)
		}
	})
	return can
}

// Grow moves the lanes into memory that fits a step, and ends all sessions. Their members must call it between the
// same two steps, and no graph may have the lanes. After an error, the next session refuses the unequal sizes.
func (b *Buffer) Grow(s *kernels.Step) error { return b.grow(aligned(partBytes(s, s.TopK))) }

// GrowLike gives a joiner the size of a peer that has grown, if it can.
func (b *Buffer) GrowLike(peer Card) {
	own := b.outboxes.Load().card
	if peer.Grown && own.PartBytes < peer.PartBytes && b.CanGrow(nil) {
		_ = b.grow(peer.PartBytes) // the session reports that the sizes differ
	}
}

func (b *Buffer) grow(part uint64) error {
	if err := b.Drain(); err != nil {
		return err
	}
	if err := b.Err(); err != nil {
		return err
	}
	b.locked(func() {
		for s := range b.known {
			s.stop(nil)
		}
	})
	old := b.outboxes.Load()
	card := old.card
	card.PartBytes, card.Grown = part, true
	grown, err := newOutboxes(b.device, card)
	if err != nil {
		return err
	}
	b.outboxes.Store(grown)
	old.close()
	return errors.Join(b.startLanes(), b.Skip(uint8(b.skipped.Load())))
}
