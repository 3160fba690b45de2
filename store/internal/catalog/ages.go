package catalog

import "time"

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

// keepAge moves the copy that a drain has made from the front of its lists to where its last use puts it.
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
	if !s.Disk {
		c.sortIn(&c.tenants[o.tenant].lists[o.list()], byTenant, rid)
	}
}

// sortIn moves the first replica of a list behind those that were used later. A drain goes from new to old, so the search begins where
// the last one has ended, and is short. If it reaches its bound, the place is approximate, and the next search goes on from there.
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
		} else if x.usedAt(at) < used { // at is not 0, because the first was used later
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
