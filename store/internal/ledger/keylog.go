package ledger

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/serry-project/serry/store/internal/journal"
)

const (
	// minLogRoom is the minimum number of keys that a log can take between two rebuilds.
	minLogRoom = 16 << 10
	// maxLogRecords is how many records of added keys a log may have before it is rebuilt.
	maxLogRecords = 1024
	// pinMark is logged like the hash of a key, and says that the owner has got a hard pin since the rebuild.
	pinMark = 0x9e3779b97f4a7c15
)

// keyLog records the keys in all segments of one owner that has a disk. It answers two questions that the keys of a single segment cannot:
// which keys the owner may still save to a disk that has left, and which keys a disk held when the master crashed.
//
// It is a Bloom filter, so keys are only added until it is rebuilt from the master's index. The journal stores the filter as it was built,
// and the keys that were added since. That copy lacks the last keys before a crash, so a new master may use it only where a missing key
// makes it drop the piece (see overflow.go).
type keyLog struct {
	prefix  string   // the prefix of its records' names
	records []string // the names of its records in the journal
	added   int      // how many of those records hold added keys

	filter     Filter // nil if nothing is known
	complete   bool   // filter and recent cover every key of the owner's mounted segments, and of its memory that has left
	loaded     bool   // the journal had a whole filter when this master started
	recent     []uint64
	used, room int // how many keys were added since the rebuild, and how many more the filter was sized for

	building     Filter // the new filter during a rebuild, and otherwise nil
	buildingRoom int

	followers []*follower
}

// follower is a disk that has left while its owner's memory was still in the pool. The owner may yet save that memory to it, so the owner's
// new keys are also added to the disk's filter, up to room keys.
type follower struct {
	disk    *Segment
	room    int
	changed bool // its filter has changed since it was last written to the journal
}

func logPrefix(owner []byte) string { return fmt.Sprintf("%s%016x/", keysPrefix, xxhash.Sum64(owner)) }

// joinLog attaches a segment that begins to mount to its owner's log. The owner's first disk creates the log.
func (l *Ledger) joinLog(s *Segment) {
	if s.log != nil {
		s.log.followers = slices.DeleteFunc(s.log.followers, func(f *follower) bool { return f.disk == s })
	}
	prefix := logPrefix(s.Owner)
	if l.logs[prefix] == nil && s.Disk {
		l.logs[prefix] = &keyLog{prefix: prefix}
		for _, memory := range l.segments {
			if memory.SavesTo(s) {
				memory.log = l.logs[prefix]
			}
		}
	}
	s.log = l.logs[prefix]
	s.log.invalidate()
}

// invalidate marks the log as incomplete, and cancels a rebuild. A mount needs that, because its keys are not logged one by one. k may be
// nil.
func (k *keyLog) invalidate() {
	if k != nil {
		k.complete, k.building = false, nil
	}
}

// LogKey records that a segment is getting a piece of a key.
func (s *Segment) LogKey(hash uint64) {
	if s.log != nil {
		s.log.recent = append(s.log.recent, hash)
	}
}

// LogPin records that a segment is getting a hard-pinned piece. The first one is written without delay.
func (l *Ledger) LogPin(s *Segment) {
	if k := s.log; k != nil && (k.filter == nil || !k.filter.contains(pinMark)) {
		s.LogKey(pinMark)
		l.flush(k)
	}
}

// FlushKeys queues journal changes for the keys that LogKey has recorded, and deletes the logs that no disk needs.
func (l *Ledger) FlushKeys() {
	needed := map[*keyLog]bool{}
	for _, s := range l.segments {
		needed[s.log] = needed[s.log] || s.Disk
	}
	for _, s := range l.segments {
		if !needed[s.log] {
			s.log = nil
		}
	}
	for _, k := range l.sortedLogs() {
		if needed[k] {
			l.flush(k)
		} else {
			l.deleteRecords(k.records)
			delete(l.logs, k.prefix)
		}
	}
}

// sortedLogs returns the logs in a fixed order, so that the journal changes are deterministic and a simulation is repeatable.
func (l *Ledger) sortedLogs() (logs []*keyLog) {
	for _, prefix := range slices.Sorted(maps.Keys(l.logs)) {
		logs = append(logs, l.logs[prefix])
	}
	return logs
}

func (l *Ledger) flush(k *keyLog) {
	var fresh []byte
	if k.filter == nil && len(k.recent) > 0 {
		k.filter, k.room = NewFilter(minLogRoom), minLogRoom
	}
	for _, hash := range k.recent {
		if k.building != nil {
			k.building.Add(hash)
		}
		if !k.filter.contains(hash) {
			k.filter.Add(hash)
			k.used, fresh = k.used+1, binary.LittleEndian.AppendUint64(fresh, hash)
		}
		for _, f := range k.followers {
			if f.room > 0 && !f.disk.filter.contains(hash) {
				f.disk.filter.Add(hash)
				f.room, f.changed = f.room-1, true
			}
		}
	}
	k.recent = nil
	for part := range slices.Chunk(fresh, journal.MaxValue) {
		name := fmt.Sprintf("%s%016x", k.prefix, l.NextVersion())
		l.changes, k.records, k.added = append(l.changes, journal.Change{Name: name, Value: part}), append(k.records, name), k.added+1
	}
}

