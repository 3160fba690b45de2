package catalog

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/store/internal/ledger"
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
	round     uint64 // that records its mount, and later the deletion of its filter
	readySync uint64 // the first Sync after its report
	draining  int
	witness   witness
	report    report

	drainEvictions int64 // objects that the pool has lost to its drains

	lists    [pins]list // its live replicas
	inactive list       // the others
	fetches  map[protocol.PieceID]ref
	pinned   uint64        // the space of its hard-pinned replicas
	keys     ledger.Filter // of its purged replicas, while it is leaving; nil if the ledger does not need them

	// Of memory:
	key                         device.Key
	space                       *space.Space
	view                        int // in placer.views
	freeing, padding, available uint64
	incoming                    int
	quarantine                  []ref
	granules                    []list        // its live replicas, by address
	neededUntil                 time.Duration // puts need its free space, so restores leave it alone

	// Of a disk:
	diskUsed, diskLimit       uint64
	limitedUntil, pausedUntil time.Duration
}

type segmentState uint8

const (
	recording segmentState = iota // the journal does not have the mount yet
	reporting
	confirming // its owner has not confirmed the drops that ledger.Segment.FilterStored waits for
	opening    // the journal still has its filter
	ready
	leaving // some of its replicas are still in the index
)

func (s *segment) open() bool { return s.state == ready && s.draining == 0 }

func (s *segment) mounting() bool { return s.state < ready }

// copies counts its live replicas.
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

// acceptMounts continues the mounts that have waited for the journal, and passes its revision on.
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

// finishReport follows the last piece of a segment.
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

// confirmReport follows the owner's answer to the Sync after its report.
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

// giveUp forgets a segment whose owner may still run. That owner must not save such memory to its disks, which it could until they have
// mounted again.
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

// Dead takes the proof that the owner with an address has exited. Its memory is lost, and its disk may return with another.
func (x *Owners) Dead(address []byte) {
	for w := range x.all { // its memory and its disk have a connection each, and the proof comes once
		if bytes.Equal(w.address, address) {
			x.Detach(w)
		}
	}
	for _, s := range x.Away() {
		if bytes.Equal(s.Owner, address) {
			if delete(x.awaited, s); !s.Disk {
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

// fence has the key of a segment replaced, after which a quarantined replica is free.
func (x *Owners) fence(s *segment, rid ref) {
	if s.quarantine = append(s.quarantine, rid); len(s.quarantine) == 1 {
		x.send(s.owner, x.message(protocol.Fence, s))
	}
}

// fenced frees the whole quarantine: no put that was abandoned until now has had the new key.
func (x *Owners) fenced(s *segment, m *protocol.Message) {
	for _, rid := range s.quarantine {
		id := x.c.replicas.At(rid).object
		x.c.release(rid)
		x.c.update(id)
	}
	s.key, s.quarantine = m.Key, nil
}
