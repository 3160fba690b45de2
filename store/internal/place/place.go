// Package place decides how an object is cut into stripes, and which segment gets each replica of a stripe. It serves both memory and
// disks, and does no I/O.
package place

import (
	"iter"
	"math/bits"
	"slices"
)

// MinStripe is the smallest stripe, except the last of an object.
const MinStripe = 64 << 10

// Stripes yields the stripe sizes to try for an object, largest first. The smaller ones fit into fragmented space.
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
	Size        uint64 // its share of the new objects is proportional to its size, so an empty segment does not get them all
	Largest     uint64 // the size of its largest free range
	Unpinned    uint64 // bytes that are free or could be evicted
	Oldest      int64  // the last use of the object that it would evict next
	NeededUntil int64  // puts have evicted from it, and need its free space until this time
	Closed      bool   // it accepts no new replicas
	Slow        bool   // it is chosen only if no other segment is usable

	Free    uint64 // all bytes that it can take without making a put wait
	Lead    Lead
	Remote  bool // a copy to it would leave the process that has the source
	Busy    bool // a copy to it would wait for others
	Swamped bool // so many copies wait for it that its prompts should go elsewhere
}

// Request describes one replica of a stripe that needs a place. Its lists hold indices into the slice of segments.
type Request struct {
	Bytes     uint64
	Taken     []int // the segments with the stripe's other replicas; their owners get no second one
	Preferred []int // tried first, in this order, while they have room
	Avoid     []int // treated as if they were Slow
	Only      []int // unless empty, the only segments that may be chosen
	FreeOnly  bool  // choose only a segment that has room, and whose NeededUntil is not after Now
	Now       int64
	Draw      uint64

	Local []bool // unless nil, which segments are on the writer's host
	Homes []int  // the segments that have the earlier objects of its prompt
	Batch uint64 // the bytes that will follow it, with its own; if 0, Homes and all leads are ignored
	Clock Clock
}

// probes is how many segments are sampled before all are compared.
const probes = 8

// Choose returns the segment for a replica, or -1 if there is none. If fits is false, the caller must first evict from that segment.
//
// The criteria, most important first: the segment is not slow; no client with its name has a replica; it is preferred and has room; its
// host has no replica; it has room; it is local; it stays within its share; its owner has the prompt; it suits a new prompt.
// Among equal segments with room, one is drawn at random, weighted by size. Among equal segments without
// room, the one with the oldest object is chosen. largestSize must be at least the Size of every segment.
func Choose(segments []Segment, largestSize uint64, r *Request) (index int, fits bool) {
	r.Batch = min(r.Batch, max(largestSize/followLead/2, r.Bytes)) // a larger one spills over anyway
	for _, i := range r.Preferred {
		if rank := r.rank(segments, i); rank&(healthy|room) == healthy|room && (rank&otherName != 0 || !r.hasOtherName(segments)) {
			return i, true
		}
	}
	for _, i := range r.Homes {
		if r.rank(segments, i) == ideal {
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

// hasOtherName reports whether the replica could go to a segment that is not slow, and whose client's name has no replica yet.
func (r *Request) hasOtherName(segments []Segment) bool {
	for i := range segments {
		if r.rank(segments, i)&(healthy|otherName) == healthy|otherName {
			return true
		}
	}
	return false
}

// The bits of a segment's rank, least important first. A higher rank is better, and 0 means unusable.
const (
	usable = 1 << iota
	idle
	near
	light // it has hardly any lead
	roomy // the whole batch fits
	home  // its owner has the prompt, or nobody has
	fair  // it stays within its share
	local
	room
	otherHost
	otherName
	healthy

	ideal    = 2*healthy - 1
	suitable = idle | near | light | roomy | home | fair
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
		rank &^= room | local | suitable
	} else if r.Batch > 0 {
		rank &^= r.drawbacks(segments, s)
	}
	if r.Local != nil && !r.Local[i] {
		rank &^= local
	}
	if s.Slow || slices.Contains(r.Avoid, i) {
		rank &^= healthy
	}
	return rank
}

// drawbacks returns those bits of suitable that a segment with room lacks.
func (r *Request) drawbacks(segments []Segment, s *Segment) int {
	lead, limit := uint64(s.Lead.at(r.Clock)*float64(s.Size)), s.Size/followLead
	for _, i := range r.Homes {
		if segments[i].Owner == s.Owner {
			return when(s.Swamped || lead+r.Bytes > limit, fair)
		}
	}
	return when(len(r.Homes) > 0, home) |
		when(s.Swamped || lead+r.Batch > limit, fair) |
		when(s.Free < r.Batch+s.Size/headroom, fair) |
		when(s.Free < r.Batch, roomy) |
		when(lead > s.Size/startLead, light) |
		when(s.Remote, near) |
		when(s.Busy, idle)
}

func when(condition bool, bit int) int {
	if condition {
		return bit
	}
	return 0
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
