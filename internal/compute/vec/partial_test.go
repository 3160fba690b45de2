package vec

import (
	"bytes"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/dtype"
)

// cutter cuts the tree over srcs at random.
type cutter struct {
	how
	rng  *rand.Rand
	srcs [][]byte
	n    int // elements
}

// cut puts partial results that cover a subtree into parts.
func (c *cutter) cut(parts [][]byte, from, width int) {
	lowest, to := from, min(from+width, len(c.srcs))
	for lowest < to && c.srcs[lowest] == nil {
		lowest++
	}
	if lowest >= to {
		return
	}
	below, dst := make([][]byte, len(c.srcs)), buffer(c.n*PartialSize(c.dt, c.op), c.rng.IntN(8))
	switch way := c.rng.IntN(4); {
	case width == 1 && way > 1 && len(dst) == len(c.srcs[lowest]):
		copy(dst, c.srcs[lowest])
	case width == 1 || way == 0:
		copy(below[from:], c.srcs[from:to])
		Partial(dst, below, c.dt, c.op)
	case way == 1:
		c.cut(below, from, width/2)
		c.cut(below, from+width/2, width/2)
		if c.rng.IntN(2) == 0 {
			dst = below[lowest]
		}
		Merge(dst, below, c.dt, c.op)
	default:
		c.cut(parts, from, width/2)
		c.cut(parts, from+width/2, width/2)
		return
	}
	parts[lowest] = dst
}

func TestStepsGiveTheBitsOfReduce(t *testing.T) {
	rng := rand.New(rand.NewPCG(11, 12))
	for _, h := range reductions() {
		rounds := 20
		if PartialSize(h.dt, h.op) != h.dt.Size() {
			rounds = 100
		}
		for round := range rounds {
			shape := []struct{ ranks, n int }{{4, 5000}, {8, 100}, {8, 300}, {24, 300}, {150, 140}}[round%5]
			c := cutter{h, rng, make([][]byte, 1+rng.IntN(shape.ranks)), rng.IntN(shape.n)}
			alive, absent := rng.IntN(len(c.srcs)), rng.IntN(3)*4
			for r := range c.srcs {
				if r == alive || rng.IntN(10) >= absent {
					c.srcs[r] = buffer(c.n*h.dt.Size(), rng.IntN(8))
					fill(rng, c.srcs[r], h.dt, round%2 == 0)
				}
			}
			want, got := buffer(c.n*h.dt.Size(), 0), buffer(c.n*h.dt.Size(), 1)
			Reduce(want, c.srcs, h.dt, h.op, len(c.srcs))
			parts := make([][]byte, len(c.srcs))
			c.cut(parts, 0, 1<<bits.Len(uint(len(c.srcs)-1)))
			before := bytes.Join(parts, nil)
			Finish(got, parts, h.dt, h.op, len(c.srcs))
			mustEqual(t, want, got, h.dt, fmt.Sprint(h, " round ", round))
			require.True(t, bytes.Equal(before, bytes.Join(parts, nil)), "%v: a source was written", h)
		}
	}
}

func TestPartialSize(t *testing.T) {
	for h, want := range map[how]int{
		{dtype.BF16, dtype.Sum}: 4, {dtype.F16, dtype.Product}: 4, {dtype.F16, dtype.Max}: 2, {dtype.I8, dtype.Avg}: 8,
		{dtype.I8, dtype.Sum}: 1, {dtype.C128, dtype.Avg}: 16, {dtype.F32, dtype.Avg}: 4,
	} {
		require.Equal(t, want, PartialSize(h.dt, h.op), "%v", h)
	}
}

func TestStepsDoNotAllocate(t *testing.T) {
	for _, h := range reductions() {
		b, p := buffer(300*h.dt.Size(), 0), buffer(300*PartialSize(h.dt, h.op), 0)
		require.Zero(t, testing.AllocsPerRun(3, func() {
			Partial(p, [][]byte{b, b}, h.dt, h.op)
			Merge(p, [][]byte{0: p, 16: p}, h.dt, h.op)
			Finish(b, [][]byte{p, nil, p}, h.dt, h.op, 3)
		}), "%v", h)
	}
}

func BenchmarkSteps(b *testing.B) {
	const n = 32 << 10
	for _, dt := range []dtype.DType{dtype.BF16, dtype.F16, dtype.F8E4M3, dtype.I32} {
		x, y, p := buffer(n*dt.Size(), 0), buffer(n*dt.Size(), 0), buffer(n*PartialSize(dt, dtype.Avg), 0)
		fill(rand.New(rand.NewPCG(7, 8)), x, dt, false)
		b.Run(fmt.Sprint(dt, "/partial"), func(b *testing.B) {
			for b.Loop() {
				Partial(p, [][]byte{x, x}, dt, dtype.Avg)
			}
		})
		b.Run(fmt.Sprint(dt, "/finish"), func(b *testing.B) {
			hosts := [][]byte{0: p, 16: p}
			for b.Loop() {
				Finish(y, hosts, dt, dtype.Avg, 4)
			}
		})
	}
}
