package pg

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"
)

// A list of buffers, as torch passes it, is one operation, with the same result as a single buffer.
func TestPieces(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		for _, mode := range []Mode{Continue, Raise} {
			for _, n := range []int{1, 3} {
				t.Run(fmt.Sprint(mode, n), func(t *testing.T) {
					cfg := cfg
					cfg.Options.Mode = mode
					ws, ctx := worlds(t, n, cfg), within(t, 60*time.Second)
					for _, length := range []int{0, 5, 50_003} { // the last is larger than a staging buffer
						all(t, ws, func(w *World) error {
							if err := lists(ctx, w.Group, n, length); err != nil {
								return fmt.Errorf("length %d: %w", length, err)
							}
							return nil
						})
					}
				})
			}
		}
	})
}

// lists runs each operation on n buffers of length elements.
func lists(ctx context.Context, g *Group, n, length int) error {
	me := g.Rank()
	// value returns element i of what rank from sends to rank to.
	value := func(from, to, i int) int64 { return int64(from*1_000_000_007 + to*1_000_003 + i) }
	buffers := func(fill func(r, i int) int64) (bs [][]byte) {
		for r := range n {
			x := make([]int64, length)
			for i := range x {
				x[i] = fill(r, i)
			}
			bs = append(bs, I64(x).Data)
		}
		return bs
	}
	input := func() [][]byte { return buffers(func(to, i int) int64 { return value(me, to, i) }) }
	empty := func() [][]byte { return buffers(func(int, int) int64 { return -1 }) }
	sum := buffers(func(to, i int) (x int64) {
		for from := range n {
			x += value(from, to, i)
		}
		return x
	})
	taken := buffers(func(from, i int) int64 { return value(from, me, i) })
	last := n - 1
	gathered := buffers(func(from, i int) int64 { return value(from, last, i) })
	scattered := buffers(func(to, i int) int64 { return value(last, to, i) })

	run := func(c collectives.Call, got, want [][]byte) error {
		c.DType, c.Reduce, c.Root = dtype.I64, dtype.Sum, last
		if _, err := g.Do(ctx, &c); err != nil {
			return err
		}
		if !slices.EqualFunc(got, want, bytes.Equal) {
			return fmt.Errorf("%v: another result than expected", c.Kind)
		}
		return nil
	}
	in, out := input(), empty()
	if err := run(collectives.Call{Kind: collectives.AllReduce, Ins: in, Outs: out}, out, sum); err != nil {
		return err
	}
	if err := run(collectives.Call{Kind: collectives.AllReduce, Ins: in, Outs: in}, in, sum); err != nil {
		return err
	}
	in, out = input(), empty()
	if err := run(collectives.Call{Kind: collectives.AllGather, In: in[last], Outs: out}, out, gathered); err != nil {
		return err
	}
	out = empty()
	if err := run(collectives.Call{Kind: collectives.AllToAll, Ins: in, Outs: out}, out, taken); err != nil {
		return err
	}
	one := empty()[:1]
	if err := run(collectives.Call{Kind: collectives.ReduceScatter, Ins: in, Out: one[0]}, one, sum[me:me+1]); err != nil {
		return err
	}
	if err := run(collectives.Call{Kind: collectives.ReduceScatter, Ins: in, Out: in[me]}, in[me:me+1], sum[me:me+1]); err != nil {
		return err
	}
	in, out, one = input(), empty(), empty()[:1]
	if me != last { // only the root, which is the last rank, gets a result from reduce and gather
		out, sum, gathered = nil, nil, nil
	}
	if err := run(collectives.Call{Kind: collectives.Reduce, Ins: in, Outs: out}, out, sum); err != nil {
		return err
	}
	given := in[last]
	if me == last {
		out = empty()
		copy(out[me], given)
		given = out[me] // the rank's input is its own part of the output list
	}
	if err := run(collectives.Call{Kind: collectives.Gather, In: given, Outs: out}, out, gathered); err != nil {
		return err
	}
	if me != last {
		in = nil
	}
	if err := run(collectives.Call{Kind: collectives.Scatter, Ins: in, Out: one[0]}, one, scattered[me:me+1]); err != nil {
		return err
	}
	if me != last {
		in = empty()
	}
	return run(collectives.Call{Kind: collectives.Broadcast, Ins: in, Outs: in}, in, scattered)
}
