package pg

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives"

	"github.com/stretchr/testify/require"
)

// This tests reduce, reduce_scatter, gather and scatter over both kinds of link and in both modes, in a world that can grow. The reductions
// must give the same bits as all_reduce.
func TestPartedOperations(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		for _, mode := range []Mode{Continue, Raise} {
			for _, n := range []int{1, 2, 3} {
				t.Run(fmt.Sprint(mode, n), func(t *testing.T) {
					cfg := cfg
					cfg.Capacity, cfg.Options.Mode = n+2, mode
					ws, ctx := worlds(t, n, cfg), within(t, 60*time.Second)
					for _, length := range []int{0, 1, 7, 1000, 70_001} {
						all(t, ws, func(w *World) error {
							for root := range n {
								if err := partedOperations(ctx, w.Group, n, length, root, root%2 == 0); err != nil {
									return fmt.Errorf("length %d, root %d: %w", length, root, err)
								}
							}
							return nil
						})
					}
				})
			}
		}
	})
}

// partedOperations runs each operation with about length elements. If uneven is set, the parts differ in size.
func partedOperations(ctx context.Context, g *Group, n, length, root int, uneven bool) error {
	me := g.Rank()
	counts, total, at := make([]int, n), 0, 0
	for r := range counts {
		counts[r] = length
		if uneven {
			counts[r] = length * (2*r + 1) / n
		}
		if r == me {
			at = total
		}
		total += counts[r]
	}
	given := counts
	if !uneven {
		given = nil
	}
	input := func(r int) []float32 { // returns rank r's input, which has a part for every rank
		x, rnd := make([]float32, total), rand.New(rand.NewPCG(uint64(r), uint64(total)))
		for i := range x {
			x[i] = float32(rnd.NormFloat64())
		}
		return x
	}
	same := func(what string, got, want []float32) error {
		if !bytes.Equal(F32(got).Data, F32(want).Data) {
			return fmt.Errorf("%s: the result of %d elements is another than expected", what, len(want))
		}
		return nil
	}
	in, sum := input(me), make([]float32, total)
	if _, err := g.AllReduce(ctx, F32(sum), F32(in), Avg); err != nil {
		return err
	}

	out := make([]float32, total)
	if _, err := g.Reduce(ctx, F32(out), F32(in), Avg, root); err != nil {
		return err
	}
	want := sum
	if me != root {
		want = make([]float32, total)
	}
	if err := same("reduce", out, want); err != nil {
		return err
	}
	if _, err := g.Reduce(ctx, F32(in), F32(in), Avg, root); err != nil {
		return err
	}
	want = sum
	if me != root {
		want = input(me)
	}
	if err := same("reduce in place", in, want); err != nil {
		return err
	}

	in = input(me)
	part := make([]float32, counts[me])
	if _, err := g.ReduceScatter(ctx, F32(part), F32(in), Avg, given); err != nil {
		return err
	}
	if err := same("reduce_scatter", part, sum[at:at+counts[me]]); err != nil {
		return err
	}
	if _, err := g.ReduceScatter(ctx, F32(in[at:at+counts[me]]), F32(in), Avg, given); err != nil {
		return err
	}
	if err := same("reduce_scatter in place", in[at:at+counts[me]], sum[at:at+counts[me]]); err != nil {
		return err
	}

	clear(part)
	if _, err := g.Scatter(ctx, F32(part), F32(input(me)), given, root); err != nil {
		return err
	}
	whole := input(root)
	if err := same("scatter", part, whole[at:at+counts[me]]); err != nil {
		return err
	}
	out, want = make([]float32, total), make([]float32, total)
	if me == root {
		want = whole
	}
	if _, err := g.Gather(ctx, F32(out), F32(part), given, root); err != nil {
		return err
	}
	if err := same("gather", out, want); err != nil {
		return err
	}
	if me == root { // the root's own part is already in place
		clear(out)
		copy(out[at:], part)
		part = out[at : at+counts[me]]
	}
	if _, err := g.Gather(ctx, F32(out), F32(part), given, root); err != nil {
		return err
	}
	return same("gather in place", out, want)
}

