package pg

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// worldsOf founds a world whose ranks have different configs, and returns its store too.
func worldsOf(t *testing.T, cfgs ...Config) ([]*World, rendezvous.Store) {
	st, err := rendezvous.Open(t.Context(), fmt.Sprintf("mem://%s-%d", t.Name(), time.Now().UnixNano()))
	require.NoError(t, err)
	ctx, ws := within(t, 30*time.Second), make([]*World, len(cfgs))
	var eg errgroup.Group
	for r, c := range cfgs {
		c.Rank, c.Size, c.Store = r, len(cfgs), st
		eg.Go(func() (err error) {
			ws[r], err = Join(ctx, c)
			if err == nil {
				t.Cleanup(func() { _ = ws[r].Close() })
			}
			return err
		})
	}
	require.NoError(t, eg.Wait())
	return ws, st
}

func TestTheLargestTimeoutCounts(t *testing.T) {
	t.Parallel()
	timeout := func(rank int) Options { return Options{Timeout: time.Duration(20+rank%2*10+rank) * time.Second} }
	ws, _ := worldsOf(t, Config{Options: timeout(0)}, Config{Options: timeout(1)}, Config{Options: timeout(2)})
	ctx := within(t, time.Minute)
	all(t, ws, func(w *World) error {
		sub, err := w.Sub(ctx, nil, timeout(w.Rank()))
		if err != nil {
			return err
		}
		named, err := w.Named(ctx, "g", []int{0, 1, 2}, timeout(w.Rank()))
		if err != nil {
			return err
		}
		for _, g := range []*Group{w.Group, sub, named} {
			if got := g.Options().Timeout; got != timeout(1).Timeout {
				return fmt.Errorf("group %x has the timeout %v", g.ID(), got)
			}
		}
		return nil
	})
}

func TestTheLargestDeadlineOfACallCounts(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	links(t, func(t *testing.T, cfg Config) {
		ws, ctx := worlds(t, 3, cfg), within(t, time.Minute)
		arrived := make(chan struct{})
		all(t, ws, func(w *World) error {
			call := &collectives.Call{Kind: collectives.Barrier, Deadline: 100 * time.Millisecond}
			switch w.Rank() {
			case 0:
				call.Deadline = time.Minute
				close(arrived)
			case 2:
				<-arrived
				time.Sleep(1500 * time.Millisecond)
			}
			res, err := w.Do(ctx, call)
			if err == nil && res.Active.Len() != 3 {
				err = fmt.Errorf("only %v took part", res.Active.Slots())
			}
			return err
		})
	})
}

func TestARankThatStaysAwayFromBoundaryIsLate(t *testing.T) {
	t.Parallel()
	cfg := Config{Options: Options{Timeout: 300 * time.Millisecond}}
	cfg.Capacity = 4
	ws, st := worldsOf(t, cfg, cfg, cfg)
	ctx := within(t, time.Minute)
	var eg errgroup.Group
	eg.Go(func() error {
		w, err := Join(ctx, Config{Rank: 3, Rejoin: true, Store: st})
		if err == nil {
			t.Cleanup(func() { _ = w.Close() })
		}
		return err
	})
	all(t, ws[:2], func(w *World) error {
		for !w.IsActive(3) && ctx.Err() == nil {
			if in := w.Newcomers(); in.Empty() {
				time.Sleep(time.Millisecond)
			} else if _, err := w.Boundary(context.Background(), nil); err != nil {
				return err
			}
		}
		return ctx.Err()
	})
	require.NoError(t, eg.Wait())
	_, err := ws[2].Barrier(ctx)
	require.ErrorIs(t, err, ErrEvicted)
	require.ErrorContains(t, err, "Boundary")
}

