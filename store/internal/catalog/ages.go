package catalog

import (
	"cmp"
	"slices"
	"time"
)

// maxCheckpoints bounds the memory of ages.
const maxCheckpoints = 4096

// ages estimates from an object's version when it was put. Owners do not know an object's last use, so the master uses this estimate for
// the objects that they report.
type ages struct {
	checkpoints []checkpoint // oldest first; the first is the master's start
}

// checkpoint records that all versions above version were handed out after the time at.
type checkpoint struct {
	version uint64
	at      time.Duration
}

// note adds at most one checkpoint a second. When there are too many, it drops every other one.
func (a *ages) note(version uint64, now time.Duration) {
	if n := len(a.checkpoints); n > 0 && now-a.checkpoints[n-1].at < time.Second {
		return
	}
	if len(a.checkpoints) == maxCheckpoints {
		for i := range maxCheckpoints / 2 {
			a.checkpoints[i] = a.checkpoints[2*i]
		}
		a.checkpoints = a.checkpoints[:maxCheckpoints/2]
	}
	a.checkpoints = append(a.checkpoints, checkpoint{version, now})
}

// of returns the estimated time at which a version was put. It is negative for the versions of earlier masters.
func (a *ages) of(version uint64) time.Duration {
	i := 0
	if version > a.checkpoints[0].version {
		i, _ = slices.BinarySearchFunc(a.checkpoints, version, func(c checkpoint, v uint64) int { return cmp.Compare(c.version, v) })
		i--
	}
	return a.checkpoints[i].at + time.Duration(version-a.checkpoints[i].version)
}

// sortLists orders the replicas of a segment or a tenant by their last use.
func (x *index) sortLists(lists *[pins]list, which int) {
	type entry struct {
		used time.Duration
		rid  ref
	}
	for i := range lists {
		l := &lists[i]
		entries := make([]entry, 0, l.len)
		for rid := l.tail; rid != 0; rid = x.replicas.At(rid).links[which].prev {
			entries = append(entries, entry{x.usedAt(rid), rid})
		}
		slices.SortFunc(entries, func(a, b entry) int {
			if a.used != b.used {
				return cmp.Compare(a.used, b.used)
			}
			return cmp.Compare(a.rid, b.rid)
		})
		*l = list{}
		for _, e := range entries {
			x.push(l, which, e.rid)
		}
	}
}

// maxAgeSteps bounds the search for the place of one replica in a list.
const maxAgeSteps = 1024

func (x *index) usedAt(rid ref) time.Duration { return x.objects.At(x.replicas.At(rid).object).used }

// after returns the replica that follows another in a list, or for 0 the first.
func (x *index) after(l *list, which int, rid ref) ref {
	if rid == 0 {
		return l.head
	}
	return x.replicas.At(rid).links[which].next
}

// keepAge moves a copy that a drain has made from the front of its LRU lists to the position of its last use, so that it does not look new.
func (c *Catalog) keepAge(rid ref) {
	r := c.replicas.At(rid)
	s, o, drained := c.segmentOf(r), c.objects.At(r.object), false
	for _, source := range c.replicasOf(o) {
		drained = drained || c.segmentOf(source).draining > 0
	}
	if !drained || s.draining > 0 {
		return
	}
	c.sortIn(&s.lists[o.list()], bySegment, rid)
	if t := c.tenants[o.tenant]; !s.Disk && !t.unsorted {
		c.sortIn(&t.lists[o.list()], byTenant, rid)
	}
}

// sortIn moves rid, the first replica of a list, behind those that were used later. A drain goes from new to old, so the search begins
// where the last one ended, and is short. After maxAgeSteps it accepts an approximate position, and the next search goes on from there.
func (x *index) sortIn(l *list, which int, rid ref) {
	used := x.usedAt(rid)
	if next := x.after(l, which, rid); next == 0 || x.usedAt(next) <= used {
		return
	}
	x.unlink(l, which, rid)
	at := l.cursor
	if x.usedAt(l.tail) > used {
		at = l.tail
	}
	for range maxAgeSteps {
		if next := x.after(l, which, at); next != 0 && x.usedAt(next) > used {
			at = next
		} else if x.usedAt(at) < used { // at is not 0, because the list's first replica was used later
			at = x.replicas.At(at).links[which].prev
		} else {
			break
		}
	}
	next := x.after(l, which, at)
	x.replicas.At(rid).links[which], x.replicas.At(at).links[which].next = links{prev: at, next: next}, rid
	if next == 0 {
		l.tail = rid
	} else {
		x.replicas.At(next).links[which].prev = rid
	}
	l.len, l.cursor = l.len+1, rid
}
