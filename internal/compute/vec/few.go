package vec

import (
	"math/bits"

	"github.com/serry-project/serry/internal/base/dtype"
)

// fewBytes is how much is reduced before it is finished, so that the second pass
// finds it in the first-level cache.
const fewBytes = 2048

// few does the common cases with little or no scratch memory: up to 4 ranks, whose
// tree has one shape with 3 of them and another with 4. It says whether it was one
// of them.
func (r *reduction) few() bool {
	var s [4][]byte
	var rank [4]int
	k := 0
	for i, b := range r.srcs {
		if b == nil {
			continue
		}
		if k == len(s) {
			return false
		}
		s[k], rank[k] = b, i
		k++
	}
	meet := func(i int) int { return bits.Len(uint(rank[i] ^ rank[i+1])) } // height in the tree
	last := k == 3 && meet(0) > meet(1)                                    // the last two belong together
	if k == 4 && (meet(1) < meet(0) || meet(1) < meet(2)) {
		return false
	}
	if !r.joins2 || r.out != r.dt {
		return false
	}
	switch {
	case k == 2 && r.op == dtype.Sum && r.dt == dtype.F32:
		sum2[float32](r.dst, s[0], s[1])
	case k == 2 && r.op == dtype.Sum && r.dt == dtype.F64:
		sum2[float64](r.dst, s[0], s[1])
	case k == 1 && !r.ends:
		Copy(r.dst, s[0])
	case r.acc == r.dt && (k <= 2 || k == 4 && r.joins4):
		r.same(nil, &s, k, last)
	case len(r.dst) <= smallBytes/2:
		var tmp [2 * smallBytes / 8]uint64
		r.fewIn(bytesOf(tmp[:]), &s, k, last)
	default:
		var tmp [2 * fewBytes / 8]uint64
		r.fewIn(bytesOf(tmp[:]), &s, k, last)
	}
	return true
}

func (r *reduction) fewIn(tmp []byte, s *[4][]byte, k int, last bool) {
	if r.acc == r.dt {
		r.same(tmp, s, k, last)
	} else {
		r.halves(tmp, s, k, last)
	}
}

// same reduces straight into dst, which may be one of the sources: so it is written
// last. tmp has room for a block, if 3 or 4 have no kernel of their own.
func (r *reduction) same(tmp []byte, s *[4][]byte, k int, last bool) {
	for lo := 0; lo < len(r.dst); lo += fewBytes {
		hi := min(lo+fewBytes, len(r.dst))
		d, a := r.dst[lo:hi], s[0][lo:hi]
		switch {
		case k == 1:
			r.end(d, a)
			continue
		case k == 2:
			pair(r.dt, r.op, d, a, s[1][lo:hi])
		case last:
			t := tmp[:hi-lo]
			pair(r.dt, r.op, t, s[1][lo:hi], s[2][lo:hi])
			pair(r.dt, r.op, d, a, t)
		case k == 3:
			t := tmp[:hi-lo]
			pair(r.dt, r.op, t, a, s[1][lo:hi])
			pair(r.dt, r.op, d, t, s[2][lo:hi])
		case r.joins4:
			r.join4(d, a, s[1][lo:hi], s[2][lo:hi], s[3][lo:hi])
		default:
			t := tmp[:hi-lo]
			pair(r.dt, r.op, t, s[2][lo:hi], s[3][lo:hi])
			pair(r.dt, r.op, d, a, s[1][lo:hi])
			pair(r.dt, r.op, d, d, t)
		}
		if r.ends {
			r.end(d, d)
		}
	}
}

// halves sums floating point of 16 bits, in two blocks of f32 at tmp.
func (r *reduction) halves(tmp []byte, s *[4][]byte, k int, last bool) {
	block := len(tmp) / 4
	for lo := 0; lo < len(r.dst); lo += block {
		hi := min(lo+block, len(r.dst))
		x, y := tmp[:2*(hi-lo)], tmp[2*block:][:2*(hi-lo)]
		switch {
		case k == 1 || last:
			widenHalf(r.dt, x, s[0][lo:hi])
		default:
			addHalf(r.dt, x, s[0][lo:hi], s[1][lo:hi])
		}
		switch {
		case last:
			addHalf(r.dt, y, s[1][lo:hi], s[2][lo:hi])
		case k == 3:
			widenHalf(r.dt, y, s[2][lo:hi])
		case k == 4:
			addHalf(r.dt, y, s[2][lo:hi], s[3][lo:hi])
		}
		if k > 2 {
			add2[float32](x, x, y)
		}
		r.end(r.dst[lo:hi], x)
	}
}
