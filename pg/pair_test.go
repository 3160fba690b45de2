package pg

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

// pairOf runs a dispatch and its combine, and calls a function between the two.
func pairOf(ctx context.Context, g *Group, own func()) (Result, error) {
	x := Exchange{
		Sizes: make([]int, g.Size()),
		Fill:  func(int, []byte) {},
		Take:  func([][]byte) error { return nil },
	}
	p, err := g.StartPair(ctx, &x)
	if err != nil {
		return Result{}, err
	}
	if err := p.Dispatched(ctx); err != nil {
		return Result{}, err
	}
	own()
	if err := p.StartCombine(ctx, &x); err != nil {
		return Result{}, err
	}
	return p.Combined(ctx)
}

// A rank that dispatches and then stays in its own code is as late as one that never dispatches. No rank is late if all of them
// compute for long between the halves.
func TestLateBetweenTheHalves(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	links(t, func(t *testing.T, cfg Config) {
		const n, late, deadline = 3, 1, time.Second
		t.Parallel()
		ws := worlds(t, n, cfg)
		ctx := within(t, 30*time.Second)
		gs := make([]*Group, n)
		all(t, ws, func(w *World) (err error) {
			gs[w.Rank()], err = w.Sub(ctx, nil, Options{Mode: Raise, Pairs: true, Timeout: deadline})
			return err
		})
		all(t, ws, func(w *World) error {
			_, err := pairOf(ctx, gs[w.Rank()], func() { time.Sleep(deadline*3/2 + time.Duration(w.Rank())*deadline/5) })
			return err
		})

		hang, came := make(chan struct{}), make(chan error, 1)
		go func() {
			_, err := pairOf(ctx, gs[late], func() { <-hang })
			came <- err
		}()
		left := []*World{ws[0], ws[2]}
		for _, err := range onAll(left, func(w *World) error { _, err := pairOf(ctx, gs[w.Rank()], func() {}); return err }) {
			var lost *RankLost
			require.ErrorAs(t, err, &lost)
			require.Equal(t, []int{late}, lost.Slots)
			require.ErrorContains(t, err, fmt.Sprintf("rank %d is late: it has not arrived at the combine of op 2 of group %x", late, gs[0].ID()))
		}
		all(t, left, func(w *World) error {
			res, err := pairOf(ctx, gs[w.Rank()], func() {})
			require.False(t, res.Active.Has(late))
			return err
		})
		close(hang)
		require.ErrorIs(t, <-came, ErrEvicted)
	})
}
