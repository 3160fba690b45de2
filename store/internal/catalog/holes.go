package catalog

import (
	"iter"
	"math"
	"time"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/space"
)

// Evicting small objects in LRU order frees scattered ranges, in which a larger stripe does not fit. So an eviction for such a stripe
// clears a hole: a contiguous range, with an old object and its neighbours in memory.

const (
	// A segment's live replicas are also listed by address, with one list for each granule bytes.
	granule = 64 << 10
	// holeCandidates is how many of the least recently used replicas are compared as the start of a hole.
	holeCandidates = 8
)

// within yields the live replicas that start in a range of a memory segment.
func (c *Catalog) within(s *segment, start, bytes uint64) iter.Seq[ref] {
	return func(yield func(ref) bool) {
		for g := start / granule; g <= (start+bytes-1)/granule; g++ {
			for rid := s.granules[g].head; rid != 0; rid = c.replicas.At(rid).links[byAddress].next {
				if at := c.replicas.At(rid).offset(); at >= start && at < start+bytes && !yield(rid) {
					return
				}
			}
		}
	}
}

// lastUse returns the latest use of the objects in a hole, and whether the sweep may evict them all.
func (e *evictor) lastUse(x *sweep, start uint64, soft bool) (latest time.Duration, evictable bool) {
	if start+space.Round(x.hole) > x.segment.Size {
		return 0, false
	}
	latest = math.MinInt64
	for rid := range e.c.within(x.segment, start, x.hole) {
		o := e.objectOf(rid)
		if o.pin == info.HardPin || o.pin == info.SoftPin && !soft && !e.pinEnded(o) || e.inUse(x, o) || e.spared(x, o) ||
			o.size > max(x.bytes, 2*x.hole) {
			return 0, false
		}
		latest = max(latest, o.used)
	}
	return latest, true
}

// chooseHole returns the replicas in the least recently used hole that starts at rid, or at one of the next replicas in LRU order. If each
// of those holes has an object that must stay, it returns rid alone.
func (e *evictor) chooseHole(x *sweep, rid ref, soft bool) (victims []ref) {
	c, best, start := e.c, time.Duration(math.MaxInt64), uint64(0)
	for n, at := 0, rid; n < holeCandidates && at != 0; n, at = n+1, c.replicas.At(at).links[bySegment].prev {
		if used, evictable := e.lastUse(x, c.replicas.At(at).offset(), soft); evictable && used < best {
			best, start = used, c.replicas.At(at).offset()
		}
	}
	if best == math.MaxInt64 {
		return []ref{rid}
	}
	for at := range c.within(x.segment, start, x.hole) {
		victims = append(victims, at)
	}
	return victims
}

// clearHole evicts the objects of one hole, unless some of them are on their way to a disk. It reports whether it did.
func (e *evictor) clearHole(x *sweep, rid ref, soft bool) bool {
	c, victims, waiting := e.c, e.chooseHole(x, rid, soft), false
	for _, at := range victims {
		if id := c.replicas.At(at).object; !e.redundant(x, c.objects.At(id)) && e.awaitsDisk(x, id, c.objects.At(id)) {
			waiting = true
		}
	}
	for _, at := range victims {
		if r := c.replicas.At(at); !waiting && r.state == live {
			e.take(x, r.object)
		}
	}
	return !waiting
}
