package pg

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/testing/long"
)

// carryOn makes a call that needs no other rank, and shows that the program is not ending.
func carryOn(t *testing.T, w *World) {
	_, err := w.Boundary(t.Context(), nil)
	require.NoError(t, err)
}

// twoSubgroups returns two groups of all ranks, by rank.
func twoSubgroups(ctx context.Context, t *testing.T, ws []*World, opts Options) [][2]*Group {
	groups := make([][2]*Group, len(ws))
	for i := range 2 {
		all(t, ws, func(w *World) (err error) {
			groups[w.Rank()][i], err = w.Sub(ctx, nil, opts)
			return err
		})
	}
	return groups
}

// untilLoss repeats a barrier until it fails, or runs without rank 0.
func untilLoss(ctx context.Context, g *Group) error {
	for {
		result, err := g.Barrier(ctx)
		if err != nil || !result.Active.Has(0) {
			return err
		}
	}
}

func TestCancelledRankIsALossIfItEnds(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		for _, next := range []string{"exits", "leaves", "closes its groups", "carries on", "had a deadline"} {
			t.Run(next, func(t *testing.T) {
				ws, ctx := worlds(t, 3, cfg), within(t, time.Minute)
				groups := twoSubgroups(ctx, t, ws, Options{Timeout: time.Hour})
				ended, cancel := context.WithCancel(ctx)
				cancel()
				if next == "had a deadline" {
					ended = within(t, 0)
				}
				_, err := groups[0][0].Barrier(ended)
				require.ErrorIs(t, err, ended.Err())
				errs := onAll(ws, func(w *World) error {
					own := groups[w.Rank()]
					switch {
					case w.Rank() != 0:
						if err := untilLoss(ctx, own[0]); err != nil {
							return err
						}
						return untilLoss(ctx, own[1])
					case next == "exits":
						return w.Close()
					case next == "leaves":
						return w.Leave(ctx)
					case next == "closes its groups":
						require.NoError(t, own[0].Close(ctx))
						return own[1].Close(ctx)
					case next == "carries on":
						carryOn(t, w)
					}
					return nil
				})
				var want error
				if next == "carries on" || next == "had a deadline" {
					want = ErrFailed
				}
				require.NoError(t, errs[0])
				require.ErrorIs(t, errs[1], want)
				require.ErrorIs(t, errs[2], want)
			})
		}
	})
}

func TestCancelledRankThatIdlesIsLate(t *testing.T) {
	long.Slow(t)
	links(t, func(t *testing.T, cfg Config) {
		ws, ctx := worlds(t, 2, cfg), within(t, time.Minute)
		groups := twoSubgroups(ctx, t, ws, Options{Timeout: time.Second})
		ended, cancel := context.WithCancel(ctx)
		cancel()
		large := F32(make([]float32, 1<<20)) // the peer needs more of this rank than its arrival
		_, err := groups[0][0].AllReduce(ended, large, large, dtype.Sum)
		require.ErrorIs(t, err, context.Canceled)
		large = F32(make([]float32, 1<<20))
		result, err := groups[1][0].AllReduce(ctx, large, large, dtype.Sum)
		require.NoError(t, err)
		require.Equal(t, []int{1}, result.Active.Slots())
	})
}

func TestCloseDuringAPanicIsALoss(t *testing.T) {
	ws, ctx := worlds(t, 2, Config{}), within(t, time.Minute)
	groups := twoSubgroups(ctx, t, ws, Options{Timeout: time.Hour})
	require.Panics(t, func() {
		defer groups[0][0].Close(ctx)
		panic("a bug")
	})
	require.NoError(t, untilLoss(ctx, groups[1][0]))
}

func TestMismatchFailsTheWorldOnAllRanks(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		ws, ctx := worlds(t, 3, cfg), within(t, time.Minute)
		reduce := func(w *World) error {
			x := F32(make([]float32, 1+w.Rank()/2))
			_, err := w.AllReduce(ctx, x, x, dtype.Sum)
			return err
		}
		errs := onAll(ws, reduce)
		for _, err := range append(errs, onAll(ws, reduce)...) {
			require.ErrorIs(t, err, ErrMismatch)
			require.Equal(t, errs[0], err)
		}
		all(t, ws, func(w *World) error { return w.Leave(ctx) })
	})
}
