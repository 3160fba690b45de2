// Package ledger holds what a master must remember across restarts, so that a removed or replaced value never returns: the segments that
// may hold pieces, and the removals that some of them have missed. It does no I/O: the caller writes its changes to a journal.
//
// A removal needs no record if every segment that might hold the key confirms it. Otherwise it leaves a tombstone, which is kept until all
// segments have caught up. A removal by pattern (a wipe) is kept in the same way. An absent segment needs tombstones only for the keys in
// its filter, and its other pieces are dropped when it returns. To meet a limit, the ledger gives up a segment rather than drop a record
// that the segment needs. A segment that the ledger does not know is emptied when it returns.
//
// # When the master writes
//
// A removal or replacement returns when all owners of the old value have dropped it. If one takes more than 250 ms
// or is away, the master writes a tombstone instead. It knows which keys a segment had when it left, so other keys
// cost nothing. A master that is stopped with SIGTERM or Close records that for all segments.
//
// After a crash, the next master does not know exactly what an absent segment holds, so every put waits for a write
// of the state. For a disk that ends after 10 s, or after 1,048,576 puts if its owner has recently taken hard pins.
// The master then goes by a log of the owner's keys, which lacks at most the last second before the crash. Objects
// of that second are kept too, unless the master restarts again or tens of millions of keys change before the disk
// returns.
//
// # Limits on missed removals
//
// After a crash, every put counts as a missed removal for absent memory. A distinct pattern counts with its
// length, that of its tenant and 64 bytes.
//
// # Space
//
// The logs of keys take up to 9 bytes for each key of an owner with a disk, and the record of a stop 4 bytes for
// each copy, and again for each disk of the owner of its memory.
//
// # Contents and revisions
//
// The state has the pool's ID, its segments, the quotas, the removals that a segment has missed, and hashes of the
// keys that an absent segment may hold. A master knows that its state is an older copy when an owner names a revision
// or a version that the copy never had. It knows that a disk is an older copy when it has a later revision of that
// disk.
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

// An absent segment is given up after its retention time, or when it has missed more tombstones or wipes than these limits allow.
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

// KeyHash returns the hash that stands for a key in tombstones and filters. tenant is a TenantHash.
func KeyHash(tenant uint64, key []byte) uint64 { return xxhash.Sum64(key) ^ tenant }

// Segment is the ledger's record of a segment that may hold pieces.
type Segment struct {
	ID protocol.ID
	protocol.MountInfo
	Owner []byte // an encoded endpoint.Address
	Path  string // the path of a disk, if its owner has reported it

	absent bool          // it is away or mounting, so the master's index lacks some of its pieces
	since  time.Duration // when it left
	filter Filter        // the keys that it may hold while it is absent; nil if they are unknown
	stored []string      // the names of that filter's records in the journal
	bound  uint64        // if not 0, filter comes from the owner's log, and is valid once this revision is durable
	log    *keyLog       // its owner's log; nil if the owner has no disk
	clean  uint64        // it has applied all removals up to this stamp

	revision  uint64 // the last revision that a disk has confirmed storing
	firstWipe uint64 // it has missed the stored wipes from this version on; 0 if none
}

// Ledger is the durable state of one pool. Its methods queue journal changes, which Changes returns. It is not safe for concurrent use.
type Ledger struct {
	Pool   protocol.ID
	Quotas map[string]int64 // by tenant; change it only through SetQuota

	MaxTombstones int // the most tombstones that a segment may miss; tests lower it

	next, reserved uint64 // the last version handed out, and the bound on versions that the journal stores
	segments       map[protocol.ID]*Segment
	absent         []*Segment // includes forgotten segments, until their deletion is durable
	tombstones     tombstones
	compactAbove   int                // the number of tombstones above which the next compaction is tried
	changed        Filter             // the keys that the segments with bound != 0 may have missed changes of; nil if there are none
	logs           map[string]*keyLog // keyed by keyLog.prefix
	wipes          wipes
	revisions      revisions

	changes            []journal.Change
	forgotten, writing []*Segment
}

// NextVersion returns a number above all earlier ones of the pool.
func (l *Ledger) NextVersion() uint64 {
	l.next++
	if l.reserved-l.next < versionBlock/2 {
		l.reserved += versionBlock
		l.writePool()
	}
	return l.next
}

// Stamp returns the last version handed out, which marks the current point in the order of removals (see CaughtUp).
func (l *Ledger) Stamp() uint64 { return l.next }

// SetQuota stores a quota, or with 0 removes it.
func (l *Ledger) SetQuota(tenant string, quota int64) {
	l.Quotas[tenant] = quota
	if quota == 0 {
		delete(l.Quotas, tenant)
	}
	l.writeQuota(tenant, quota)
}

