// Package place decides into which stripes an object is cut, and which segment gets each replica of a stripe. It is pure.
package place

import (
	"iter"
	"math/bits"
	"slices"
)

// MinStripe is the smallest stripe, except the last of an object.
const MinStripe = 64 << 10

// Stripes yields the stripe sizes to try for an object, from the largest on. The later ones fit into fragmented space.
func Stripes(size, largest uint64, maxStripes int) iter.Seq[uint64] {
	const page = 4 << 10
	least := max(MinStripe, (size/uint64(maxStripes)+page)/page*page)
	return func(yield func(uint64) bool) {
		for stripe := min(size, largest); yield(stripe) && stripe > least; {
			stripe = max((stripe/4+page-1)/page*page, least)
		}
	}
}

// Segment is what placement knows of a segment.
type Segment struct {
	Owner, Host uint64
	Name        int    // equal for the segments of clients with one name
	Size        uint64 // its share of the new objects is proportional to this, so an empty segment does not get them all
	Largest     uint64 // free range
	Unpinned    uint64 // bytes that are free or could be evicted
	Oldest      int64  // last use of what would be evicted next
	NeededUntil int64  // puts have evicted from it, and need its free space until then
	Closed      bool   // takes nothing
	Slow        bool   // used only if no other can be
}

// Request describes one replica of a stripe. Its lists have indices of segments.
type Request struct {
	Bytes     uint64
	Taken     []int // the stripe's other replicas; their owners get no second one
	Preferred []int // in this order, while they have room
	Avoid     []int // treated as slow
	Only      []int // unless empty, no others
	FreeOnly  bool  // only segments that have room, and whose room is not needed at the time Now
	Now       int64
	Draw      uint64
}

// probes is how many segments are sampled before all are compared.
const probes = 8

// Choose returns the segment for a replica, or -1 if there is none. If it does not fit there, the caller must evict from that segment.
//
// In the order of importance, a segment should answer, have a name without a replica, be preferred and have room, be on a host without a
// replica, and have room. Among equals, one with room is drawn at random, and otherwise the one with the oldest object is taken.
// largestSize bounds all sizes.
func Choose(segments []Segment, largestSize uint64, r *Request) (index int, fits bool) {
	for _, i := range r.Preferred {
		if rank := r.rank(segments, i); rank&(healthy|room) == healthy|room && (rank&otherName != 0 || !r.hasOtherName(segments)) {
			return i, true
		}
	}
	draw := random(r.Draw)
	for n := 0; n < probes && len(segments) > probes; n++ {
		if i := int(draw.below(uint64(len(segments)))); draw.below(largestSize) < segments[i].Size && r.rank(segments, i) == ideal {
			return i, true
		}
	}
	index, best, weight := -1, 0, uint64(0)
	for i := range segments {
		rank := r.rank(segments, i)
		if rank == 0 || rank < best {
			continue
		}
		if rank > best {
			index, best, weight = i, rank, 0
		}
		weight += segments[i].Size
		if rank&room != 0 && draw.below(weight) < segments[i].Size || rank&room == 0 && segments[i].Oldest < segments[index].Oldest {
			index = i
		}
	}
	return index, best&room != 0
}

// hasOtherName reports whether a segment that answers could take the replica, under a name that has none.
func (r *Request) hasOtherName(segments []Segment) bool {
	for i := range segments {
		if r.rank(segments, i)&(healthy|otherName) == healthy|otherName {
			return true
		}
	}
	return false
}

// The bits of a rank.
const (
	usable = 1 << iota
	room
	otherHost
	otherName
	healthy

	ideal = usable | room | otherHost | otherName | healthy
)

func (r *Request) rank(segments []Segment, i int) int {
	s, rank := &segments[i], ideal
	if s.Closed || max(s.Largest, s.Unpinned) < r.Bytes || len(r.Only) > 0 && !slices.Contains(r.Only, i) {
		return 0
	}
	if r.FreeOnly && (s.Largest < r.Bytes || r.Now < s.NeededUntil) {
		return 0
	}
	for _, t := range r.Taken {
		if segments[t].Owner == s.Owner {
			return 0
		}
		if segments[t].Host == s.Host {
			rank &^= otherHost
		}
		if segments[t].Name == s.Name {
			rank &^= otherName
		}
	}
	if s.Largest < r.Bytes {
		rank &^= room
	}
	if s.Slow || slices.Contains(r.Avoid, i) {
		rank &^= healthy
	}
	return rank
}

// random is a SplitMix64 generator.
type random uint64

func (x *random) below(n uint64) uint64 {
	*x += 0x9e3779b97f4a7c15
	z := uint64(*x)
	z = (z ^ z>>30) * 0xbf58476d1ce4e5b9
	z = (z ^ z>>27) * 0x94d049bb133111eb
	high, _ := bits.Mul64(z^z>>31, n)
	return high
}
