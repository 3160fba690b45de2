package catalog

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/place"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/space"
)

// recoveryTime is how long a new master waits at most for the owners' reports. Then it serves what has been reported so far.
const recoveryTime = 5 * time.Second

// segment is memory or a disk whose owner is connected.
type segment struct {
	*ledger.Segment
	owner     *Owner
	number    uint32
	state     segmentState
	round     uint64 // the ticket for recording its mount, and later for deleting its filter
	readySync uint64 // the number of the first Sync after its report
	draining  int
	witness   witness
	report    report
	lead      place.Lead
	view      int // its index in placer.views or placer.diskViews

	drainEvictions int64 // objects that the pool has lost to its drains

	lists    [pins]list // its live replicas
	inactive list       // its replicas in all other states
	fetches  map[protocol.PieceID]ref
	pinned   uint64        // the bytes that its hard-pinned replicas take
	keys     ledger.Filter // collects the keys of its purged replicas while it is leaving; nil if the ledger does not need them

	// Only for memory.
	key                         device.Key
	space                       *space.Space
	freeing, padding, available uint64
	incoming                    int
	quarantine                  []ref
	extras                      extras
	granules                    []list        // its live replicas, by address
	neededUntil                 time.Duration // until this time puts need its free space, so restores avoid it

	// Only for a disk.
	diskUsed, diskLimit       uint64
	limitedUntil, pausedUntil time.Duration
}

// segmentState is the stage of a segment's mount. A segment passes through the states in this order, and skips confirming and opening if
// the journal has no filter for it.
type segmentState uint8

const (
	recording segmentState = iota // the journal does not have the mount yet
	reporting
	confirming // waiting for the owner to confirm the drops from its report (see ledger.Segment.FilterStored)
	opening    // waiting for its filter to be deleted from the journal
	ready
	leaving // it has left, but some of its replicas are still in the index
)

func (s *segment) open() bool { return s.state == ready && s.draining == 0 }

func (s *segment) mounting() bool { return s.state < ready }

// copies returns the number of the segment's live replicas.
func (s *segment) copies() int {
	return s.lists[unpinned].len + s.lists[softPinned].len + s.lists[hardPinned].len
}

func (x *Owners) find(number uint32) *segment {
	if int(number) < len(x.byNumber) && x.byNumber[number] != nil && x.byNumber[number].state != leaving {
		return x.byNumber[number]
	}
	return nil
}

// Describe returns the result of protocol.Describe.
func (x *Owners) Describe(number uint32) (protocol.SegmentAddress, error) {
	s := x.find(number)
	if s == nil {
		return protocol.SegmentAddress{}, fmt.Errorf("%w: it has left the pool", protocol.ErrNoSegment)
	}
	return protocol.SegmentAddress{ID: s.ID, Name: s.Name, Disk: s.Disk, Engine: s.Engine, Owner: s.owner.address}, nil
}

// Responsive reports whether the owner of a segment has answered on time. The master asks it at
// least once in each slowTime.
func (x *Owners) Responsive(number uint32) bool {
	s := x.find(number)
	return s != nil && x.c.now-s.owner.heard < slowTime+slowTime/4
}

func (x *Owners) mount(w *Owner, m *protocol.Message) error {
	if x.c.ledger.LacksRevision(m.Pool, m.Number) {
		x.foundStale(w, m.Mount.Name)
	}
	if x.stale != nil {
		x.send(w, &protocol.Message{Op: protocol.Halted, Segment: m.Segment})
		return nil
	}
	if old := x.byID[m.Segment]; old != nil {
		if old.owner == w || !bytes.Equal(old.owner.address, w.address) && !old.owner.slow {
			x.send(w, x.message(protocol.Busy, old))
			return nil
		}
		x.Detach(old.owner)
	}
	if x.c.ledger.Outdated(m.Segment, m.Pool, m.Number) {
		x.send(w, &protocol.Message{Op: protocol.Outdated, Segment: m.Segment})
		return nil
	}
	record := x.c.ledger.Admit(m.Segment, m.Pool, m.Mount, w.address)
	if record == nil {
		x.send(w, &protocol.Message{Op: protocol.Reject, Segment: m.Segment, Pool: x.c.ledger.Pool})
		return nil
	}
	for _, former := range x.leaving {
		if former.Segment == record {
			former.keys = nil
		}
	}
	s := &segment{Segment: record, owner: w, number: uint32(len(x.byNumber)), round: x.c.Rounds.Next(), key: m.Key, fetches: map[protocol.PieceID]ref{}}
	if s.Disk {
		s.witness.changed, s.diskLimit, x.disks = true, s.Size, append(x.disks, s)
	} else {
		s.space, s.granules = space.New(s.Size), make([]list, s.Size/granule+1)
	}
	if s.Drained {
		s.draining = 1
	}
	x.byNumber, x.byID[s.ID], x.mounted, w.segments[s.ID] = append(x.byNumber, s), s, append(x.mounted, s), s
	x.c.placer.rebuild()
	return nil
}