// Absent returns the segments that are away or mounting.
func (l *Ledger) Absent() []*Segment {
	return slices.DeleteFunc(slices.Clone(l.absent), func(s *Segment) bool { return l.segments[s.ID] != s })
}

// Admit records that a segment begins to mount. pool is the pool that it has belonged to, or zero. Admit returns nil if the segment must be
// emptied and mounted under a new ID. Nothing may be put into the segment until the changes are durable.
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

// SavesTo reports whether s is memory that may be saved to disk. Their common owner does that if it stops while there is no master.
func (s *Segment) SavesTo(disk *Segment) bool {
	return !s.Disk && disk.Disk && bytes.Equal(s.Owner, disk.Owner)
}

// inherit makes disk s need the tombstones that memory has missed, if that memory may have been saved to s. Call it before anything that
// ends the link between the two. Wipes need no such step, because they are recorded for both from the start.
func (s *Segment) inherit(memory *Segment) {
	if memory.SavesTo(s) {
		s.clean = min(s.clean, memory.clean)
	}
}

// FilterStored reports whether the journal has a filter for the segment. Mounted deletes that filter, so the owner must first have
// confirmed that it dropped the pieces outside the filter. Nothing may be put into the segment until the deletion is durable.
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

// Left records that a segment is away. filter has its keys, or is nil if they are unknown. A segment that was still mounting keeps its old
// filter. wipes are the running wipes, which the segment misses.
func (l *Ledger) Left(s *Segment, filter Filter, wipes []Wipe, now time.Duration) {
	s.since = now
	if !s.absent {
		s.absent, s.filter, l.absent = true, filter, append(l.absent, s)
	}
	if s.Disk && !s.FilterStored() { // a filter for memory is not worth storing: it soon returns or is proved gone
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
	s.filter = filter
	if s.Disk && l.segments[s.ID] == s {
		l.writeFilter(s)
	}
}

// Stop stores the filters of the mounted segments for the next master. A disk's filter must include the keys in its owner's memory. Only
// Changes may be called afterwards.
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

// Forget gives up a segment. Removals still leave tombstones for it until that is durable, unless gone says that it can never return.
func (l *Ledger) Forget(s *Segment, gone bool) {
	if l.segments[s.ID] != s {
		return
	}
	for _, disk := range l.segments {
		disk.inherit(s)
	}
	delete(l.segments, s.ID)
	l.changes = append(l.changes, journal.Change{Name: segmentPrefix + s.ID.String()})
	l.deleteFilter(s) // after the segment's record, or a crash could leave a segment that accepts any piece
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

// AddTombstone adds a tombstone that removes all versions of a key below version.
func (l *Ledger) AddTombstone(hash, version uint64) { l.tombstones.add(hash, version, l.NextVersion()) }

// Tombstones returns the number of tombstones.
func (l *Ledger) Tombstones() int { return l.tombstones.count }

// AddWipe records a wipe for all absent segments.
func (l *Ledger) AddWipe(w Wipe) {
	for _, s := range l.Absent() {
		l.addWipe(s, w)
	}
}

func (l *Ledger) addWipe(s *Segment, w Wipe) {
	_ = l.storeWipe(wipeKey{tenant: w.Tenant, pattern: w.Pattern.String()}, w.Version, true) // cannot fail, because the pattern has compiled
	for _, missing := range l.segments {
		if (missing == s || s.SavesTo(missing)) && (missing.firstWipe == 0 || w.Version < missing.firstWipe) {
			missing.firstWipe = w.Version
			l.writeSegment(missing)
		}
	}
}

// Lagging reports whether a wipe must be written to the journal, because some segment is absent or has yet to apply a stored wipe.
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

// Collect drops the tombstones and wipes that no segment needs. It returns the absent segments that should be given up, considering only
// those for which away returns true.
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
	if now >= bindTime {
		l.bindLateDisks(away)
	}
	expired = l.limitTombstones(away)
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

// collectWipes drops the wipes that no segment has missed, and returns the version of the oldest one that remains.
func (l *Ledger) collectWipes() (first uint64) {
	first = math.MaxUint64
	if l.wipes.bytes == 0 {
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

// Changes returns the changes that must be written to the journal. The caller must call Written before it calls Changes again.
func (l *Ledger) Changes() []journal.Change {
	var changes []journal.Change
	if l.Dirty() {
		revision := l.NextVersion()
		changes = l.revisions.seal(l.tombstones.encodeDirty(l.changes), revision)
	}
	l.changes, l.writing, l.forgotten = nil, append(l.writing, l.forgotten...), nil
	return changes
}

// Written records the result of writing changes to the journal. After an error, the next call of Changes returns them again.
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
