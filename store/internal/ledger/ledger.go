// Package ledger is what a master must remember across restarts, so that a removed or replaced value never returns: the segments
// that may hold pieces, and the removals that some of them have missed. It does no I/O: its owner writes its changes to a journal.
//
// A removal needs no record if every segment that might hold the key confirms it. Otherwise it leaves a tombstone, which is kept until
// all segments have caught up, and so is a removal by pattern (a wipe). An absent segment needs tombstones only for the keys in its
// filter, and its other pieces are dropped when it returns. No record that a segment needs is dropped to meet a limit: the segment is
// given up instead. A segment that the ledger does not know is emptied when it returns.
package ledger

import (
	"bytes"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/protocol"
)

// A segment that is absent is given up after these times, or when it has missed too much.
const (
	MemoryRetention = 10 * time.Minute
	DiskRetention   = 7 * 24 * time.Hour
	maxTombstones   = 1 << 20
	MaxWipeBytes    = 32 << 20
)

// versionBlock is how many versions are reserved at a time. A new master starts beyond all that were reserved.
const versionBlock = 1 << 36

// TenantHash returns the seed of a tenant's key hashes.
func TenantHash(name []byte) uint64 { return xxhash.Sum64(name) }

// KeyHash names a key in tombstones and filters.
func KeyHash(tenant uint64, key []byte) uint64 { return xxhash.Sum64(key) ^ tenant }

// Segment is a segment that may hold pieces.
type Segment struct {
	ID protocol.ID
	protocol.MountInfo
	Owner []byte // an encoded endpoint.Address
	Path  string // of a disk, if its owner has told it

	absent bool          // not all of its pieces are in the master's index
	since  time.Duration // when it left
	filter Filter        // of the keys that it may hold while it is absent
	stored []string      // records of that filter
	bound  uint64        // unless 0, bind has made that filter, which counts once this revision is durable
	log    *keyLog       // of its owner; nil if that has no disk
	clean  uint64        // it has applied all removals up to this stamp

	revision  uint64 // that a disk has confirmed
	firstWipe uint64 // it has missed the stored wipes from this version on; 0 if none
}

// Ledger is the state of one pool.
type Ledger struct {
	Pool   protocol.ID
	Quotas map[string]int64 // read only

	MaxTombstones int // that a segment may miss; tests lower it

	next, reserved uint64 // versions
	segments       map[protocol.ID]*Segment
	absent         []*Segment // also those that were forgotten, until that is durable
	tombstones     tombstones
	shedAbove      int                // the number of tombstones from which shed looks at them again
	changed        Filter             // the keys that have changed since the segments left that are bound; nil without any
	logs           map[string]*keyLog // by prefix
	wipes          wipes
	revisions      revisions

	changes            []journal.Change
	forgotten, writing []*Segment
}

// NextVersion returns a number above all earlier ones of the pool.
func (l *Ledger) NextVersion() uint64 {
	if l.next++; l.reserved-l.next < versionBlock/2 {
		l.reserved += versionBlock
		l.writePool()
	}
	return l.next
}

// Stamp names the present for CaughtUp.
func (l *Ledger) Stamp() uint64 { return l.next }

// SetQuota stores a quota, or with 0 removes it.
func (l *Ledger) SetQuota(tenant string, quota int64) {
	if l.Quotas[tenant] = quota; quota == 0 {
		delete(l.Quotas, tenant)
	}
	l.writeQuota(tenant, quota)
}

// Absent returns the segments that are away or mounting.
func (l *Ledger) Absent() []*Segment {
	return slices.DeleteFunc(slices.Clone(l.absent), func(s *Segment) bool { return l.segments[s.ID] != s })
}

// Admit records that a segment begins to mount. pool is the one that it has belonged to, or zero. It returns nil if the segment must
// start anew. Nothing may be put into the segment until the changes are durable.
func (l *Ledger) Admit(id, pool protocol.ID, info protocol.MountInfo, owner []byte) *Segment {
	s := l.segments[id]
	if pool != (protocol.ID{}) && (pool != l.Pool || s == nil) {
		return nil
	}
	if s == nil {
		s = &Segment{ID: id, absent: true, filter: NewFilter(0), clean: l.next}
		l.segments[id], l.absent = s, append(l.absent, s)
	}
	for _, memory := range l.absent {
		s.inherit(memory)
	}
	s.MountInfo, s.Owner = info, owner
	l.joinLog(s)
	l.writeSegment(s)
	return s
}

