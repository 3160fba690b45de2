package place

import (
	"math"
	"slices"
)

// Barred stands for the reads of a segment that must get no extra.
const Barred = math.MaxUint64

// ChooseExtra returns the segment for a further replica of a hot object, or -1 if there is none. reads has the
// recent load of each segment's owner. The segment has room, is not slow, and has a load below limit.
//
// The criteria, most important first: it is the first of r.Homes; its name and its host have no replica, because
// the owners of a host share a link; it has the least load; it has the most free space.
func ChooseExtra(segments []Segment, reads []uint64, limit uint64, r *Request) int {
	rankOf := func(i int) int {
		if rank := r.rank(segments, i); reads[i] < limit && rank&(healthy|room) == healthy|room {
			return rank
		}
		return 0
	}
	for _, i := range r.Homes {
		if rankOf(i) != 0 {
			return i
		}
	}
	index, best := -1, 0
	for i := range segments {
		rank := rankOf(i)
		if rank == 0 || rank < best {
			continue
		}
		if rank > best || reads[i] < reads[index] {
			index, best = i, rank
		} else if reads[i] == reads[index] && segments[i].Free > segments[index].Free {
			index = i
		}
	}
	return index
}

// Admits reports whether a segment would be a good place for the replica if it had room.
func (r *Request) Admits(segments []Segment, i int) bool {
	s := &segments[i]
	unhealthy := s.Closed || s.Slow || slices.Contains(r.Avoid, i)
	excluded := len(r.Only) > 0 && !slices.Contains(r.Only, i)
	needed := r.FreeOnly && r.Now < s.NeededUntil
	if unhealthy || excluded || needed {
		return false
	}
	return !slices.ContainsFunc(r.Taken, func(t int) bool { return segments[t].Owner == s.Owner })
}