// In a Continue group, reduce and gather report a lost root in their Result, and scatter fails on all ranks. In a Raise group it is an
// ordinary loss.
func TestLostRoot(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		for _, mode := range []Mode{Continue, Raise} {
			for _, kind := range []collectives.Kind{collectives.Reduce, collectives.Gather, collectives.Scatter} {
				t.Run(fmt.Sprint(mode, " ", kind), func(t *testing.T) {
					cfg := cfg
					cfg.Options.Mode = mode
					ws, ctx := worlds(t, 3, cfg), within(t, 30*time.Second)
					x, y := [3][]float32{}, [3][]float32{}
					for _, err := range onAll(ws, func(w *World) error { _, err := w.Barrier(ctx); return err }) {
						require.NoError(t, err)
					}
					errs := onAll(ws, func(w *World) (err error) {
						if w.Rank() == 2 {
							return w.Close()
						}
						in, out := make([]float32, 30_000), make([]float32, 30_000)
						x[w.Rank()], y[w.Rank()] = in, out
						var res Result
						switch kind {
						case collectives.Reduce:
							res, err = w.Reduce(ctx, F32(out), F32(in), Sum, 2)
						case collectives.Gather:
							res, err = w.Gather(ctx, F32(out), F32(in[:10_000]), nil, 2)
						case collectives.Scatter:
							res, err = w.Scatter(ctx, F32(out[:10_000]), F32(in), nil, 2)
						}
						if err == nil && res.Active.Has(2) {
							err = fmt.Errorf("the lost root is said to be active: %+v", res)
						}
						return err
					})
					require.NoError(t, errs[2])
					for _, err := range errs[:2] {
						switch {
						case mode == Raise:
							var lost *RankLost
							require.ErrorAs(t, err, &lost)
							require.Equal(t, []int{2}, lost.Lost)
						case kind == collectives.Scatter:
							var gone *collectives.ErrSourceLost
							require.ErrorAs(t, err, &gone)
							require.Equal(t, 2, gone.Rank)
						default:
							require.NoError(t, err)
						}
					}
					require.Equal(t, errs[0], errs[1])
					for r := range 2 {
						require.Equal(t, make([]float32, 30_000), x[r])
						require.Equal(t, make([]float32, 30_000), y[r])
					}
					for _, err := range onAll(ws[:2], func(w *World) error { _, err := w.Barrier(ctx); return err }) {
						require.NoError(t, err)
					}
				})
			}
		}
	})
}

// A call with invalid counts is rejected, and nothing is issued.
func TestBadParts(t *testing.T) {
	w, ctx := worlds(t, 1, Config{Capacity: 2})[0], within(t, 30*time.Second)
	x, y := F32(make([]float32, 4)), F32(make([]float32, 3))
	for want, f := range map[string]func() (Result, error){
		"reduce: input has 16 bytes, output 12":                         func() (Result, error) { return w.Reduce(ctx, y, x, Sum, 0) },
		"reduce: root is rank 7, the group has 2 ranks":                 func() (Result, error) { return w.Reduce(ctx, x, x, Sum, 7) },
		"reduce: input is f32, output u8":                               func() (Result, error) { return w.Reduce(ctx, U8(x.Data), x, Sum, 0) },
		"reduce_scatter: output has 12 bytes, the part of rank 0 is 16": func() (Result, error) { return w.ReduceScatter(ctx, y, x, Sum, nil) },
		"reduce_scatter: 2 counts given, the group has 1 ranks":         func() (Result, error) { return w.ReduceScatter(ctx, x, x, Sum, []int{2, 2}) },
		"reduce_scatter: parts have 12 bytes, the input 16":             func() (Result, error) { return w.ReduceScatter(ctx, y, x, Sum, []int{3}) },
		"reduce_scatter: reduceop(77) of f32: unknown reduction":        func() (Result, error) { return w.ReduceScatter(ctx, x, x, 77, nil) },
		"gather: parts have 12 bytes, the output 16":                    func() (Result, error) { return w.Gather(ctx, x, y, nil, 0) },
		"gather: part of rank 0 has -4 bytes":                           func() (Result, error) { return w.Gather(ctx, x, x, []int{-1}, 0) },
		"scatter: parts have 12 bytes, the input 16":                    func() (Result, error) { return w.Scatter(ctx, y, x, nil, 0) },
		"gather: parts of [3 0] bytes are not whole elements of f32": func() (Result, error) {
			return w.Do(ctx, &collectives.Call{Kind: collectives.Gather, DType: x.DType, In: y.Data, Out: x.Data, OutParts: []int{3}})
		},
	} {
		_, err := f()
		require.EqualError(t, err, "serry: "+want)
	}
	res, err := w.Barrier(ctx)
	require.NoError(t, err)
	require.Equal(t, uint64(1), res.Seq)
}
