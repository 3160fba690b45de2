package pg

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// Every member sees all joiners, including one that asks later, and admits them at one Boundary.
func TestNewcomersListsJoiners(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		t.Parallel()
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		st, err := rendezvous.Open(ctx, fmt.Sprintf("mem://%s-%d", t.Name(), time.Now().UnixNano()))
		require.NoError(t, err)
		cfg.Store, cfg.Size, cfg.Capacity = st, 2, 5
		ws := make([]*World, 5)
		var founders, newcomers errgroup.Group
		t.Cleanup(func() {
			cancel()
			_ = newcomers.Wait()
			for _, w := range ws {
				if w != nil {
					_ = w.Close()
				}
			}
		})
		join := func(r int, rejoin bool) func() error {
			return func() (err error) {
				c := cfg
				c.Rank, c.Rejoin = r, rejoin
				ws[r], err = Join(ctx, c)
				return err
			}
		}
		founders.Go(join(0, false))
		founders.Go(join(1, false))
		require.NoError(t, founders.Wait())
		members := ws[:2:2]
		require.Equal(t, Set{}, members[0].Newcomers())
		var asked []int
		for _, r := range []int{4, 2} {
			newcomers.Go(join(r, true))
			asked = append(asked, r)
			for _, w := range members {
				require.Eventually(t, func() bool { return w.Newcomers() == fault.SetOf(asked...) }, 10*time.Second, time.Millisecond, "%v: %v", asked, w.Newcomers())
			}
		}
		require.Equal(t, []int{0, 1}, members[0].activeRanks())
		all(t, members, func(w *World) error {
			for {
				p, err := w.Boundary(ctx, nil)
				if err != nil || len(p.Joined) == 2 {
					return err
				} else if len(p.Joined) == 1 {
					return fmt.Errorf("only %v came in", p.Joined)
				}
			}
		})
		require.NoError(t, newcomers.Wait())
		for _, r := range []int{0, 1, 2, 4} {
			require.Equal(t, []int{0, 1, 2, 4}, ws[r].activeRanks())
			require.Equal(t, Set{}, ws[r].Newcomers())
		}
	})
}

// A joiner for a rank beyond the founders' waits until the world is founded, whatever size it assumes.
func TestJoinerStartsBeforeTheWorld(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	st, err := rendezvous.Open(ctx, "mem://"+t.Name())
	require.NoError(t, err)
	var ws [3]*World
	var eg errgroup.Group
	for i, c := range []Config{{Rank: 0, Size: 2, Capacity: 3}, {Rank: 2, Size: 3, Capacity: 3, Rejoin: true}, {Rank: 1, Size: 2, Capacity: 3}} {
		c.Store = st
		eg.Go(func() (err error) {
			time.Sleep(time.Duration(i) * 100 * time.Millisecond)
			ws[i], err = Join(ctx, c)
			if err == nil && !c.Rejoin {
				for ready := (Set{}); err == nil && ready.Empty(); time.Sleep(time.Millisecond) {
					ready, err = ws[i].Admit(ctx, fault.SetOf(2))
				}
			}
			return err
		})
	}
	require.NoError(t, eg.Wait())
	for _, w := range ws {
		require.Equal(t, []int{0, 1, 2}, w.activeRanks())
		defer func() { _ = w.Close() }()
	}
}

// A program that calls Admit in each step sees the replacements in the same step on all ranks, although some ranks call it earlier, and
// never waits needlessly. The test repeats this several times.
func TestAdmitInSteps(t *testing.T) {
	long.Slow(t)
	links(t, func(t *testing.T, cfg Config) {
		t.Parallel()
		ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
		defer cancel()
		ws, running := worlds(t, 4, cfg), harness.Stopwatch(t)
		for i := range 10 {
			late := 50 * time.Millisecond
			if i == 0 {
				late = time.Second // the joiners start at different times
			}
			survivors := lose(t, ws, 1, 3)
			var newcomers errgroup.Group
			for _, r := range []int{1, 3} {
				newcomers.Go(func() error {
					time.Sleep(rand.N(late))
					c := ws[r].proc.cfg
					c.Rejoin = true
					w, err := Join(ctx, c)
					if err == nil {
						ws[r] = w
					}
					return err
				})
			}
			var steps [4]int
			all(t, survivors, func(w *World) error {
				wanted := fault.SetOf(1, 3)
				for step := 0; ; step++ {
					time.Sleep(rand.N(2 * time.Millisecond))
					begin := running()
					ready, err := w.Admit(ctx, wanted)
					if err != nil {
						return err
					}
					if d := running() - begin; d > 500*time.Millisecond {
						return fmt.Errorf("step %d waited for %v", step, d)
					}
					if active, _ := w.Active(); active.And(wanted) == wanted {
						steps[w.Rank()] = step
						return nil
					} else if ready == wanted {
						return fmt.Errorf("step %d: %v are ready, and %v are active", step, ready, active)
					}
					one := []float32{1}
					if _, err := w.AllReduce(ctx, F32(one), F32(one), Sum); err != nil {
						return err
					}
				}
			})
			require.Equal(t, steps[0], steps[2])
			require.NoError(t, newcomers.Wait())
			all(t, ws, func(w *World) error {
				one := []float32{1}
				_, err := w.AllReduce(ctx, F32(one), F32(one), Sum)
				if err == nil && one[0] != 4 {
					err = fmt.Errorf("%v ranks", one[0])
				}
				return err
			})
		}
	})
}

