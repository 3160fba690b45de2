package pg

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg/internal/p2p"
)

// The members of a failed group keep its memory for a rank that has not completed the same operations, and free it once that rank is
// lost.
func TestFailedGroupIsReleased(t *testing.T) {
	long.Slow(t)
	links(t, func(t *testing.T, cfg Config) {
		for _, mode := range []Mode{Continue, Raise} {
			t.Run(mode.String(), func(t *testing.T) {
				ws := worlds(t, 3, cfg)
				ctx := within(t, 30*time.Second)
				gs := make([]*Group, 3)
				for _, err := range onAll(ws, func(w *World) (err error) {
					gs[w.Rank()], err = w.Sub(ctx, nil, Options{Mode: mode})
					return err
				}) {
					require.NoError(t, err)
				}
				last := gs[2] // this rank arrives at an operation, and then does nothing more
				require.True(t, last.driver.lock.tryLock())
				x, err := last.driver.issue(&collectives.Call{Kind: collectives.Barrier}, nil)
				require.NoError(t, err)
				for !x.op.Published() || !x.op.Sent() { // a link may not take the contribution at once
					require.NoError(t, ctx.Err())
					last.comm.Step(&x.op, false)
					time.Sleep(time.Millisecond)
				}
				for _, err := range onAll(ws[:2], func(w *World) error { _, err := gs[w.Rank()].Barrier(ctx); return err }) {
					require.NoError(t, err)
				}
				gs[0].Abort("enough")
				var first *GroupFailed
				for _, g := range gs[:2] {
					_, err := g.Barrier(ctx)
					require.ErrorAs(t, err, &first)
				}
				require.ErrorIs(t, gs[0].Close(ctx), ErrFailed)
				time.Sleep(3 * tidyEvery)
				require.NotNil(t, ws[0].groups.get(gs[0].id), "the last one may need what rank 0 has")

				closeAndAwaitLoss(t, ws, 2)
				require.Eventually(t, func() bool { return ws[0].groups.get(gs[0].id) == nil }, 5*time.Second, 10*time.Millisecond)
				_, err = gs[1].Barrier(ctx)
				var again *GroupFailed
				require.ErrorAs(t, err, &again)
				require.Equal(t, *first, *again, "what it failed of stays the same")
				require.ErrorIs(t, gs[1].Close(ctx), ErrFailed)
				require.Eventually(t, func() bool { return ws[1].groups.get(gs[1].id) == nil }, 5*time.Second, 10*time.Millisecond)
			})
		}
	})
}

// A rank closes a group after it has given up an operation, or gives up during Close. The group fails on all members, and no rank is
// blamed for being late.
func TestCloseAfterGivingUp(t *testing.T) {
	for _, at := range []string{"operation", "close"} {
		t.Run(at, func(t *testing.T) {
			links(t, func(t *testing.T, cfg Config) {
				ws := worlds(t, 3, cfg)
				ctx := within(t, 30*time.Second)
				gs := make([]*Group, 3)
				for _, err := range onAll(ws, func(w *World) (err error) {
					gs[w.Rank()], err = w.Sub(ctx, nil, Options{Timeout: time.Second})
					return err
				}) {
					require.NoError(t, err)
				}
				gaveUp := make(chan struct{})
				errs := onAll(ws, func(w *World) error {
					g := gs[w.Rank()]
					if w.Rank() == 1 {
						defer close(gaveUp)
						short, cancel := context.WithTimeout(ctx, 30*time.Millisecond)
						defer cancel()
						if at == "operation" {
							_, err := g.Barrier(short)
							require.ErrorIs(t, err, context.DeadlineExceeded)
						}
						return g.Close(short)
					}
					<-gaveUp
					for {
						if _, err := g.Barrier(ctx); err != nil {
							return err
						}
					}
				})
				require.Error(t, errs[1])
				for _, r := range []int{0, 2} {
					require.ErrorIs(t, errs[r], ErrFailed)
					require.ErrorContains(t, errs[r], "rank 1")
					require.Error(t, gs[r].Close(ctx))
				}
				require.ErrorIs(t, gs[0].Close(ctx), ErrClosed, "once more")
				for _, err := range onAll(ws, func(w *World) error { _, err := w.Barrier(ctx); return err }) {
					require.NoError(t, err, "the world goes on")
				}
				for _, w := range ws {
					require.Equal(t, 3, func() int { s, _ := w.Active(); return s.Len() }(), "nobody was taken for late")
					require.Eventually(t, func() bool { return w.groups.get(gs[0].id) == nil }, 5*time.Second, 10*time.Millisecond)
				}
			})
		})
	}
}

