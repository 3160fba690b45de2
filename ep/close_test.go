package ep

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// rounds returns the number of rounds to run. It is lower with -short, which the run under the race detector uses.
func rounds(n int) int {
	switch {
	case testing.Short():
		return n / 6
	case !long.Enabled:
		return n / 3
	}
	return n
}

// Ranks close the Buffer at random points, also in the middle of a step. Those that go on must see the same ranks in every step.
func TestRanksCloseOneByOne(t *testing.T) {
	long.Slow(t)
	const ranks, steps = 4, 6
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		var seen sync.Map
		onRanks(t, ranks, pc, func(ctx context.Context, w *pg.World) error {
			for round := range rounds(12) {
				cfg, rng := small(t, ranks, ranks, Rerun), rand.New(rand.NewPCG(uint64(round), uint64(w.Rank())))
				cfg.Hidden <<= round % 2 * 7 // alternate between large rows, which are read, and small ones, which are sent
				buf, err := New(ctx, w.Group, cfg)
				if err != nil {
					return err
				}
				b := randomBatch(5, uint64(w.Rank()), uint64(round), &cfg, 20)
				for step := range rng.IntN(steps) {
					rep, err := checkedStep(ctx, buf, b)
					if first, _ := seen.LoadOrStore([2]int{round, step}, rep.Active); err != nil || rep.Tainted > 0 || first != rep.Active {
						return fmt.Errorf("round %d, step %d: %+v, %v; another rank saw %v", round, step, rep, err, first)
					}
				}
				switch rng.IntN(3) {
				case 0:
					_, err = buf.StartDispatchBatch(ctx, batchOf(buf, b))
				case 1:
					_, err = buf.DispatchBatch(ctx, batchOf(buf, b))
				}
				if err = errors.Join(err, buf.Close(ctx)); err != nil {
					return fmt.Errorf("round %d: %w", round, err)
				}
				if res, err := w.Barrier(ctx); err != nil || res.Active.Len() != ranks {
					return fmt.Errorf("round %d: the world has %v, %v", round, res.Active, err)
				}
			}
			return w.Leave(ctx)
		})
	})
}

func TestClosingTogetherKeepsTheView(t *testing.T) {
	long.Slow(t)
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		onRanks(t, 3, pc, func(ctx context.Context, w *pg.World) error {
			cfg := small(t, 3, 1, Fail)
			for range rounds(300) {
				buf, err := New(ctx, w.Group, cfg)
				if err == nil {
					_, err = checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), 0, &cfg, 3))
				}
				if err != nil {
					return err
				}
				if err := buf.Close(ctx); err != nil {
					return err
				}
			}
			if w.Epoch() != 1 {
				return fmt.Errorf("the epoch is %d", w.Epoch())
			}
			return nil
		})
	})
}

// Rank 2 closes its Buffer and ends. Its replacement is a member of the Buffer again if its Config fits, and otherwise fails alone.
func TestReplacementInheritsOrFailsAlone(t *testing.T) {
	usual := Config{Experts: 9, TopK: 3, Hidden: 64, Replicas: 2, Policy: Rerun}
	moved := mustPlace(t, 9, 3, 3)
	for name, c := range map[string]struct {
		change        func(*Config)
		atNew, atStep string
		active        int
	}{
		"default":   {change: func(*Config) {}, active: 3},
		"present":   {change: func(c *Config) { c.Placement = moved }, active: 3},
		"outdated":  {change: func(c *Config) { c.Placement = mustPlace(t, 9, 3, 2) }, atStep: "another Placement than ranks 0-1", active: 2},
		"different": {change: func(c *Config) { c.Hidden = 32 }, atNew: "rank 2 has Hidden 32", active: 2},
	} {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			store, b := rendezvous.NewMem(), randomBatch(1, 0, 0, &usual, 5)
			join := func(rank int, rejoin bool, cfg Config) (*pg.World, *Buffer, error) {
				w, err := pg.Join(ctx, pg.Config{Rank: rank, Size: 3, Store: store, Rejoin: rejoin, Options: pg.Options{Timeout: time.Hour}})
				require.NoError(t, err)
				t.Cleanup(func() { _ = w.Close() })
				buf, err := New(ctx, w.Group, cfg)
				return w, buf, err
			}
			var ranks sync.WaitGroup
			for rank := range 2 {
				ranks.Go(func() {
					w, buf, err := join(rank, false, usual)
					require.NoError(t, err)
					require.NoError(t, buf.SetPlacement(moved))
					buf.Attach([]byte("state"))
					for passed := (pg.Passed{}); len(passed.Joined) == 0; {
						_, err = checkedStep(ctx, buf, b)
						require.NoError(t, err)
						if rank == 0 && passed.Count == 0 {
							require.NoError(t, store.Set(ctx, "departed", []byte{1}))
						}
						passed, err = w.Boundary(ctx, nil)
						require.NoError(t, err)
					}
					rep, err := checkedStep(ctx, buf, b)
					require.NoError(t, err)
					require.Equal(t, route.All(c.active), rep.Active)
				})
			}
			defer ranks.Wait()
			w, buf, err := join(2, false, usual)
			require.NoError(t, err)
			require.NoError(t, buf.Close(ctx))
			_, err = store.Get(ctx, "departed")
			require.NoError(t, err)
			require.NoError(t, w.Close())

			cfg := usual
			c.change(&cfg)
			w, buf, err = join(2, true, cfg)
			if c.atNew != "" {
				require.ErrorContains(t, err, c.atNew)
				_, err = New(ctx, w.Group, usual)
				require.ErrorContains(t, err, "restart the process")
				return
			}
			require.NoError(t, err)
			require.Equal(t, "state", string(buf.Attached()))
			_, err = checkedStep(ctx, buf, b)
			if c.atStep != "" {
				require.ErrorIs(t, err, pg.ErrEvicted)
				require.ErrorContains(t, err, c.atStep)
				return
			}
			require.NoError(t, err)
			require.Equal(t, moved, buf.Config().Placement)
		})
	}
}

func FuzzParseLegacy(f *testing.F) {
	p, _ := route.Contiguous(5, 3, 2)
	f.Add(newInheritance(&Buffer{cfg: Config{Placement: p}}, inherited{attached: []byte("state")}).encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if x, err := parseInheritance(b); err == nil {
			again, err := parseInheritance(newInheritance(&Buffer{cfg: Config{Placement: x.Placement}}, x).encode())
			require.NoError(t, err)
			require.Equal(t, x.Placement, again.Placement)
			require.Equal(t, x.attached, again.attached)
		}
	})
}
