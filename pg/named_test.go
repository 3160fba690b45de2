package pg

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// Members create named groups in both modes, in sequence and with reused names, while the other ranks do something else.
func TestNamed(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		for _, mode := range []Mode{Continue, Raise} {
			t.Run(mode.String(), func(t *testing.T) {
				ws := worlds(t, 4, cfg)
				ctx := within(t, 30*time.Second)
				o := Options{Mode: mode, SlotBytes: 8 << 10, Timeout: 10 * time.Second}
				for range 2 { // the second round reuses the names of groups that were closed
					all(t, ws, func(w *World) error {
						var made []uint64
						for _, slots := range [][]int{{2, 0, 3}, {1, 3}, {0, 1, 2, 3}} {
							if !slices.Contains(slots, w.Rank()) {
								continue
							}
							g, err := w.Named(ctx, fmt.Sprint("g", len(slots)), slots, o)
							if err != nil {
								return err
							}
							made = append(made, g.ID())
							if got, res, err := sum64(g, ctx, 1); err != nil || got != int64(len(slots)) || res.Active.Len() != len(slots) {
								return fmt.Errorf("%v: sum %d, %v, %v", slots, got, res.Active, err)
							}
						}
						var order []uint64
						for _, g := range w.Groups()[1:] {
							order = append(order, g.ID())
						}
						if !slices.Equal(order, made) {
							return fmt.Errorf("groups are %x, made were %x", order, made)
						}
						for _, g := range w.Groups()[1:] {
							if err := g.Close(ctx); err != nil {
								return err
							}
						}
						return nil
					})
				}
			})
		}
	})
}

// A member with different arguments gets an error that names the other rank, and the others do not continue without it.
func TestNamedMismatch(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		ws := worlds(t, 3, cfg)
		ctx := within(t, 30*time.Second)
		errs := onAll(ws, func(w *World) error {
			o := Options{SlotBytes: 8 << 10, Timeout: 10 * time.Second}
			if w.Rank() == 1 {
				time.Sleep(50 * time.Millisecond) // so that another rank's proposal comes first
				o.Depth = 2
			}
			_, err := w.Named(ctx, "g", []int{0, 1, 2}, o)
			return err
		})
		require.ErrorIs(t, errs[1], ErrMismatch)
		require.ErrorContains(t, errs[1], "rank 1 passed [0 1 2]")
		for _, r := range []int{0, 2} {
			require.ErrorIs(t, errs[r], ErrFailed, "rank %d", r)
		}
		all(t, ws, func(w *World) error { _, err := w.Barrier(ctx); return err })
		for _, slots := range [][]int{{0, 1}, {0, 2, 2}, {0, 2, 7}} {
			_, err := ws[2].Named(ctx, "h", slots, Options{})
			require.Error(t, err, "%v", slots)
		}
	})
}

// The members call Named at different times, and a non-member and a member die in between. All survivors get the group, or the same
// loss.
func TestNamedMeanwhile(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		for _, mode := range []Mode{Continue, Raise} {
			for _, dies := range []int{3, 4} { // rank 3 is not a member of the group, and rank 4 is
				t.Run(fmt.Sprint(mode, dies), func(t *testing.T) {
					ws := worlds(t, 5, cfg)
					ctx := within(t, 30*time.Second)
					o := Options{Mode: mode, SlotBytes: 8 << 10, Timeout: 10 * time.Second}
					gs, errs := make([]*Group, 5), make([]error, 5)
					var eg errgroup.Group
					join := func(r int) {
						eg.Go(func() error {
							gs[r], errs[r] = ws[r].Named(ctx, "g", []int{0, 1, 2, 4}, o)
							return nil
						})
					}
					join(0)
					join(1)
					time.Sleep(20 * time.Millisecond)
					closeAndAwaitLoss(t, ws, dies)
					join(2)
					left := []int{0, 1, 2}
					if dies == 3 {
						join(4)
						left = append(left, 4)
					}
					require.NoError(t, eg.Wait())
					if mode == Raise && dies == 4 {
						for _, r := range left {
							lost := &RankLost{}
							require.ErrorAs(t, errs[r], &lost, "rank %d", r)
							require.Equal(t, []int{4}, lost.Slots, "rank %d", r)
						}
						return
					}
					for _, r := range left {
						require.NoError(t, errs[r], "rank %d", r)
						eg.Go(func() error {
							if got, res, err := sum64(gs[r], ctx, 1<<r); err != nil || res.Active.Len() != len(left) {
								return fmt.Errorf("rank %d: %d of %v: %w", r, got, res.Active, err)
							}
							return nil
						})
					}
					require.NoError(t, eg.Wait())
				})
			}
		}
	})
}

// A replacement finds its group by name, and takes part in creating a later one. Groups that were closed before it joined do not
// interfere.
func TestNamedFound(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		st, err := rendezvous.Open(context.Background(), fmt.Sprintf("mem://%s-%d", t.Name(), time.Now().UnixNano()))
		require.NoError(t, err)
		ctx := within(t, 30*time.Second)
		o := Options{SlotBytes: 8 << 10, Timeout: 10 * time.Second}
		slots := []int{0, 1, 2}
		program := func(w *World, closed bool) error {
			if !closed { // the replacement finds the group by its name alone
				g, err := w.Named(ctx, "open", slots, o)
				if err == nil && g != w.Groups()[1] {
					err = errors.New("this is another group")
				}
				return err
			}
			for _, name := range []string{"closed", "open", "open"} {
				g, err := w.Named(ctx, name, slots, o)
				if err == nil && (name == "closed" || w.groups.lastUse(name) == 1) {
					err = g.Close(ctx)
				}
				if err != nil {
					return err
				}
			}
			return nil
		}
		ws := make([]*World, 3)
		var eg errgroup.Group
		join := func(r int, again bool) {
			eg.Go(func() (err error) {
				c := cfg
				c.Rank, c.Size, c.Store, c.Rejoin = r, 3, st, again
				ws[r], err = Join(ctx, c)
				return err
			})
		}
		for r := range ws {
			join(r, false)
		}
		require.NoError(t, eg.Wait())
		t.Cleanup(func() {
			for _, w := range ws {
				_ = w.Close()
			}
		})
		all(t, ws, func(w *World) error { return program(w, true) })
		closeAndAwaitLoss(t, ws, 2)
		join(2, true)
		done := make(chan error, 1)
		go func() { done <- eg.Wait() }()
		all(t, ws[:2], func(w *World) error {
			for {
				p, err := w.Boundary(ctx, nil)
				if err != nil || len(p.Joined) > 0 {
					return err
				}
				time.Sleep(time.Millisecond)
			}
		})
		require.NoError(t, <-done)
		require.NoError(t, program(ws[2], false))
		all(t, ws, func(w *World) error {
			g := w.Groups()[1]
			if got, _, err := sum64(g, ctx, 1); err != nil || got != 3 {
				return errors.Join(err, fmt.Errorf("sum %d", got))
			}
			n, err := w.Named(ctx, "closed", slots, o)
			if err != nil {
				return err
			}
			if got, _, err := sum64(n, ctx, 1); err != nil || got != 3 {
				return errors.Join(err, fmt.Errorf("sum %d", got))
			}
			return nil
		})
	})
}
