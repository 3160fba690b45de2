package pg

import (
	"context"
	"fmt"
	"runtime"
	"testing"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

// This test counts the allocations of all ranks together, in the steady state.
func TestSmallOperationsDoNotAllocate(t *testing.T) {
	for _, mode := range []Mode{Continue, Raise} {
		for _, n := range []int{1, 2, 3} {
			t.Run(fmt.Sprint(mode, n), func(t *testing.T) {
				ws := worlds(t, n, Config{Options: Options{Mode: mode}})
				ctx, cancel := context.WithCancel(context.Background()) // cancellable, as a real caller's is
				defer cancel()
				loop := func(rounds int) {
					all(t, ws, func(w *World) error {
						x := []float32{1, 2, 3, 4}
						in, out := F32(x), F32(make([]float32, 4))
						for range rounds {
							if _, err := w.AllReduce(ctx, out, in, dtype.Sum); err != nil {
								return err
							}
							if _, err := w.AllReduce(ctx, in, in, dtype.Max); err != nil { // in place
								return err
							}
							if _, err := w.Barrier(ctx); err != nil {
								return err
							}
							if _, err := w.Broadcast(ctx, in, 0); err != nil {
								return err
							}
						}
						return nil
					})
				}
				loop(200)
				const rounds = 500
				var before, after runtime.MemStats
				runtime.ReadMemStats(&before)
				loop(rounds)
				runtime.ReadMemStats(&after)
				perOp := float64(after.Mallocs-before.Mallocs) / float64(4*rounds*n)
				t.Logf("%.4f allocations an operation", perOp)
				require.Less(t, perOp, 0.05) // the small allowance covers starting the goroutines, and sleeping
				if n == 1 {
					w, x := ws[0], F32(make([]float32, 4))
					require.Zero(t, testing.AllocsPerRun(100, func() { _, _ = w.AllReduce(ctx, x, x, dtype.Sum) }))
					require.Zero(t, testing.AllocsPerRun(100, func() { _, _ = w.Barrier(ctx) }))
				}
			})
		}
	}
}

// No blocking operation allocates in the steady state. The test's world can grow, so the operations also have to pad the caller's counts to
// its capacity.
func TestNoOperationAllocates(t *testing.T) {
	long.Slow(t)
	for _, n := range []int{1, 2} {
		t.Run(fmt.Sprint(n), func(t *testing.T) {
			ws := worlds(t, n, Config{Capacity: 4, Options: Options{Mode: Raise, Pairs: true}})
			ctx, cancel := context.WithCancel(context.Background())
			defer cancel()
			each := make([][]func() error, n) // by rank
			for r, w := range ws {
				x, y, z := F32(make([]float32, 4)), F32(make([]float32, 4)), F32(make([]float32, 4*n))
				zz, counts := F32(make([]float32, 4*n)), make([]int, n)
				sizes := make([]int, n)
				for i := range n {
					counts[i], sizes[i] = 4, 16
				}
				ex := Exchange{Sizes: sizes, Fill: func(int, []byte) {}, Take: func([][]byte) error { return nil }}
				op := func(_ Result, err error) error { return err }
				pieces := collectives.Call{Kind: collectives.AllReduce, DType: dtype.F32, Reduce: dtype.Sum, Ins: [][]byte{x.Data, z.Data}, Outs: [][]byte{y.Data, zz.Data}}
				each[r] = []func() error{
					func() error { return op(w.Barrier(ctx)) },
					func() error { return op(w.AllReduce(ctx, y, x, dtype.Sum)) },
					func() error { return op(w.Broadcast(ctx, x, 0)) },
					func() error { return op(w.AllGather(ctx, z, x, nil)) },
					func() error { return op(w.AllGather(ctx, z, x, counts)) },
					func() error { return op(w.AllToAll(ctx, z, zz, nil, nil)) },
					func() error { return op(w.AllToAll(ctx, z, zz, counts, counts)) },
					func() error { return op(w.Reduce(ctx, y, x, dtype.Sum, 0)) },
					func() error { return op(w.ReduceScatter(ctx, y, z, dtype.Sum, nil)) },
					func() error { return op(w.ReduceScatter(ctx, y, z, dtype.Sum, counts)) },
					func() error { return op(w.Gather(ctx, z, x, nil, 0)) },
					func() error { return op(w.Scatter(ctx, y, z, counts, 0)) },
					func() error { return op(w.Do(ctx, &pieces)) },
					func() error { _, err := w.Boundary(ctx, nil); return err },
					func() error {
						p, err := w.StartPair(ctx, &ex)
						if err != nil {
							return err
						}
						if err := p.Dispatched(ctx); err != nil {
							return err
						}
						if err := p.StartCombine(ctx, &ex); err != nil {
							return err
						}
						return op(p.Combined(ctx))
					},
				}
			}
			for i := range each[0] {
				const runs = 200
				run := func(r, times int) error {
					for range times {
						if err := each[r][i](); err != nil {
							return err
						}
					}
					return nil
				}
				least := 1e9 // the best of several tries, since the runtime and the event loop sometimes allocate
				for range 5 {
					done := make(chan error, n)
					for r := 1; r < n; r++ {
						go func() { done <- run(r, runs+1) }() // AllocsPerRun runs once more, to warm up
					}
					least = min(least, testing.AllocsPerRun(runs, func() { require.NoError(t, run(0, 1)) }))
					for r := 1; r < n; r++ {
						require.NoError(t, <-done)
					}
				}
				require.Less(t, least, 0.5, "operation %d of the list", i)
			}
		})
	}
}
