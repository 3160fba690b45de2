package collectives

import (
	"math/bits"
	"slices"
)

// spare is memory for contributions that come in frames, to be used again: new memory costs more than what is copied into it.
type spare struct {
	free [][]*part // by the bits of their capacity
	held int       // bytes
	used bool      // since the last tidy
}

const (
	mostSpare = 256 << 20
	firstPart = 4 << 20 // what a contribution gets before it has come: its sender may say any length
)

// part returns one for a contribution of n bytes, empty.
func (s *spare) part(n int) *part {
	s.used = true
	if k := bits.Len(uint(n)); k < len(s.free) && len(s.free[k]) > 0 {
		last := len(s.free[k]) - 1
		p := s.free[k][last]
		s.free[k] = slices.Delete(s.free[k], last, last+1)
		if s.held -= cap(p.data); cap(p.data) >= n { // else a larger one takes its place
			*p = part{total: n, data: p.data[:0]}
			return p
		}
	}
	return &part{total: n, data: make([]byte, 0, min(n, firstPart))}
}

// grow makes room for n bytes more of a contribution of total.
func (s *spare) grow(b []byte, n, total int) []byte {
	if len(b)+n <= cap(b) {
		return b
	}
	more := make([]byte, len(b), min(max(total, len(b)+n), 4*cap(b)+n))
	copy(more, b)
	return more
}

// put takes back what nobody reads any more.
func (s *spare) put(p *part) {
	if s.held+cap(p.data) > mostSpare {
		return
	}
	k := bits.Len(uint(cap(p.data)))
	for len(s.free) <= k {
		s.free = append(s.free, nil)
	}
	s.free[k] = append(s.free[k], p)
	s.held += cap(p.data)
}

// tidy gives everything back if nothing was used since it was called last. It says whether something is left.
func (s *spare) tidy() bool {
	if !s.used {
		*s = spare{}
	}
	s.used = false
	return s.held > 0
}