// SetPath records the path of a disk.
func (l *Ledger) SetPath(s *Segment, path string) {
	if s.Path != path {
		s.Path = path
		l.writeSegment(s)
	}
}

// SavesTo reports whether a segment is memory whose owner may write it to a disk, which it does if it stops while there is no master.
func (s *Segment) SavesTo(disk *Segment) bool {
	return !s.Disk && disk.Disk && bytes.Equal(s.Owner, disk.Owner)
}

// inherit keeps the tombstones that memory has missed for a disk to which it may have been saved. It precedes whatever ends the link
// between the two. Wipes are recorded for both from the start.
func (s *Segment) inherit(memory *Segment) {
	if memory.SavesTo(s) {
		s.clean = min(s.clean, memory.clean)
	}
}

// FilterStored reports whether the journal has a filter of a segment. Mounted deletes it, so the owner must first have confirmed the
// drops of the pieces that are not in it. Nothing may be put into the segment until that deletion is durable.
func (s *Segment) FilterStored() bool { return len(s.stored) > 0 }

// Mounted records that all pieces of a segment have been reported.
func (l *Ledger) Mounted(s *Segment) {
	s.absent, s.filter, s.bound = false, nil, 0
	s.log.invalidate()
	l.deleteFilter(s)
	l.absent = slices.DeleteFunc(l.absent, func(other *Segment) bool { return other == s })
}

// CaughtUp records that a mounted segment has applied all removals that came before a stamp.
func (l *Ledger) CaughtUp(s *Segment, stamp uint64) {
	s.clean = stamp
	if s.firstWipe != 0 && !l.savesMissedWipes(s) {
		s.firstWipe = 0
		l.writeSegment(s)
	}
}

// savesMissedWipes reports whether memory that has missed a wipe may be saved to a disk.
func (l *Ledger) savesMissedWipes(disk *Segment) bool {
	for _, s := range l.segments {
		if s.firstWipe != 0 && s.SavesTo(disk) {
			return true
		}
	}
	return false
}

// Left records that a segment is away. The filter has its keys, unless it was still mounting. It misses the given wipes.
func (l *Ledger) Left(s *Segment, filter Filter, wipes []Wipe, now time.Duration) {
	if s.since = now; !s.absent {
		s.absent, s.filter, l.absent = true, filter, append(l.absent, s)
	}
	if s.Disk && !s.FilterStored() { // memory is soon proved gone, or returns
		l.writeFilter(s)
	}
	if s.log != nil && s.reliesOnLog() {
		s.log.building = nil
		l.writeFollowers(s.log)
	}
	for _, w := range wipes {
		l.addWipe(s, w)
	}
}

// Narrow sets the filter of a segment that has left without one, and has not begun to mount since.
func (l *Ledger) Narrow(s *Segment, filter Filter) {
	if s.bound != 0 {
		return
	}
	if s.filter = filter; s.Disk && l.segments[s.ID] == s {
		l.writeFilter(s)
	}
}

// Stop stores the keys of the mounted segments for the next master. Those of a disk include those of its owner's memory. Only Changes
// may follow.
func (l *Ledger) Stop(filters map[*Segment]Filter) {
	for _, k := range l.sortedLogs() {
		l.writeFollowers(k)
	}
	for _, s := range slices.SortedFunc(maps.Keys(filters), func(a, b *Segment) int { return bytes.Compare(a.ID[:], b.ID[:]) }) {
		if !slices.ContainsFunc(l.absent, func(memory *Segment) bool { return memory.SavesTo(s) }) {
			s.filter = filters[s]
			l.writeFilter(s)
		}
	}
}

// Forget gives a segment up. If it is gone for certain, removals need not wait until that is durable.
func (l *Ledger) Forget(s *Segment, gone bool) {
	if l.segments[s.ID] != s {
		return
	}
	for _, disk := range l.segments {
		disk.inherit(s)
	}
	delete(l.segments, s.ID)
	l.changes = append(l.changes, journal.Change{Name: segmentPrefix + s.ID.String()})
	l.deleteFilter(s) // afterwards, because without it the segment's other pieces would be accepted
	s.log = nil
	if gone {
		l.Mounted(s)
	} else {
		l.forgotten = append(l.forgotten, s)
	}
}

// MayHold reports whether an absent segment may hold a key.
func (l *Ledger) MayHold(hash uint64) bool {
	for _, s := range l.absent {
		if l.unknown(s) || s.filter.contains(hash) {
			return true
		}
	}
	return false
}

