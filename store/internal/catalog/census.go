package catalog

import "iter"

// census summarizes where the replicas of one stripe are. Draining segments count only for readable and source.
type census struct {
	stripe         uint32
	taken          []int      // the memory segments that have the stripe or are fetching it, as indices into placer.views
	live           int        // how many of those have a readable replica
	answering      int        // how many of the live ones have an owner that is not slow
	onDisk, toDisk bool       // some disk has the stripe; some disk is fetching it
	devices        []*segment // the block devices that have the stripe or are fetching it
	readable       bool       // an owner that is not slow has the stripe, in memory or on a disk
	source         *Owner     // an owner that has the stripe in memory, or nil
}

// censuses yields the census of each stripe that has a replica, in one pass. The caller may add replicas to the current stripe.
func (c *Catalog) censuses(o *object) iter.Seq[census] {
	return func(yield func(census) bool) {
		for rid := o.replicas; rid != 0; {
			var n census
			n, rid = c.censusFrom(rid, c.replicas.At(rid).index)
			if !yield(n) {
				return
			}
		}
	}
}

func (c *Catalog) census(o *object, stripe uint32) census {
	n, _ := c.censusFrom(o.replicas, stripe)
	return n
}

// censusFrom takes the census of a stripe, walking the object's replicas from rid. It also returns the first replica of a later stripe, or
// 0.
func (c *Catalog) censusFrom(rid ref, stripe uint32) (n census, next ref) {
	for n.stripe = stripe; rid != 0 && c.replicas.At(rid).index <= stripe; rid = c.replicas.At(rid).next {
		if r := c.replicas.At(rid); r.index == stripe && (r.state == live || r.state == filling) {
			s := c.segmentOf(r)
			doubtful := r.extra && s.owner.slow // a drain must not take it for a finished copy
			n.add(s, r.state == live && !doubtful)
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
	n.taken = append(n.taken, s.view)
	if live {
		n.live++
	}
	if live && !s.owner.slow {
		n.answering++
	}
}