// MayBeSavedTo reports whether the owner of a disk has memory that it may still save to that disk without a master.
func (l *Ledger) MayBeSavedTo(disk *Segment) bool {
	for _, s := range l.segments {
		if s.SavesTo(disk) {
			return true
		}
	}
	return false
}

// OwnerFilter returns the filter to pass to Left for a disk for which MayBeSavedTo is true. It has all keys of the disk's owner, or is nil
// if they are not known.
func (l *Ledger) OwnerFilter(disk *Segment) Filter {
	k := disk.log
	l.flush(k)
	if !k.complete || k.used > 2*k.room {
		return nil
	}
	k.followers = append(k.followers, &follower{disk: disk, room: max(k.room-k.used, k.room/2)})
	return slices.Clone(k.filter)
}

// writeFollowers stores the filters of the disks to which an owner may now save its memory.
func (l *Ledger) writeFollowers(k *keyLog) {
	l.flush(k)
	for _, f := range k.followers {
		if f.changed && l.segments[f.disk.ID] == f.disk {
			l.writeFilter(f.disk)
		}
		f.changed = false
	}
}

// BeginRebuild starts to rebuild the logs that need it, and reports whether there are any. pieces must return the number of pieces in a
// mounted segment. The caller then passes the key of every piece in its index to Rebuild, and calls EndRebuild. Other calls may come in
// between.
func (l *Ledger) BeginRebuild(pieces func(*Segment) int) bool {
	keys, due := map[*keyLog]int{}, false
	for _, s := range l.segments {
		if k := s.log; k != nil && !s.absent && (!k.complete || k.used > k.room/2 || k.added > maxLogRecords/2) {
			keys[k] += pieces(s) // one pass over the index also serves the logs that would soon need another
		}
	}
	for _, s := range l.absent {
		if s.reliesOnLog() {
			delete(keys, s.log)
		}
	}
	for k := range keys {
		due = due || !k.complete || k.used > k.room || k.added > maxLogRecords
	}
	if !due {
		return false
	}
	for k, n := range keys {
		k.buildingRoom = max(n/2, minLogRoom)
		k.building = NewFilter(n + k.buildingRoom/2)
	}
	return true
}

// reliesOnLog reports whether the keys of an absent segment must stay in its owner's log, although the index lacks them.
func (s *Segment) reliesOnLog() bool { return !s.Disk || s.filter == nil }

// Rebuilding reports whether Rebuild needs the keys of a segment.
func (s *Segment) Rebuilding() bool { return s.log != nil && s.log.building != nil }

// Rebuild adds a key to the log that is being rebuilt. Call it only while Rebuilding is true.
func (s *Segment) Rebuild(hash uint64) { s.log.building.Add(hash) }

// EndRebuild replaces the logs with the rebuilt ones. It writes the new records before it deletes the old, so that a crash leaves a whole
// log.
func (l *Ledger) EndRebuild() {
	for _, k := range l.sortedLogs() {
		if k.building == nil {
			continue
		}
		l.flush(k)
		old := k.records
		k.filter, k.building, k.complete, k.used, k.room, k.added = k.building, nil, true, 0, k.buildingRoom, 0
		k.records = l.writeParts(fmt.Sprintf("%s%016x", k.prefix, l.NextVersion()), k.filter)
		l.deleteRecords(old)
	}
}

// loadLogs restores the logs from the journal's records. Each log is its last whole filter plus all its added keys. names must be sorted.
func (l *Ledger) loadLogs(names []string, records map[string][]byte) {
	prefixBytes, serialBytes := len(logPrefix(nil)), 16
	for _, name := range names {
		if len(name) < prefixBytes+serialBytes || name[:len(keysPrefix)] != keysPrefix {
			continue
		}
		k := l.logs[name[:prefixBytes]]
		if k == nil {
			k = &keyLog{prefix: name[:prefixBytes], room: minLogRoom}
			l.logs[k.prefix] = k
		}
		k.records = append(k.records, name)
		if _, filter, _ := joinParts(name, records); filter != nil {
			k.filter, k.loaded = filter, true
		}
	}
	for _, k := range l.logs {
		added := slices.DeleteFunc(slices.Clone(k.records), func(name string) bool { return len(name) != prefixBytes+serialBytes })
		if k.filter == nil {
			k.filter = NewFilter(minLogRoom)
		}
		for _, name := range added {
			for rest := records[name]; len(rest) >= 8; rest = rest[8:] {
				k.filter.Add(binary.LittleEndian.Uint64(rest))
			}
		}
	}
	for _, s := range l.segments {
		s.log = l.logs[logPrefix(s.Owner)]
	}
}