// Rank 1 is late in one group. Meanwhile, a second thread of each rank works in another group, where rank 1 waits for rank 0. That looks
// like a cycle, but must not be reported as a deadlock.
func TestThreadsAreNoDeadlock(t *testing.T) {
	t.Parallel()
	ws, ctx := worlds(t, 2, Config{}), within(t, time.Minute)
	all(t, ws, func(w *World) error {
		hasty, err := w.Sub(ctx, nil, Options{Timeout: 100 * time.Millisecond})
		if err != nil {
			return err
		}
		var eg errgroup.Group
		waiting, done := make(chan struct{}), make(chan struct{})
		eg.Go(func() error {
			if w.Rank() == 1 {
				<-done
			} else {
				<-waiting
			}
			_, err := hasty.Barrier(ctx)
			return err
		})
		eg.Go(func() error {
			defer close(done)
			close(waiting)
			if w.Rank() == 0 {
				for hasty.driver.waiting.seq.Load() == 0 && ctx.Err() == nil {
					time.Sleep(time.Millisecond)
				}
			}
			_, err := w.Barrier(ctx)
			if err == nil && w.Rank() == 0 {
				time.Sleep(time.Second)
			}
			if err == nil {
				_, err = w.Barrier(ctx)
			}
			return err
		})
		return eg.Wait()
	})
}

func TestErrorsOfSubgroupsUseWorldRanks(t *testing.T) {
	t.Parallel()
	ws, ctx := worlds(t, 4, Config{}), within(t, time.Minute)
	groups := make([][2]*Group, len(ws))
	all(t, ws, func(w *World) (err error) {
		for i := 0; i < 2 && err == nil; i++ {
			groups[w.Rank()][i], err = w.Sub(ctx, []int{2, 3}, Options{Mode: Raise})
		}
		return err
	})
	errs := make([]error, len(ws))
	all(t, ws[2:], func(w *World) error {
		b := U8(make([]byte, w.Rank()))
		_, errs[w.Rank()] = groups[w.Rank()][0].Broadcast(ctx, b, 0)
		return nil
	})
	require.ErrorIs(t, errs[2], ErrMismatch)
	require.Contains(t, errs[2].Error(), "rank 3 has 3 bytes")
	loseLast(t, ws)
	_, err := groups[2][1].Barrier(ctx)
	require.ErrorContains(t, err, "lost rank 3 (group rank 1)")
}

// Ranks 0 and 1 wait for an operation that is queued behind others, which wait for rank 2. Neither has arrived at it,
// but they do not wait for each other. Rank 3's timeout in another group makes the protocol follow their waits.
func TestWaitForAQueuedOperationIsNoDeadlock(t *testing.T) {
	ws := worlds(t, 4, Config{HeartbeatLimit: time.Minute, Options: Options{Timeout: time.Minute}})
	ctx, barrier := within(t, time.Minute), &collectives.Call{Kind: collectives.Barrier}
	all(t, ws, func(w *World) error {
		queued, err := w.Sub(ctx, []int{0, 1, 2}, Options{Depth: 1, Timeout: time.Minute})
		if err != nil {
			return err
		}
		impatient, err := w.Sub(ctx, []int{0, 1, 3}, Options{Timeout: time.Second})
		if err != nil {
			return err
		}
		if w.Rank() == 2 {
			time.Sleep(2 * time.Second)
		}
		var last *Work
		for i := 0; queued != nil && i < 6 && err == nil; i++ {
			last, err = queued.Start(barrier)
		}
		if last != nil {
			_, err = last.Wait(ctx)
		}
		if impatient != nil && err == nil {
			_, _ = impatient.Do(ctx, barrier) // on a busy machine, a rank may be late here
		}
		return err
	})
}

// Each rank queues operations in a group that the other never uses, which is a true deadlock.
func TestDeadlockBehindQueuedOperationsIsFound(t *testing.T) {
	ws, ctx := worlds(t, 2, Config{}), within(t, time.Minute)
	errs := onAll(ws, func(w *World) (err error) {
		var groups [2]*Group
		for i := 0; i < len(groups) && err == nil; i++ {
			groups[i], err = w.Sub(ctx, nil, Options{Depth: 1, Timeout: 2 * time.Second})
		}
		var last *Work
		for i := 0; i < 6 && err == nil; i++ {
			last, err = groups[w.Rank()].Start(&collectives.Call{Kind: collectives.Barrier})
		}
		if err == nil {
			_, err = last.Wait(ctx)
		}
		return err
	})
	for _, err := range errs {
		require.ErrorContains(t, err, "deadlock")
	}
}
