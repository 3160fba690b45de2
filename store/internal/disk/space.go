package disk

import (
	"math/bits"
	"slices"
)

// space is the set of free pages: extents that are merged with their neighbours, in bins by the logarithm of their length.
type space struct {
	bins    [64][]extent
	byFirst map[uint64]binPlace
	byEnd   map[uint64]uint64 // maps the end of each extent to its first page
	pages   uint64
}

// binPlace locates an extent: it is space.bins[bin][at].
type binPlace struct{ bin, at int }

func newSpace() *space { return &space{byFirst: map[uint64]binPlace{}, byEnd: map[uint64]uint64{}} }

func binOf(pages uint64) int { return bits.Len64(pages) - 1 }

// add frees an extent.
func (s *space) add(e extent) {
	if e.pages == 0 {
		return
	}
	if first, ok := s.byEnd[e.first]; ok {
		e = extent{first, s.remove(s.byFirst[first]).pages + e.pages}
	}
	if next, ok := s.byFirst[e.end()]; ok {
		e.pages += s.remove(next).pages
	}
	bin := binOf(e.pages)
	s.byFirst[e.first], s.byEnd[e.end()] = binPlace{bin, len(s.bins[bin])}, e.first
	s.bins[bin] = append(s.bins[bin], e)
	s.pages += e.pages
}

func (s *space) remove(p binPlace) extent {
	bin := s.bins[p.bin]
	e, last := bin[p.at], bin[len(bin)-1]
	bin[p.at], s.byFirst[last.first] = last, p
	s.bins[p.bin] = bin[:len(bin)-1]
	delete(s.byFirst, e.first)
	delete(s.byEnd, e.end())
	s.pages -= e.pages
	return e
}

// cut takes up to n pages from the start of a free extent.
func (s *space) cut(p binPlace, n uint64) extent {
	e := s.remove(p)
	n = min(n, e.pages)
	s.add(extent{e.first + n, e.pages - n})
	return extent{e.first, n}
}

// take allocates n contiguous pages, or returns nil. It checks only the last few extents of each bin, so it may miss one that fits.
func (s *space) take(n uint64) []extent {
	for bin := binOf(n); bin < len(s.bins); bin++ {
		for at := len(s.bins[bin]) - 1; at >= max(0, len(s.bins[bin])-8); at-- {
			if s.bins[bin][at].pages >= n {
				return []extent{s.cut(binPlace{bin, at}, n)}
			}
		}
	}
	return nil
}

// gather returns n pages from the longest extents, or nil if fewer are free.
func (s *space) gather(n uint64) (got []extent) {
	if s.pages < n {
		return nil
	}
	for bin := len(s.bins) - 1; n > 0; {
		if len(s.bins[bin]) == 0 {
			bin--
			continue
		}
		e := s.cut(binPlace{bin, len(s.bins[bin]) - 1}, n)
		got, n = append(got, e), n-e.pages
	}
	return slices.Clip(got)
}
