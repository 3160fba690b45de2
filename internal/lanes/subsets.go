package lanes

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
)

// Losses is what a rank's program knows of its group, with ranks as bits.
type Losses struct {
	Epoch   uint64 // of the newest operation or join that all ranks have been told of
	Present uint8  // the ranks that it had
	Gone    uint8  // the ranks that the mask lacks only because this rank has seen them go
}

// Subsets routes by the mask of each dispatch: the unmasked ranks of a group have a link of their own.
// The group's ranks must be those of the cards. Any goroutine may use it.
//
// Lost ranks stay members, so that a loss needs no new link. All unmasked ranks must choose the same one without a
// message. So a rank counts as lost only once all of them have been told, never because this one has seen it die.
type Subsets struct {
	all    *Link
	alone  *Meeting
	losses atomic.Pointer[Losses]

	mu    sync.Mutex
	links map[uint8]*Link // by their members
}

// NewSubsets returns the Router for the subsets of a link's ranks.
func NewSubsets(b *Buffer, all *Link) *Subsets {
	s := &Subsets{all: all, alone: NewMeeting(b), links: map[uint8]*Link{}}
	s.Know(Losses{Present: all.members})
	return s
}

// Know replaces what the program knows.
func (s *Subsets) Know(l Losses) { s.losses.Store(&l) }

func (s *Subsets) choose(ctx context.Context, mask uint8) (*Link, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	known := s.losses.Load()
	unmasked := (mask | known.Gone) & s.all.members
	if unmasked&s.alone.self() == 0 {
		return s.alone.choose(ctx, mask)
	}
	members := s.membersFor(unmasked | s.all.members&^s.present(known))
	switch {
	case members == s.all.members:
		return s.all, nil
	case members == s.alone.self():
		return s.alone.choose(ctx, mask)
	case s.links[members] != nil:
		return s.links[members], nil
	}
	var ranks []int
	for rank, worldRank := range s.all.group.Slots() {
		if members>>rank&1 != 0 {
			ranks = append(ranks, worldRank)
		}
	}
	g, _, err := s.all.group.Internal(portKey).PrivateOf(ctx, fmt.Sprintf("session of mask %x", members), ranks)
	if err != nil {
		return nil, fmt.Errorf("connecting ranks %v, which must all pass the same active_ranks: %w", ranks, err)
	}
	s.links[members] = linkOf(g, s.all.gpu, members)
	s.links[members].DrainAtBoundaries()
	return s.links[members], nil
}

// present returns the ranks of the newest step, operation or join.
func (s *Subsets) present(known *Losses) uint8 {
	switch epoch, ranks := s.all.Agreed(); {
	case epoch > known.Epoch:
		return uint8(ranks)
	case epoch == known.Epoch && epoch != 0:
		return uint8(ranks) & known.Present
	}
	return known.Present
}

// membersFor prefers an existing link that has lost the ranks which are not wanted. Only its members know of that.
func (s *Subsets) membersFor(wanted uint8) uint8 {
	widest := wanted
	for members, l := range s.links {
		if members == wanted|members&^l.present() {
			widest = max(widest, members)
		}
	}
	return widest
}

func (s *Subsets) release() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, l := range s.links {
		_ = l.Close(context.Background()) // its world may have ended
	}
	clear(s.links)
	s.alone.release()
}
