package pg

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"testing"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/race"

	"github.com/stretchr/testify/require"
)

func TestForcedPlansOverSockets(t *testing.T) {
	ws := worlds(t, 3, Config{Links: "tcp"})
	for _, id := range []plan.ID{plan.OneShot, plan.Slices, plan.Doubling, plan.Bruck, plan.Binomial, plan.Halving, plan.Rabenseifner, plan.Ring} {
		all(t, ws, func(w *World) error {
			g, err := w.Sub(t.Context(), []int{0, 1, 2}, Options{Plan: id, AnyOrder: id.Reorders(), Mode: Raise})
			if err != nil {
				return err
			}
			x := make([]float32, 300_001)
			for i := range x {
				x[i] = float32(i * (w.Rank() + 1))
			}
			res, err := g.AllReduce(t.Context(), F32(x), F32(x), dtype.Sum)
			if err != nil || res.Plan != id || res.Reordered != id.Reorders() {
				return fmt.Errorf("%v: taken %v, reordered %v: %w", id, res.Plan, res.Reordered, err)
			}
			for i := range x {
				if x[i] != float32(6*i) {
					return fmt.Errorf("%v: element %d is %v", id, i, x[i])
				}
			}
			return nil
		})
	}
	_, err := ws[0].Sub(t.Context(), []int{0, 1}, Options{Plan: plan.Ring})
	require.ErrorContains(t, err, "set AnyOrder")
}

func TestGroupsHaveTheWorldsPlan(t *testing.T) {
	w := worlds(t, 1, Config{Options: Options{Plan: plan.Ring, AnyOrder: true}})[0]
	g, err := w.Sub(t.Context(), []int{0}, Options{})
	require.NoError(t, err)
	require.Equal(t, plan.Ring, g.Options().Plan)
}

func TestOperationsOverSocketsDoNotAllocate(t *testing.T) {
	if race.Enabled {
		t.Skip("pools drop what they are given")
	}
	for _, id := range []plan.ID{plan.OneShot, plan.Doubling, plan.Slices} {
		ws := worlds(t, 2, Config{Links: "tcp", Options: Options{Plan: id}})
		mallocs := func(rounds int) uint64 {
			all(t, ws, func(w *World) (err error) {
				x := F32(make([]float32, 8))
				for i := 0; i < rounds && err == nil; i++ {
					_, err = w.AllReduce(context.Background(), x, x, dtype.Sum)
				}
				return err
			})
			var m runtime.MemStats
			runtime.ReadMemStats(&m)
			return m.Mallocs
		}
		before := mallocs(100)
		require.Less(t, mallocs(1000)-before, uint64(1000), "%v: in 2,000 calls; the loop has some by the clock", id)
	}
}

// An operation that takes many hops may still be running when the pair that was issued after it is combined.
func TestPairAfterALongOperation(t *testing.T) {
	ws := worlds(t, 3, Config{Links: "tcp", Options: Options{Mode: Raise, Pairs: true, SlotBytes: 8192}})
	all(t, ws, func(w *World) error {
		ctx, b := t.Context(), make([]byte, 4<<20)
		x := &Exchange{Sizes: make([]int, 3), Fill: func(int, []byte) {}, Take: func([][]byte) error { return nil }}
		before, err := w.Start(&collectives.Call{Kind: collectives.AllReduce, DType: dtype.I32, Reduce: dtype.Sum, In: b, Out: b})
		if err != nil {
			return err
		}
		p, err := w.StartPair(ctx, x)
		if err == nil {
			err = errors.Join(p.Dispatched(ctx), p.StartCombine(ctx, x))
		}
		if err == nil {
			_, err = p.Combined(ctx)
		}
		if err == nil && !before.Done() {
			err = errors.New("the pair has overtaken it")
		}
		return err
	})
}
