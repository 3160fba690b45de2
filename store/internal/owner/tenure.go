package owner

import (
	"cmp"
	"time"

	"github.com/serry-project/serry/device/host"
)

// Memory may be saved to a disk only if the master's ledger still had that memory when the disk
// last joined the pool. The ledger then applies to the disk the removals that the memory has
// missed. A master that gives up memory makes the owner's disks mount again, which ends that.
//
// An owner therefore compares two times: until when its memory was in the pool, and when it
// offered each disk. A mount that the master's death cuts short changes neither.

// quietTime returns for how long after the master's last command the memory of a connection counts
// as part of the pool. It covers two of the master's Syncs, and is well below the TTL after which
// the master drops a silent owner.
func (a *attachment) quietTime() time.Duration { return min(a.session.TTL(), 5*time.Second) / 2 }

// noteAccepted records that the ledger has a segment.
func (a *attachment) noteAccepted(s *Segment) {
	s.acceptedOn = a
	a.tier.acceptedBy.Store(a.session)
}

// extendTenure records that commands of the master were received at a host.Nanotime.
func (a *attachment) extendTenure(received int64) {
	until := received + int64(a.quietTime())
	for _, s := range a.tier.segments {
		if s.acceptedOn == a {
			s.inPoolUntil = until
		}
	}
}

// endTenure records that the connection has ended. Commands that were read after the end of the
// session prove nothing about that time.
func (a *attachment) endTenure() {
	end := cmp.Or(a.sessionEnd.Load(), host.Nanotime())
	for _, s := range a.tier.segments {
		if s.acceptedOn == a {
			s.acceptedOn, s.inPoolUntil = nil, min(s.inPoolUntil, end)
		}
	}
}

// noteOffered records that a Mount is being sent.
func (a *attachment) noteOffered(s *Segment) {
	s.offeredAt = host.Nanotime()
	if !s.mounting {
		s.mounting, s.pinsBeforeMount = true, a.owner.pinsAdded.Load()
	}
}

// awaitMemory holds back the end of a disk's report until the same master has accepted the owner's
// memory, if that may have hard pins. If the master died between the two, they could not be saved.
// It waits only briefly, and returns false if the master is gone.
func (a *attachment) awaitMemory() bool {
	o, ended := a.owner, a.session.Context()
	for limit := time.Now().Add(a.quietTime()); time.Now().Before(limit); {
		accepted := o.memory.acceptedBy.Load() == a.session
		if accepted || !o.memory.hasPins.Load() || ended.Err() != nil {
			break
		}
		time.Sleep(time.Millisecond)
	}
	return ended.Err() == nil
}

// maySaveTo reports whether this memory segment may be saved to a disk. Both tiers must have stopped.
func (s *Segment) maySaveTo(disk *Segment) bool {
	supported := s.tier.maySave && disk.tier.maySave
	linked := disk.joinedAt != 0 && disk.joinedAt < s.inPoolUntil && s.pool == disk.pool
	return supported && linked && !disk.drained
}
