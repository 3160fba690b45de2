// Package space allocates ranges of a segment. It keeps only the free ranges, and takes the smallest that is large enough.
package space

import (
	"github.com/tidwall/btree"

	"github.com/serry-project/serry/store/internal/place"
)

// Align is the unit of allocation.
const Align = 64

// Round returns the bytes that an allocation of n takes.
func Round(n uint64) uint64 { return (n + Align - 1) / Align * Align }

// extent is a range of bytes in a segment.
type extent struct{ start, size uint64 }

func (e extent) end() uint64 { return e.start + e.size }

// Space tracks the free ranges of one segment. It is not safe for concurrent use.
type Space struct {
	tail             extent // the free range at the end, which is not in the trees; it may be empty
	byStart, bySize  *btree.BTreeG[extent]
	free, small, max uint64 // all free bytes; the result of SmallBytes; the largest size in the trees
}

// New returns a space in which everything is free.
func New(size uint64) *Space {
	options := btree.Options{NoLocks: true, Degree: 16}
	size = size / Align * Align
	return &Space{
		tail: extent{0, size}, free: size,
		byStart: btree.NewBTreeGOptions(func(a, b extent) bool { return a.start < b.start }, options),
		bySize:  btree.NewBTreeGOptions(func(a, b extent) bool { return a.size < b.size || a.size == b.size && a.start < b.start }, options),
	}
}

// FreeBytes returns the sum of the free ranges.
func (s *Space) FreeBytes() uint64 { return s.free }

// SmallBytes returns the sum of the free ranges between allocations that are too small for a stripe.
func (s *Space) SmallBytes() uint64 { return s.small }

// Largest returns the size of the largest free range.
func (s *Space) Largest() uint64 { return max(s.max, s.tail.size) }

// Allocate allocates n bytes, and returns their offset. n must not exceed Largest. It prefers freed ranges to the tail, because their
// memory is already committed.
func (s *Space) Allocate(n uint64) uint64 {
	n, from := Round(n), s.tail
	if n <= s.max {
		s.bySize.Ascend(extent{size: n}, func(e extent) bool {
			from = e
			return false
		})
	}
	s.take(from, extent{from.start, n})
	return from.start
}

// Claim allocates a given range, and reports whether it was free.
func (s *Space) Claim(start, n uint64) bool {
	want, from := extent{start, Round(n)}, s.tail
	if start < from.start {
		from = s.before(start + 1)
	}
	if start%Align != 0 || start < from.start || start >= from.end() || want.size > from.end()-start {
		return false
	}
	s.take(from, want)
	return true
}

func (s *Space) take(from, part extent) {
	s.free -= part.size
	rest := extent{part.end(), from.end() - part.end()}
	if from == s.tail {
		s.tail = rest
	} else {
		s.insert(rest)
		s.remove(from)
	}
	s.insert(extent{from.start, part.start - from.start})
}

// Free frees a range that Allocate or Claim has allocated.
func (s *Space) Free(start, n uint64) {
	e := extent{start, Round(n)}
	s.free += e.size
	if previous := s.before(start); previous.size > 0 && previous.end() == start {
		s.remove(previous)
		e = extent{previous.start, previous.size + e.size}
	}
	if e.end() == s.tail.start {
		s.tail = extent{e.start, e.size + s.tail.size}
		return
	}
	if next, ok := s.byStart.Get(extent{start: e.end()}); ok {
		s.remove(next)
		e.size += next.size
	}
	s.insert(e)
}

// before returns the last free range in the trees that starts below limit, or an empty one.
func (s *Space) before(limit uint64) (found extent) {
	if limit > 0 {
		s.byStart.Descend(extent{start: limit - 1}, func(e extent) bool {
			found = e
			return false
		})
	}
	return found
}

func (s *Space) insert(e extent) {
	if e.size == 0 {
		return
	}
	s.byStart.Set(e)
	s.bySize.Set(e)
	s.max = max(s.max, e.size)
	if e.size < place.MinStripe {
		s.small += e.size
	}
}

func (s *Space) remove(e extent) {
	s.byStart.Delete(e)
	s.bySize.Delete(e)
	if e.size < place.MinStripe {
		s.small -= e.size
	}
	if e.size == s.max {
		largest, _ := s.bySize.Max()
		s.max = largest.size
	}
}
