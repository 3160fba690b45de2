package catalog

import "iter"

// census is the replicas of one stripe.
type census struct {
	stripe         uint32
	taken          []int      // memory segments that have it or are getting it, and stay in the pool
	live           int        // of those
	answering      int        // of the live ones: their owners are not slow
	onDisk, toDisk bool       // of the disks that stay in the pool
	devices        []*segment // block devices that have it or are getting it
	readable       bool       // an owner that is not slow has it, in either tier
	source         *Owner     // has it in memory
}

// censuses yields the census of each stripe that has a replica, in one pass. The caller may add replicas to the current stripe.
func (c *Catalog) censuses(o *object) iter.Seq[census] {
	return func(yield func(census) bool) {
		for rid := o.replicas; rid != 0; {
			var n census
			if n, rid = c.censusFrom(rid, c.replicas.At(rid).index); !yield(n) {
				return
			}
		}
	}
}

func (c *Catalog) census(o *object, stripe uint32) census {
	n, _ := c.censusFrom(o.replicas, stripe)
	return n
}

// censusFrom counts from a replica on, and returns the first one of a later stripe.
func (c *Catalog) censusFrom(rid ref, stripe uint32) (n census, next ref) {
	for n.stripe = stripe; rid != 0 && c.replicas.At(rid).index <= stripe; rid = c.replicas.At(rid).next {
		if r := c.replicas.At(rid); r.index == stripe && (r.state == live || r.state == filling) {
			n.add(c.segmentOf(r), r.state == live)
		}
	}
	return n, rid
}

func (n *census) add(s *segment, live bool) {
	if s.state == leaving {
		return
	}
	n.readable = n.readable || live && !s.owner.slow
	if live && !s.Disk {
		n.source = s.owner
	}
	if s.draining > 0 {
		return
	}
	if s.Disk {
		n.onDisk, n.toDisk = n.onDisk || live, n.toDisk || !live
		if s.Device {
			n.devices = append(n.devices, s)
		}
		return
	}
	if n.taken = append(n.taken, s.view); live {
		n.live++
	}
	if live && !s.owner.slow {
		n.answering++
	}
}
