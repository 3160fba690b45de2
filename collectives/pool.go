package collectives

import (
	"math/bits"
	"slices"

	"github.com/serry-project/serry/internal/base/faultpoint"
)

// partPool recycles the parts of completed operations and their memory, because allocating costs more than the copy into it. inbox.mu
// guards it.
type partPool struct {
	parts   []*part
	streams []*inStream
	free    [][][]byte // free buffers, indexed by bits.Len of their capacity
	held    int        // the total bytes of the free buffers
	used    bool       // the pool has been used since the last call of tidy
}

const maxPooledBytes = 256 << 20

// part returns an empty part.
func (s *partPool) part() *part {
	s.used = true
	if n := len(s.parts); n > 0 {
		p := s.parts[n-1]
		s.parts = s.parts[:n-1]
		return p
	}
	return &part{}
}

// stream returns an empty inStream.
func (s *partPool) stream() *inStream {
	if n := len(s.streams); n > 0 {
		x := s.streams[n-1]
		s.streams = s.streams[:n-1]
		return x
	}
	return &inStream{}
}

// putStream recycles a stream to which no link writes any more.
func (s *partPool) putStream(x *inStream) {
	s.recycle(x.early)
	clear(x.sink)
	*x = inStream{sink: x.sink[:0]}
	s.streams = append(s.streams, x)
}

// get returns n bytes with undefined contents. The result is never nil.
func (s *partPool) get(n int) []byte {
	if k := bits.Len(uint(n)); k < len(s.free) && len(s.free[k]) > 0 {
		last := len(s.free[k]) - 1
		b := s.free[k][last]
		s.free[k] = slices.Delete(s.free[k], last, last+1)
		s.held -= cap(b)
		faultpoint.CheckPoison(b, "a received part")
		if cap(b) >= n { // a buffer that is too small is dropped, so that a larger one replaces it
			return b[:n]
		}
	}
	return make([]byte, n)
}

// put recycles a part that is no longer read.
func (s *partPool) put(p *part) {
	s.recycle(p.memory)
	*p = part{extents: p.extents[:0], runs: p.runs[:0]}
	s.parts = append(s.parts, p)
}

// recycle takes back memory from get.
func (s *partPool) recycle(b []byte) {
	if cap(b) == 0 || s.held+cap(b) > maxPooledBytes {
		return
	}
	k := bits.Len(uint(cap(b)))
	for len(s.free) <= k {
		s.free = append(s.free, nil)
	}
	faultpoint.Poison(b)
	s.free[k] = append(s.free[k], b)
	s.held += cap(b)
}

// tidy frees everything if the pool was not used since the last call. It reports whether memory is still held.
func (s *partPool) tidy() bool {
	if !s.used {
		*s = partPool{}
	}
	s.used = false
	return s.held > 0
}
