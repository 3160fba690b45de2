//go:build (amd64 || arm64) && !noasm

package vec

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/serry-project/serry/internal/testing/long"
)

func assemblyIsTheGoCode(t *testing.T) {
	const n = 2 << 16
	every, other, got, want := buffer(n, 0), buffer(n, 1), buffer(8*n, 3), buffer(8*n, 0)
	turned := buffer(n, 0) // with every, all pairs of bytes
	for i := range n / 2 {
		binary.LittleEndian.PutUint16(every[2*i:], uint16(i))
		binary.BigEndian.PutUint16(turned[2*i:], uint16(i))
	}
	rng := rand.New(rand.NewPCG(9, 10))
	for _, h := range reductions() {
		whole := planOf(h.dt, h.op)
		for i, p := range []*plan{whole, whole.partial, whole.finish} {
			if p.asm == 0 || i > 0 && p.dt == p.out {
				continue
			}
			twin := *p
			twin.asm = 0
			size := n << p.widens >> p.narrows
			for round := range 8 {
				if !long.Enabled && round != 1 && round != 4 {
					continue
				}
				fill(rng, other, p.dt, round != 1)
				for _, srcs := range [][][]byte{
					{every, other, nil, other, every, other, every, nil},
					{other, every, turned, every, other, turned, turned, other},
					{every, turned, other, nil, nil, every, other, other},
				} {
					if p.dt.Integer() && p.narrows > 0 {
						srcs = possibleSums(srcs)
					}
					p.reduce(got[:size], srcs[:1+round], 3)
					twin.reduce(want[:size], srcs[:1+round], 3)
					mustEqual(t, want[:size], got[:size], p.out, fmt.Sprint(h, " from ", p.dt, " to ", p.out))
				}
			}
		}
	}
}

// possibleSums cuts i64 down to what MaxRanks of i32 can come to.
func possibleSums(srcs [][]byte) (sums [][]byte) {
	for _, b := range srcs {
		b = bytes.Clone(b)
		for i, v := range view[int64](b) {
			view[int64](b)[i] = v % (MaxRanks << 31)
		}
		sums = append(sums, b)
	}
	return sums
}