// This test creates more failed groups than a host has control words, so their words must be reused.
func TestManyFailedGroups(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	ws := worlds(t, 2, Config{})
	ctx := within(t, 60*time.Second)
	all(t, ws, func(w *World) error {
		for i := range 2200 {
			g, err := w.Sub(ctx, nil, Options{SlotBytes: 64 << 10})
			if err != nil {
				return fmt.Errorf("group %d: %w", i, err)
			}
			if w.Rank() == i%2 {
				g.Abort("enough")
			}
			if err := g.Close(ctx); err != nil && !errors.Is(err, ErrFailed) {
				return fmt.Errorf("group %d: %w", i, err)
			}
		}
		return nil
	})
}

// Calls on a closed group do not touch its memory, which another group may be using.
func TestClosedGroupsMemory(t *testing.T) {
	w := worlds(t, 1, Config{ArenaBytes: 8 << 20, Options: Options{SlotBytes: 8 << 10}})[0]
	ctx := within(t, 10*time.Second)
	g, err := w.Sub(ctx, nil, Options{SlotBytes: 8 << 10})
	require.NoError(t, err)
	require.NoError(t, g.Close(ctx))
	require.Eventually(t, func() bool { return w.groups.get(g.id) == nil }, 5*time.Second, time.Millisecond)
	now := func() string { return string(w.proc.ground.Arena()) }
	before := now()
	g.comm.Owe(1)
	g.comm.ShowMessage(1, 0, 1)
	_, err = g.Barrier(ctx)
	require.ErrorIs(t, err, ErrClosed)
	require.True(t, before == now())
}

// An operation that starts just before the group is closed ends, even without a waiter.
func TestIssuedBeforeAClose(t *testing.T) {
	w := worlds(t, 1, Config{})[0]
	ctx := within(t, 10*time.Second)
	for range 10 { // the progress goroutine sees the start and the close together
		g, err := w.Sub(ctx, nil, Options{})
		require.NoError(t, err)
		x, err := g.Start(barrier())
		require.NoError(t, err)
		require.Eventually(t, x.Done, 5*time.Second, time.Millisecond)
		require.Eventually(t, g.driver.lock.tryLock, 5*time.Second, time.Millisecond)
		x, err = g.driver.issue(barrier(), nil)
		require.NoError(t, err)
		g.stop()
		g.driver.release()
		require.Eventually(t, x.Done, 5*time.Second, time.Millisecond)
	}
}

// Leave must not wait for confirmation of messages in a group that all members have closed, since none will come.
func TestLeaveWhileAGroupCloses(t *testing.T) {
	var mute atomic.Bool
	ws := worlds(t, 2, Config{Wrap: func(l device.Link) device.Link {
		return selectiveLink{l, func(f *device.Frame) bool {
			return mute.Load() && f.Kind == wire.KindP2P && f.Flags == p2p.FlagLast && f.Seq == 0
		}}
	}})
	ctx := within(t, 10*time.Second)
	gs := make([]*Group, 2)
	all(t, ws, func(w *World) (err error) {
		gs[w.Rank()], err = w.Sub(ctx, nil, Options{})
		return err
	})
	require.NoError(t, gs[0].Send(ctx, F32([]float32{1}), 1, 0))
	mute.Store(true) // the request for confirmation gets no answer
	left := make(chan error, 1)
	go func() { left <- ws[0].Leave(ctx) }()
	require.Never(t, func() bool { return len(left) > 0 }, 50*time.Millisecond, time.Millisecond)
	all(t, ws, func(w *World) error { return gs[w.Rank()].Close(ctx) })
	require.NoError(t, <-left)
}