// Members that poll Admit meet at one point, however often each has polled, and also meet a member that calls Boundary.
func TestAdmitInALoop(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	ws := worlds(t, 3, Config{})
	survivors := lose(t, ws, 1)
	var newcomer errgroup.Group
	newcomer.Go(func() error {
		time.Sleep(200 * time.Millisecond)
		c := ws[1].proc.cfg
		c.Rejoin = true
		w, err := Join(ctx, c)
		if err == nil {
			ws[1] = w
		}
		return err
	})
	running := harness.Stopwatch(t)
	all(t, survivors, func(w *World) error {
		for ctx.Err() == nil {
			if ready, err := w.Admit(ctx, fault.SetOf(1)); err != nil || !ready.Empty() {
				return err
			}
			time.Sleep(time.Duration(1+20*w.Rank()) * time.Millisecond)
		}
		return ctx.Err()
	})
	require.Less(t, running(), time.Second)
	require.NoError(t, newcomer.Wait())
}

// A joiner that dies right after its admission counts as admitted on all members, even on one that learns of both at once.
func TestAdmitWhenJoinerDiesAfterAdmission(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	w := worlds(t, 2, Config{Capacity: 3})[0]
	worldHost{w}.Hold(1, fault.SetOf(2))
	go func() {
		for !w.gate.hasWaiters() {
			time.Sleep(time.Millisecond)
		}
		recordAdmission(w, 1, 2)
	}()
	ready, err := w.Admit(ctx, fault.SetOf(2))
	require.NoError(t, err)
	require.Equal(t, fault.SetOf(2), ready)
}

// In a world without operations, Admit stays at the Boundary of the last admission. That admission says nothing about a later joiner.
func TestAdmitIgnoresAnEarlierAdmission(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	w := worlds(t, 2, Config{Capacity: 3})[0]
	_, err := w.Admit(ctx, fault.SetOf(2))
	require.NoError(t, err)
	recordAdmission(w, 1, 2)

	worldHost{w}.Hold(0, fault.SetOf(2))
	go func() {
		for !w.gate.hasWaiters() && ctx.Err() == nil {
			time.Sleep(time.Millisecond)
		}
		worldHost{w}.Hold(2, fault.SetOf(2))
		for w.boundaries.count() < 2 && ctx.Err() == nil {
			time.Sleep(time.Millisecond)
		}
		worldHost{w}.Release()
	}()
	ready, err := w.Admit(ctx, fault.SetOf(2))
	require.NoError(t, err)
	require.Empty(t, ready.Slots())
}

// recordAdmission makes it look as if a rank had been admitted at a Boundary, and had died since.
func recordAdmission(w *World, boundary uint64, rank int) {
	newcomer := fault.Member{ID: fault.ID{Slot: rank, Inc: 1}}
	w.views.mu.Lock()
	in := fault.Install{View: *w.views.view}
	in.At, in.Joined = boundary, []fault.Member{newcomer}
	in.View.Members = append(slices.Clone(in.View.Members), newcomer)
	w.views.changes = append(w.views.changes, in)
	w.views.mu.Unlock()
	w.gate.install(boundary, []int{rank})
}

// lose closes some ranks, and returns the others once all have seen the loss.
func lose(t *testing.T, ws []*World, ranks ...int) (survivors []*World) {
	t.Helper()
	for r, w := range ws {
		if slices.Contains(ranks, r) {
			require.NoError(t, w.Close())
		} else {
			survivors = append(survivors, w)
		}
	}
	all(t, survivors, func(w *World) error {
		for {
			if res, err := w.Barrier(t.Context()); err != nil || res.Active.Len() == len(survivors) {
				return err
			}
		}
	})
	return survivors
}

func (w *World) activeRanks() []int {
	s, _ := w.Active()
	return s.Slots()
}
