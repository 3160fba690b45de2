package pg

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// After a rank leaves, messages between the others continue. Their next collective returns the loss as usual.
func TestMessagesOutliveALeave(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		cfg.Options.Mode, cfg.Options.Timeout = Raise, 10*time.Second
		ws := worlds(t, 3, cfg)
		ctx := within(t, 30*time.Second)
		all(t, ws, func(w *World) error { _, err := w.Barrier(ctx); return err })
		var eg errgroup.Group
		early := []int64{0}
		eg.Go(func() error { return ws[0].Recv(ctx, I64(early), 1, 1) }) // this receive is posted before the rank leaves
		time.Sleep(10 * time.Millisecond)
		require.NoError(t, ws[2].Leave(ctx))
		require.Eventually(t, func() bool { a, _ := ws[0].Active(); b, _ := ws[1].Active(); return a.Len()+b.Len() == 4 }, 10*time.Second, time.Millisecond)
		require.NoError(t, ws[1].Send(ctx, I64([]int64{7}), 0, 1))
		require.NoError(t, eg.Wait())
		require.Equal(t, int64(7), early[0])
		eg.Go(func() error { return ws[0].Send(ctx, I64([]int64{8}), 1, 1) })
		require.NoError(t, ws[1].Recv(ctx, I64(early), 0, 1))
		require.NoError(t, eg.Wait())
		for r, err := range onAll(ws[:2], func(w *World) error { _, err := w.Barrier(ctx); return err }) {
			lost := &RankLost{}
			require.ErrorAs(t, err, &lost, "rank %d", r)
			require.Equal(t, []int{2}, lost.Lost)
		}
		all(t, ws[:2], func(w *World) error { _, err := w.Barrier(ctx); return err })
	})
}

// A Leave that times out while the others agree on it is not undone. Nothing new can be issued, and the next Leave waits for the
// agreement.
func TestLeaveAgain(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		ws := worlds(t, 3, cfg)
		ctx := within(t, 20*time.Second)
		g := ws[0].Group
		soon := func() context.Context { return within(t, 50*time.Millisecond) }

		// Leave must first wait until this message has arrived.
		require.NoError(t, g.Send(ctx, U8([]byte{1}), 1, 0))
		goOn := hold(ws[1])
		early, sent := ws[0].Leave(soon()), g.Send(ctx, U8([]byte{2}), 1, 0)
		goOn()
		require.ErrorIs(t, early, context.DeadlineExceeded)
		require.NoError(t, sent, "it is a member still")
		require.Eventually(t, func() bool { return !g.messages.box.Sending() }, 5*time.Second, time.Millisecond)
		require.NoError(t, g.Send(ctx, U8([]byte{3}), 1, 0))
		goOn = hold(ws[1])
		more := g.messages.box.Sending()
		goOn()
		require.True(t, more, "it has said that of what was sent before")
		require.Eventually(t, func() bool { return !g.messages.box.Sending() }, 5*time.Second, time.Millisecond)

		one, two := hold(ws[1]), hold(ws[2]) // block two event loops, so that no view change is possible
		early = ws[0].Leave(soon())
		_, err := g.Barrier(ctx)
		sent = g.Send(ctx, U8([]byte{4}), 1, 0)
		one()
		two()
		require.ErrorIs(t, early, context.DeadlineExceeded)
		require.ErrorIs(t, err, ErrClosed)
		require.ErrorIs(t, sent, ErrClosed)
		require.NoError(t, ws[0].Leave(ctx))
		for x := byte(1); x < 4; x++ {
			got := []byte{0}
			require.NoError(t, ws[1].Recv(ctx, U8(got), 0, 0))
			require.Equal(t, x, got[0])
		}
		all(t, ws[1:], func(w *World) error { _, err := w.Barrier(ctx); return err })
		require.Equal(t, []int{1, 2}, ws[1].activeRanks())
	})
}
