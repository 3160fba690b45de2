package catalog

import (
	"iter"
	"time"

	"github.com/serry-project/serry/store/internal/place"
)

// An extra is a replica in memory beyond those that its object wants. Owners cannot tell it from the others, so
// a new master finds the extras by counting. spreader.go makes them. These rules make them harmless:
//
//   - Their memory counts as available, and against no quota. So they cause no eviction, and live in the room that
//     the high watermark keeps free.
//   - A put or a copy that lacks room takes theirs first.
//   - If an object loses a wanted replica, an extra takes its place. A lost extra is not restored.
//   - If an object wants several replicas, each extra is alone on its host. So whichever replica it replaces, after
//     a crash, in a drain or under a new master, the wanted ones span no fewer hosts than before.

const (
	// barTime is how long a segment gets no extras after a put or a copy has lacked room there, or after the
	// copy of an extra has failed.
	barTime = time.Second
	// yieldTime limits how long a drain or Replicate waits for the leases of extras that have yielded.
	yieldTime = 5 * time.Second
)

// extras is a segment's record of its extras.
type extras struct {
	list  list   // the live and filling ones in LRU order, linked byTenant, because no tenant lists them
	bytes uint64 // their memory, and that of the dropped ones that may still be read

	barredUntil  time.Duration // until this time the segment gets no new ones
	yieldedUntil time.Duration // yieldTime after the last one has yielded
}

// accountExtra is the part of account for an extra. sign is 1 or -1.
func (c *Catalog) accountExtra(r *replica, s *segment, bytes, sign uint64) {
	if r.state <= live || r.state == dropped {
		s.extras.bytes += sign * bytes
		c.spreader.bytes += sign * bytes
	}
	if r.state == live {
		c.counts.extras += int64(sign)
	}
}

// makeOrdinary turns a live extra into a wanted replica.
func (c *Catalog) makeOrdinary(rid ref) {
	r := c.replicas.At(rid)
	c.setState(rid, 0)
	r.extra = false
	c.setState(rid, live)
}

// ordinary counts the live replicas of a stripe in memory that are not extras, from rid on.
func (c *Catalog) ordinary(rid ref, stripe uint32) (n int) {
	for ; rid != 0 && c.replicas.At(rid).index <= stripe; rid = c.replicas.At(rid).next {
		r := c.replicas.At(rid)
		inMemory := r.state == live && !c.segmentOf(r).Disk
		if r.index == stripe && inMemory && !r.extra {
			n++
		}
	}
	return n
}

// replaceLost lets extras take the place of the wanted replicas that an object lacks.
func (c *Catalog) replaceLost(o *object) {
	first := o.replicas // of the current stripe
	for rid, r := range c.replicasOf(o) {
		if r.index != c.replicas.At(first).index {
			first = rid
		}
		if r.extra && r.state == live && c.ordinary(first, r.index) < int(o.wanted) {
			c.makeOrdinary(rid)
		}
	}
}

// inMemoryOf yields the live and filling replicas of a stripe in memory, also those in draining segments.
func (c *Catalog) inMemoryOf(o *object, stripe uint32) iter.Seq2[ref, *replica] {
	return func(yield func(ref, *replica) bool) {
		for rid := o.replicas; rid != 0 && c.replicas.At(rid).index <= stripe; rid = c.replicas.At(rid).next {
			r := c.replicas.At(rid)
			s := c.segmentOf(r)
			held := r.index == stripe && (r.state == live || r.state == filling) && !s.Disk && s.state != leaving
			if held && !yield(rid, r) {
				return
			}
		}
	}
}

// sharesHost reports whether the host of a replica has another live one of its stripe in memory.
func (c *Catalog) sharesHost(o *object, r *replica) bool {
	for _, other := range c.inMemoryOf(o, r.index) {
		if other != r && other.state == live && c.segmentOf(other).owner.host == c.segmentOf(r).owner.host {
			return true
		}
	}
	return false
}

// dropSharingExtras drops the extras of a stripe that must be alone on their hosts, and are not. Call it when
// replicas were added without regard to the extras, and after replaceLost.
func (c *Catalog) dropSharingExtras(o *object, stripe uint32) {
	if o.wanted < 2 {
		return
	}
	for rid, r := range c.inMemoryOf(o, stripe) {
		if r.extra && c.sharesHost(o, r) {
			c.drop(rid)
		}
	}
}

// spreadReported chooses which of the replicas that owners have reported of a stripe are the wanted ones: those
// on the most hosts. The order of the reports says nothing about that.
func (c *Catalog) spreadReported(o *object, stripe uint32) {
	if o.wanted < 2 {
		return
	}
	c.dropSharingExtras(o, stripe)
	for extra, x := range c.inMemoryOf(o, stripe) {
		if !x.extra || x.state != live {
			continue
		}
		for rid, r := range c.inMemoryOf(o, stripe) {
			if !r.extra && r.state == live && c.sharesHost(o, r) {
				c.makeOrdinary(extra)
				c.drop(rid)
				break
			}
		}
	}
}

// dropExtras drops the chosen extras among the least recently used of a segment, and returns their number. It
// keeps one whose wanted replicas are slow or draining, or have left, because that one may have to replace them.
func (c *Catalog) dropExtras(s *segment, chosen func(*object) bool) (count int) {
	rid := s.extras.list.tail
	for visited := 0; rid != 0 && visited < scanStep; visited++ {
		r := c.replicas.At(rid)
		next, o := r.links[byTenant].prev, c.objects.At(r.object)
		needed := int(o.wanted)
		if r.state == live { // the census counts it too
			needed++
		}
		if chosen(o) && c.census(o, r.index).answering >= needed {
			c.drop(rid) // needs no update, because the state of an object does not depend on its extras
			count++
		}
		rid = next
	}
	c.counters.ExtrasDropped += uint64(count)
	return count
}

// yielding says how soon extras give their room to a put or a copy. A higher value is sooner.
type yielding uint8

const (
	noYield     yielding = iota
	afterLeases          // readers still use the room
	afterDrops           // the owners have yet to confirm the drops
)

// yieldExtras drops the extras of the segments that could take a replica, but have no free range of bytes.
// If whole is set, the replica cannot be cut into stripes, so a segment yields only if that makes enough room.
func (c *Catalog) yieldExtras(r *place.Request, bytes uint64, whole bool) (result yielding) {
	for i, s := range c.placer.segments {
		if s.space.Largest() >= bytes || !r.Admits(c.placer.views, i) || whole && s.available < bytes {
			continue
		}
		x := &s.extras
		x.barredUntil = c.now + barTime
		dropped := c.dropExtras(s, func(*object) bool { return true })
		if dropped > 0 {
			x.yieldedUntil = c.now + yieldTime
		}
		switch {
		case c.now >= x.yieldedUntil:
		case s.freeing > 0:
			result = afterDrops
		case x.bytes > 0:
			result = max(result, afterLeases)
		}
	}
	return result
}
