package owner

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

// objectName identifies an object across its stripes and versions.
type objectName struct{ tenant, key string }

// notePin records that a memory segment is getting a hard-pinned piece.
func (s *Segment) notePin() {
	s.pinned.Store(true)
	s.tier.hasPins.Store(true)
	s.tier.owner.pinsAdded.Add(1)
}

// holdsPins reports whether the memory has a hard-pinned piece of a pool. t.mu is held.
func (t *tier) holdsPins(pool protocol.ID) (found bool) {
	for _, s := range t.segments {
		if !found && s.pool == pool && s.MayHoldPins() {
			s.pieces.visit(func(p protocol.Piece) { found = found || p.Pin == info.HardPin })
		}
	}
	return found
}

// UnsavedPins returns the number of hard-pinned objects that have a stripe in memory and on none
// of the owner's disks. After Close it returns how many there were when the memory was withdrawn.
func (o *Owner) UnsavedPins() int {
	o.memory.mu.Lock()
	defer o.memory.mu.Unlock()
	names := map[objectName]bool{}
	for _, s := range o.memory.segments {
		o.collectUnsavedPins(s, names)
	}
	return max(len(names)+o.pinsLost, o.pinsInDoubt)
}

// withdrawMemory withdraws all memory, and counts the hard pins that go with it. The count and the
// withdrawal share the tier's lock, so that no put is confirmed between them.
func (o *Owner) withdrawMemory() error {
	names := map[objectName]bool{}
	err := o.memory.close(func(s *Segment) { o.collectUnsavedPins(s, names) })
	o.memory.mu.Lock()
	defer o.memory.mu.Unlock()
	o.pinsLost += len(names)
	return err
}

// checkLatePins counts as lost the hard pins that arrived while a disk was mounting, if that mount
// never ended. They have been saved, but the ledger may have recorded the disk's keys before they
// came, and the next master then drops them. The disks' tiers must have stopped.
func (o *Owner) checkLatePins(disks []*Segment) error {
	var late int64
	for _, d := range disks {
		if d.mounting {
			late = max(late, o.pinsAdded.Load()-d.pinsBeforeMount)
		}
	}
	if late == 0 {
		return nil
	}
	o.memory.mu.Lock()
	defer o.memory.mu.Unlock()
	o.pinsInDoubt = int(late)
	return fmt.Errorf("%d hard-pinned stripes arrived while a disk was mounting, "+
		"so the next master may drop them from it", late)
}

func (o *Owner) collectUnsavedPins(s *Segment, names map[objectName]bool) {
	if !s.pinned.Load() {
		return
	}
	disks := o.workingDisks()
	s.pieces.visit(func(p protocol.Piece) {
		if p.Pin == info.HardPin && !anyHas(disks, p.PieceID) {
			names[objectName{string(p.Tenant), string(p.Key)}] = true
		}
	})
}

// workingDisks returns the disks that have not been withdrawn. It waits for none that hangs.
func (o *Owner) workingDisks() []*Segment {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(o.disks), func(d *Segment) bool { return d.withdrawn.Load() })
}

func anyHas(disks []*Segment, id protocol.PieceID) bool {
	return slices.ContainsFunc(disks, func(d *Segment) bool {
		_, has := d.volume.Piece(id)
		return has
	})
}
