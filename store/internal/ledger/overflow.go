package ledger

import (
	"fmt"
	"slices"
	"time"
)

// After a crash, the master does not know exactly which keys an absent segment has, so every put leaves a tombstone. This file bounds
// their number without giving up a disk.

// unknown reports whether an absent segment needs a tombstone for every key.
func (l *Ledger) unknown(s *Segment) bool { return s.filter == nil || s.bound > l.revisions.durable }

// bind gives a disk whose keys are unknown the filter of its owner's log. The log may lack the last keys before a crash. That is safe,
// because a piece outside a segment's filter is dropped when the segment returns. The current master keeps such a piece if it has seen no
// change of its key.
func (l *Ledger) bind(disk *Segment) {
	disk.filter = NewFilter(0)
	if disk.log != nil && disk.log.filter != nil {
		disk.filter = slices.Clone(disk.log.filter)
	}
	l.writeFilter(disk)
	disk.bound = l.NextVersion()
	if l.changed == nil {
		l.changed = NewFilter(4 * l.MaxTombstones) // 16 MiB; 1% false positives after 12 million changes
	}
	for hash := range l.tombstones.byHash {
		l.changed.Add(hash)
	}
}

// bindTime is how long a new master waits for a disk before it goes by the log of the disk's owner.
const bindTime = 10 * time.Second

// bindLateDisks ends the tombstones for the disks that have not returned after a crash. Another restart
// of the master then loses the keys that their logs lack. So if those may include hard pins, a disk keeps
// its tombstones up to their limit.
func (l *Ledger) bindLateDisks(away func(*Segment) bool) {
	for _, s := range l.Absent() {
		late := s.Disk && s.since == 0 && away(s)
		logged := s.log != nil && s.log.loaded && !s.log.filter.contains(pinMark)
		if late && logged && s.filter == nil {
			l.bind(s)
		}
	}
}

// NoteChange records a put or a removal of a key, whether or not it leaves a tombstone.
func (l *Ledger) NoteChange(hash uint64) {
	if l.changed != nil {
		l.changed.Add(hash)
	}
}

// Covers reports whether the ledger knows all changes of a key that a mounting segment has missed. If not, the piece must be dropped. A
// memory segment's filter has all its keys, so Covers skips that lookup, which would take a quarter of a recovery's time.
func (l *Ledger) Covers(s *Segment, hash uint64) bool {
	return !s.Disk || s.filter.contains(hash) || s.bound != 0 && !l.changed.contains(hash)
}

// limitTombstones keeps the number of tombstones within its limit. It deletes those that no segment needs, and gives a filter to each disk whose keys
// are unknown. It returns the segments that must be given up: memory whose keys are unknown, or else the segment that has missed the most
// changes of its own keys.
func (l *Ledger) limitTombstones(away func(*Segment) bool) (expired []Expired) {
	if !slices.ContainsFunc(l.absent, func(s *Segment) bool { return s.bound != 0 }) {
		l.changed = nil
	}
	l.compactAbove = max(l.MaxTombstones, min(l.compactAbove, l.tombstones.count+l.MaxTombstones/4))
	if l.tombstones.count <= l.compactAbove {
		return nil
	}
	reason, waiting := fmt.Sprintf("it has missed more than %d removals", l.MaxTombstones), false
	for _, s := range l.absent {
		if !l.unknown(s) || !away(s) || l.tombstones.after(s.clean) <= l.MaxTombstones {
			continue
		}
		waiting = true
		switch {
		case l.segments[s.ID] != s || s.filter != nil: // already forgotten or given a filter, but that is not durable yet
		case s.Disk:
			l.bind(s)
		default:
			expired = append(expired, Expired{s, reason})
		}
	}
	if waiting {
		return expired
	}
	needed, worst := l.compactTombstones()
	l.compactAbove = l.tombstones.count + l.MaxTombstones/4
	if needed > l.MaxTombstones && l.segments[worst.ID] == worst && away(worst) {
		expired = append(expired, Expired{worst, reason})
	}
	return expired
}

// compactTombstones deletes the tombstones that only segments with a filter have missed, and whose keys are in none of those filters. It
// returns how many remain for those segments, and the segment that needs the most.
func (l *Ledger) compactTombstones() (needed int, worst *Segment) {
	floor := l.next
	for _, s := range l.segments {
		if !s.absent {
			floor = min(floor, s.clean)
		}
	}
	for _, s := range l.absent {
		if l.unknown(s) {
			floor = min(floor, s.clean)
		}
	}
	known := slices.DeleteFunc(slices.Clone(l.absent), l.unknown)
	missed := make([]int, len(known))
	l.changes = l.tombstones.compact(l.changes, floor, func(hash uint64) (keep bool) {
		for i, s := range known {
			if s.filter.contains(hash) {
				missed[i], keep = missed[i]+1, true
			}
		}
		if keep {
			needed++
		}
		return keep
	})
	if needed > 0 {
		worst = known[slices.Index(missed, slices.Max(missed))]
	}
	return needed, worst
}
