package vec

import (
	"math/bits"

	"github.com/serry-project/serry/internal/base/dtype"
)

// fewBytes is the size of the blocks that are reduced and then finalized, so that the second pass finds its input in the L1 cache.
const fewBytes = 2048

// reduceUpToFour is the fast path for up to 4 ranks, which needs little or no scratch memory. It handles both tree shapes of 3 ranks, and the balanced
// tree of 4. It reports whether it has done the reduction.
func (r *reduction) reduceUpToFour() bool {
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
	meet := func(i int) int { return bits.Len(uint(rank[i] ^ rank[i+1])) } // the height at which sources i and i+1 meet
	last := k == 3 && meet(0) > meet(1)                                    // the tree is a op (b op c)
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
	case k == 1 && !r.needsFinalStep:
		Copy(r.dst, s[0])
	case r.acc == r.dt && (k <= 2 || k == 4 && r.joins4):
		r.reduceSameType(nil, &s, k, last)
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
		r.reduceSameType(tmp, s, k, last)
	} else {
		r.sumHalves(tmp, s, k, last)
	}
}

// reduceSameType reduces k sources whose type is also the accumulator's. dst may be one of the sources, so it is written last. tmp must hold one
// block, unless a single kernel reduces all k sources. last selects the tree a op (b op c) for 3 sources.
func (r *reduction) reduceSameType(tmp []byte, s *[4][]byte, k int, last bool) {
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
		if r.needsFinalStep {
			r.end(d, d)
		}
	}
}

// sumHalves sums k sources of a 16-bit floating-point type. It uses tmp for two blocks of f32.
func (r *reduction) sumHalves(tmp []byte, s *[4][]byte, k int, last bool) {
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
