package pg

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/collectives"
)

func requireLoss(ctx context.Context, t *testing.T, g *Group, slot int) {
	t.Helper()
	_, err := g.Barrier(ctx)
	var lost *RankLost
	require.ErrorAs(t, err, &lost)
	require.Equal(t, []int{slot}, lost.Slots)
}

func requireResumed(ctx context.Context, t *testing.T, g *Group, slots ...int) {
	t.Helper()
	set, _, err := g.Resume(ctx)
	require.NoError(t, err)
	require.Equal(t, slots, set.Slots())
}

// requireInStep checks that the next operation of groups[0] and groups[1] succeeds.
func requireInStep(ctx context.Context, t *testing.T, ws []*World, groups []*Group) {
	t.Helper()
	all(t, ws[:2], func(w *World) error {
		_, err := groups[w.Rank()].Barrier(ctx)
		return err
	})
}

// Rank 3 dies, and ranks 0 and 1 handle that. Rank 2 dies between their calls of Resume.
func TestResumeLeavesALaterLoss(t *testing.T) {
	for _, name := range []string{"automatic", "manual", "future", "subgroup"} {
		t.Run(name, func(t *testing.T) {
			ws := worlds(t, 4, Config{Options: Options{Mode: Raise, ManualResume: name == "manual"}})
			ctx := within(t, time.Minute)
			groups := []*Group{ws[0].Group, ws[1].Group, nil, nil}
			if name == "subgroup" { // the program's handler also resumes a group in which nothing has failed
				all(t, ws, func(w *World) (err error) {
					groups[w.Rank()], err = w.Sub(ctx, []int{0, 1, 2, 3}, Options{Mode: Raise})
					return err
				})
			}
			closeAndAwaitLoss(t, ws, 3)
			for _, w := range ws[:2] {
				if name != "future" {
					requireLoss(ctx, t, w.Group, 3)
					continue
				}
				work, err := w.Start(&collectives.Call{Kind: collectives.Barrier})
				require.NoError(t, err)
				require.True(t, work.Done())
			}
			requireResumed(ctx, t, groups[0], 0, 1, 2)
			closeAndAwaitLoss(t, ws, 2)
			requireResumed(ctx, t, groups[1], 0, 1, 2)
			requireResumed(ctx, t, groups[1], 0, 1, 2) // a second call changes nothing
			for _, g := range groups[:2] {
				requireLoss(ctx, t, g, 2)
				requireResumed(ctx, t, g, 0, 1)
			}
			requireInStep(ctx, t, ws, groups)
		})
	}
}

// A program that calls Resume in every step has not been told of a loss, although its process may know of one.
func TestResumeLeavesAnUnreportedLoss(t *testing.T) {
	ws := worlds(t, 3, Config{Options: Options{Mode: Raise}})
	ctx := within(t, time.Minute)
	groups := []*Group{ws[0].Group, ws[1].Group}
	requireResumed(ctx, t, groups[0], 0, 1, 2)
	require.NoError(t, ws[2].Close())
	require.Eventually(t, func() bool { return groups[1].comm.Current().N == 2 }, 30*time.Second, time.Millisecond)
	requireResumed(ctx, t, groups[1], 0, 1, 2)
	for _, g := range groups {
		requireLoss(ctx, t, g, 2)
	}
	requireInStep(ctx, t, ws, groups)
}

// Survivors may learn of the same loss in different ways. They stay in step if each calls Resume afterwards.
func TestResumeAfterALossSeenElsewhere(t *testing.T) {
	ways := map[string]func(ctx context.Context, t *testing.T, w *World){
		"event": func(ctx context.Context, t *testing.T, w *World) {
			for {
				select {
				case e := <-w.Events():
					if len(e.Lost) > 0 {
						return
					}
				case <-ctx.Done():
					t.Fatal("no event has reported the loss")
				}
			}
		},
		"query": func(_ context.Context, t *testing.T, w *World) {
			require.Eventually(t, func() bool { return !w.IsActive(2) }, 30*time.Second, time.Millisecond)
		},
		"message": func(ctx context.Context, t *testing.T, w *World) {
			require.ErrorAs(t, w.Recv(ctx, U8(make([]byte, 1)), 2, 0), new(*RankLost))
		},
	}
	for name, learn := range ways {
		t.Run(name, func(t *testing.T) {
			ws := worlds(t, 3, Config{Options: Options{Mode: Raise}})
			ctx := within(t, time.Minute)
			require.NoError(t, ws[2].Close())
			requireLoss(ctx, t, ws[0].Group, 2)
			learn(ctx, t, ws[1])
			for _, w := range ws[:2] {
				requireResumed(ctx, t, w.Group, 0, 1)
			}
			requireInStep(ctx, t, ws, []*Group{ws[0].Group, ws[1].Group})
		})
	}
}
