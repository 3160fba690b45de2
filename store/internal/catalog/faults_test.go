package catalog

import (
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store/internal/protocol"
)

// impairments are the faults of an owner that last. Each field is the step at which one ends.
type impairments struct {
	deaf, mute int // it gets no commands; its reports do not arrive; with both, it is paused
	hung, full int // its disk ends no fetch; its disk ends each with NoSpace
}

// fault injects one fault. The first six kinds end connections, after which the master looks at all objects again. That hides some
// mistakes, so they are rare in some simulations.
func (s *simulation) fault() {
	o, until, kind := s.owners[s.random.IntN(len(s.owners))], s.steps+s.random.IntN(2000)>>s.random.IntN(4), s.random.IntN(16)
	if s.gentle && s.random.IntN(10) > 0 {
		kind = 8 + kind%8
	}
	switch kind {
	case 0:
		s.startMaster()
	case 1:
		s.stopInOrder()
		s.startMaster()
	case 2, 3:
		s.disconnect(o)
	case 4:
		s.disconnect(o)
		s.c.Owners.Dead([]byte(o.name))
		o.segments[0] = s.newSegment(false, o.segments[0].size)
	case 5:
		_, _ = s.c.Owners.Forget(o.name)
	case 6:
		s.restoreState()
	case 7:
		s.restoreDisk(o)
	case 8:
		o.deaf, o.mute = until, until
	case 9:
		o.deaf = until
	case 10:
		o.mute = until
	case 11:
		o.hung = until
	case 12:
		o.full = until
	case 13:
		s.journalHung = until
	case 14:
		s.wipeNothing()
	default:
		s.backup = maps.Clone(s.records)
		if x := o.disk(); x != nil && x.newest == nil {
			x.backup = &simSegment{id: x.id, revision: x.revision, pieces: maps.Clone(x.pieces)}
		}
	}
}

// stopInOrder makes the last write of a master, which stopMaster may cut short.
func (s *simulation) stopInOrder() {
	if s.changes != nil {
		s.endWrite(s.random.IntN(2) == 0)
	}
	s.changes = s.c.LastChanges()
}

func (o *simOwner) disk() *simSegment {
	if len(o.segments) < 2 {
		return nil
	}
	return o.segments[1]
}

// wipeNothing makes many removals by pattern, none of which matches a key.
func (s *simulation) wipeNothing() {
	for n := 0; n < 70 && !s.c.Owners.Recovering(); n++ {
		s.ids++
		w := s.c.NewWipe("t", regexp.MustCompile(fmt.Sprint("^other-", s.ids%200, "/")), false)
		finishWipe(w)
		w.End()
	}
}

// restoreState starts a master from the backup, if a segment has seen a later revision. If the master refuses to go on, it is
// restarted with the newest state. Otherwise the simulation goes on with it.
func (s *simulation) restoreState() {
	revision, _ := strconv.ParseUint(string(s.backup["revision"]), 10, 64)
	seen := false
	for _, o := range s.owners {
		for _, x := range o.segments {
			seen = seen || x.revision > revision
		}
	}
	if s.backup == nil || !seen {
		return
	}
	s.stopMaster()
	newest := s.records
	s.records, s.backup = s.backup, nil
	s.startMaster()
	for _, o := range s.owners {
		for s.connect(o); len(o.up.queue) > 0; {
			s.report(o)
		}
	}
	if s.c.Owners.Stale() == nil {
		return
	}
	for range 100 {
		s.step(false)
	}
	s.stopMaster()
	s.records = newest
	s.startMaster()
	s.seen.refusals++
}

// restoreDisk restarts an owner with the backup of its disk, if the journal has a later revision of it. The newest copy is put back
// when the master refuses that one.
func (s *simulation) restoreDisk(o *simOwner) {
	x := o.disk()
	if x == nil || x.backup == nil || x.backup.id != x.id {
		return
	}
	var record struct{ Revision uint64 }
	_ = json.Unmarshal(s.records["segment/"+x.id.String()], &record)
	if record.Revision <= x.backup.revision {
		return
	}
	s.disconnect(o)
	if x.backup.id == x.id {
		x.newest = &simSegment{revision: x.revision, pieces: x.pieces}
		x.revision, x.pieces, x.backup = x.backup.revision, x.backup.pieces, nil
	}
}

// report hands the next report of an owner to the catalog. A piece that was neither removed nor replaced must be kept.
func (s *simulation) report(o *simOwner) {
	m := o.up.next()
	require.NoError(s.t, s.c.Owners.Handle(o.owner, &m))
	if m.Op != protocol.Holds || s.c.Owners.Stale() != nil {
		return
	}
	n, _ := strconv.Atoi(string(m.Piece.Key[len("key-"):]))
	if k := simKey(n); m.Piece.Version >= s.superseded[n] && (s.maxTombstones == 0 || s.c.ledger.Covers(o.owner.segments[m.Segment].Segment, k.Hash)) {
		_, kept := s.c.findVersion(s.c.tenants[0], &k, m.Piece.Version)
		require.NotNil(s.t, kept, "key %d was dropped from a segment that returned, and nobody had removed it", n)
	}
}

// restore starts the queued restores, which must cost no object.
func (s *simulation) restore() {
	c := s.c
	objects, fromDisks := c.counts.objects, c.counters.DiskEvictions
	if c.Owners.Recovering() || len(c.Owners.leaving) > 0 {
		return
	}
	c.copier.restores.pump(&c.copier, c.copier.restore)
	if c.counters.DiskEvictions == fromDisks {
		require.Equal(s.t, objects, c.counts.objects, "a restore has evicted the last replica of an object")
	}
}

// calmDown ends all faults, after which every object that was put since the last eviction from a disk must reach one that has room.
func (s *simulation) calmDown() {
	lacking := func() (ids []ref) {
		for id := ref(1); id < s.c.objects.End(); id++ {
			o := s.c.objects.At(id)
			if evictions, owed := s.owed[o.version]; owed && evictions == s.c.counters.DiskEvictions && o.state == complete && o.flags&onDisk == 0 {
				ids = append(ids, id)
			}
		}
		return ids
	}
	for _, o := range s.owners {
		o.impairments = impairments{}
	}
	s.journalHung, s.calm = 0, true
	copying := func() bool { // or about to, because a full disk has just got its capacity back
		return slices.ContainsFunc(s.c.Owners.disks, func(d *segment) bool {
			return d.load().fetches > 0 || s.c.copier.retried <= d.limitedUntil && d.limitedUntil < s.c.now
		})
	}
	for n := 0; len(lacking()) > 0 && (n < 40 || n < 80 && copying()); n++ {
		for range 100 {
			s.step(false)
		}
	}
	for _, id := range lacking() {
		require.Equal(s.t, impossible, s.c.copier.offload(id), "an object was never copied to a disk")
	}
	s.calm = false
}