// acceptMounts continues the mounts that were waiting for a journal write, and sends the new revision to a few segments.
func (x *Owners) acceptMounts() {
	x.tellRevision(promptWitnesses)
	for _, s := range x.mounted {
		if s.state == recording && x.c.Rounds.Final(s.round) {
			m := x.message(protocol.Accept, s)
			s.state, m.Pool = reporting, x.c.ledger.Pool
			x.send(s.owner, m)
		} else if s.state == opening && x.c.Rounds.Final(s.round) {
			x.finishMount(s)
		}
	}
}

// finishReport continues a mount after the owner has reported the segment's last piece.
func (x *Owners) finishReport(s *segment) {
	if s.report.unsorted {
		x.c.sortLists(&s.lists, bySegment)
	}
	x.endReport(s)
	s.state, s.readySync = confirming, x.mark(s.owner)
	if !s.FilterStored() {
		x.c.ledger.Mounted(s.Segment)
		x.finishMount(s)
	}
}

// confirmReport continues a mount after the owner has answered the Sync that follows its report.
func (x *Owners) confirmReport(s *segment) {
	x.c.ledger.Mounted(s.Segment)
	s.state, s.round = opening, x.c.Rounds.Next()
}

func (x *Owners) finishMount(s *segment) {
	s.state = ready
	x.c.placer.rebuild()
	x.c.copier.rescan()
	delete(x.awaited, s.Segment)
	x.checkRecovery()
	x.tell(s)
	x.send(s.owner, x.message(protocol.Ready, s))
}

func (x *Owners) forget(s *ledger.Segment, gone bool) {
	x.c.ledger.Forget(s, gone)
	x.c.copier.rescan()
	delete(x.awaited, s)
	x.checkRecovery()
}

// giveUp forgets a segment whose owner may still be running. If it is memory, giveUp also disconnects that owner's disks, so that they
// mount again. That keeps the owner from saving the forgotten memory to them.
func (x *Owners) giveUp(s *ledger.Segment) {
	for w := range x.all {
		if !s.Disk && bytes.Equal(w.address, s.Owner) && slices.ContainsFunc(x.disks, func(d *segment) bool { return d.owner == w }) {
			x.Detach(w)
		}
	}
	x.forget(s, false)
}

func (x *Owners) away(s *ledger.Segment) bool { return x.byID[s.ID] == nil }

// Away returns the segments whose owners are not connected.
func (x *Owners) Away() []*ledger.Segment {
	return slices.DeleteFunc(x.c.ledger.Absent(), func(s *ledger.Segment) bool { return !x.away(s) })
}

// Dead records that the owner with an address has certainly exited. Its memory is lost, and its disks may return with another owner.
func (x *Owners) Dead(address []byte) {
	for w := range x.all { // the owner has one connection for its memory and one for each disk
		if bytes.Equal(w.address, address) {
			x.Detach(w)
		}
	}
	for _, s := range x.Away() {
		if bytes.Equal(s.Owner, address) {
			delete(x.awaited, s)
			if !s.Disk {
				x.forget(s, true)
			}
		}
	}
	x.checkRecovery()
}

// Forget gives up the segments with a name or an ID that are away. It returns the round that makes this final.
func (x *Owners) Forget(name string) (uint64, error) {
	err := fmt.Errorf("%w: none named %.300q is away", protocol.ErrNoSegment, name)
	for _, s := range x.Away() {
		if s.Name == name || s.ID.String() == name {
			x.giveUp(s)
			err = nil
		}
	}
	return x.c.Rounds.Next(), err
}

func (x *Owners) absentMemory() (bytes uint64) {
	for _, s := range x.c.ledger.Absent() {
		if !s.Disk {
			bytes += s.Size
		}
	}
	for _, s := range x.mounted {
		if !s.Disk && s.state == opening {
			bytes += s.Size
		}
	}
	return bytes
}

// fence quarantines a replica, and asks the owner to replace the segment's access key. The replica's space is free after that.
func (x *Owners) fence(s *segment, rid ref) {
	s.quarantine = append(s.quarantine, rid)
	if len(s.quarantine) == 1 {
		x.send(s.owner, x.message(protocol.Fence, s))
	}
}

// fenced records a segment's new access key. It frees all quarantined replicas, because none of their writers has that key.
func (x *Owners) fenced(s *segment, m *protocol.Message) {
	for _, rid := range s.quarantine {
		id := x.c.replicas.At(rid).object
		x.c.release(rid)
		x.c.update(id)
	}
	s.key, s.quarantine = m.Key, nil
}