// Bury leaves a tombstone for the versions of a key below one.
func (l *Ledger) Bury(hash, version uint64) { l.tombstones.add(hash, version, l.NextVersion()) }

// Tombstones returns their number.
func (l *Ledger) Tombstones() int { return l.tombstones.count }

// AddWipe records a wipe for all absent segments.
func (l *Ledger) AddWipe(w Wipe) {
	for _, s := range l.Absent() {
		l.addWipe(s, w)
	}
}

func (l *Ledger) addWipe(s *Segment, w Wipe) {
	_ = l.storeWipe(wipeKey{tenant: w.Tenant, pattern: w.Pattern.String()}, w.Version, true) // the pattern has been compiled
	for _, missing := range l.segments {
		if (missing == s || s.SavesTo(missing)) && (missing.firstWipe == 0 || w.Version < missing.firstWipe) {
			missing.firstWipe = w.Version
			l.writeSegment(missing)
		}
	}
}

// Lagging reports whether some segment may have to learn of a wipe from the journal.
func (l *Ledger) Lagging() bool { return len(l.absent) > 0 || l.wipes.bytes > 0 }

// Stale reports whether a piece that a mounting segment holds was removed or replaced while it was away.
func (l *Ledger) Stale(s *Segment, hash uint64, p *protocol.Piece) bool {
	return p.Version < l.tombstones.byHash[hash].version || l.wipes.match(s, p)
}

// Expired is an absent segment that should be given up.
type Expired struct {
	*Segment
	Reason string
}

// Collect drops the tombstones and wipes that no segment needs. It returns the absent segments that should be given up, of those for
// which away reports true.
func (l *Ledger) Collect(now time.Duration, away func(*Segment) bool) (expired []Expired) {
	if l.tombstones.count > 0 {
		floor := l.next
		for _, s := range l.segments {
			floor = min(floor, s.clean)
		}
		for _, serial := range l.tombstones.dropThrough(floor) {
			l.changes = append(l.changes, journal.Change{Name: tombstoneName(serial)})
		}
	}
	expired = l.shed(away)
	firstWipe := l.collectWipes()
	for _, s := range l.Absent() {
		retention := MemoryRetention
		if s.Disk {
			retention = DiskRetention
		}
		switch {
		case !away(s), slices.ContainsFunc(expired, func(e Expired) bool { return e.Segment == s }):
		case now-s.since > retention:
			expired = append(expired, Expired{s, fmt.Sprintf("it has been away for %v", retention)})
		case s.firstWipe == firstWipe && l.wipes.bytes > MaxWipeBytes:
			expired = append(expired, Expired{s, fmt.Sprintf("it has missed more than %d MiB of removals by pattern", MaxWipeBytes>>20)})
		}
	}
	return expired
}

// collectWipes drops the wipes below the first that a segment has missed, and returns the version of that one.
func (l *Ledger) collectWipes() (first uint64) {
	if first = math.MaxUint64; l.wipes.bytes == 0 {
		return first
	}
	for _, s := range l.segments {
		if s.firstWipe != 0 {
			first = min(first, s.firstWipe)
		}
	}
	for _, w := range l.wipes.dropBelow(first) {
		l.changes = append(l.changes, journal.Change{Name: w.name()})
	}
	return first
}

// Dirty reports whether there are changes to write.
func (l *Ledger) Dirty() bool {
	return len(l.changes) > 0 || l.tombstones.dirty() || l.revisions.wanted
}

// Changes returns what must be written. Written must follow before the next call.
func (l *Ledger) Changes() []journal.Change {
	var changes []journal.Change
	if l.Dirty() {
		revision := l.NextVersion()
		changes = l.revisions.seal(l.tombstones.encodeDirty(l.changes), revision)
	}
	l.changes, l.writing, l.forgotten = nil, append(l.writing, l.forgotten...), nil
	return changes
}

// Written takes the outcome of writing the changes. After an error, the next Changes has them again.
func (l *Ledger) Written(changes []journal.Change, err error) {
	if err != nil {
		l.changes = append(slices.DeleteFunc(changes, func(c journal.Change) bool { return c.Name == revisionName }), l.changes...)
		l.Revise()
		return
	}
	l.revisions.durable = max(l.revisions.durable, l.revisions.writing)
	for _, s := range l.writing {
		l.Mounted(s)
	}
	l.writing = nil
}
