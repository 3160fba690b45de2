package pg

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg/internal/p2p"
)

// selectiveLink is a link that reports being full for some frames.
type selectiveLink struct {
	device.Link
	full func(f *device.Frame) bool
}

func (l selectiveLink) Send(f *device.Frame) error {
	if f.Kind == wire.KindP2P && l.full(f) {
		return fmt.Errorf("%w: as the test wants", device.ErrFull)
	}
	return l.Link.Send(f)
}

// Frames that meet a full link (data, requests for room, credits) are resent.
func TestWindowOverFullLinks(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		var n atomic.Int32
		cfg.Wrap = func(l device.Link) device.Link {
			return selectiveLink{l, func(f *device.Frame) bool {
				k := n.Add(1)
				return f.Flags != 0 && k%4 != 0 || k%7 == 0
			}}
		}
		ws := worlds(t, 2, cfg)
		ctx := within(t, 60*time.Second)
		const size, count = 5 << 20, 12
		sent := make(chan error, 1)
		go func() {
			b := make([]byte, size)
			for i := range count {
				b[size-1] = byte(i)
				if err := ws[0].Send(ctx, U8(b), 1, 3); err != nil {
					sent <- err
					return
				}
			}
			sent <- nil
		}()
		stuck(t, ws[0].Group, 1)
		b := make([]byte, size)
		for i := range count {
			require.NoError(t, ws[1].Recv(ctx, U8(b), 0, 3))
			require.Equal(t, byte(i), b[size-1])
		}
		require.NoError(t, <-sent)
		require.NoError(t, ws[0].Send(ctx, U8(make([]byte, Window)), 1, 3)) // this send succeeds only if all credit has been returned
		require.NoError(t, ws[1].Recv(ctx, U8(make([]byte, Window)), 0, 3))
	})
}

// The sent part of a cancelled message takes no room in the window, even if the receiver could not be told at once.
func TestSendGivenUpInTheMiddle(t *testing.T) {
	long.Slow(t)
	links(t, func(t *testing.T, cfg Config) {
		for _, told := range []bool{true, false} {
			t.Run(fmt.Sprint("told ", told), func(t *testing.T) {
				var cut atomic.Bool
				cfg := cfg
				cfg.Wrap = func(l device.Link) device.Link {
					return selectiveLink{l, func(f *device.Frame) bool {
						return cut.Load() && (f.Offset > 0 || f.Flags == p2p.FlagCancel && !told)
					}}
				}
				ws := worlds(t, 2, cfg)
				ctx := within(t, 60*time.Second)
				for range 3 {
					cut.Store(true)
					short, cancel := context.WithTimeout(ctx, 150*time.Millisecond)
					require.ErrorIs(t, ws[0].Send(short, U8(make([]byte, Window/2)), 1, 1), context.DeadlineExceeded)
					cancel()
					require.Equal(t, !told, torn(ws[0].Group, 1))
					cut.Store(false)
					fill(t, ctx, ws[0].Group, 1)
					require.False(t, torn(ws[0].Group, 1))
					for range 4 {
						require.NoError(t, ws[1].Recv(ctx, U8(make([]byte, Window/4-p2p.MessageCost)), 0, 1))
					}
				}
				require.Zero(t, holds(t, ws[1].Group, 0))
			})
		}
	})
}

// torn reports whether the receiver has yet to learn that a message was cancelled.
func torn(g *Group, to int) bool {
	return g.messages.box.Usage(to).Torn
}

// A send that is cancelled while the link is full ends before its timeout. Repeated waits for it leave no listeners behind.
func TestCancelInTheMiddle(t *testing.T) {
	var cut atomic.Bool
	ws := worlds(t, 2, Config{Wrap: func(l device.Link) device.Link {
		return selectiveLink{l, func(f *device.Frame) bool { return cut.Load() && f.Offset > 0 }}
	}})
	cut.Store(true)
	w, err := ws[0].StartSend(U8(make([]byte, Window/2)), 1, 1)
	require.NoError(t, err)
	for range 5 {
		_, err = w.Wait(within(t, time.Millisecond))
		require.ErrorIs(t, err, context.DeadlineExceeded)
	}
	require.Nil(t, w.listeners.Load())
	begin := time.Now()
	w.Cancel(context.Canceled)
	require.Less(t, time.Since(begin), 5*time.Second)
	_, err = w.Outcome()
	require.ErrorIs(t, err, context.Canceled)
	cut.Store(false)
	ctx := within(t, 20*time.Second)
	require.NoError(t, ws[0].Send(ctx, U8([]byte{1}), 1, 1))
	require.Eventually(t, func() bool { // wait for the cancellation to arrive, since a receive would match the partial message until then
		return !ws[1].messages.box.Usage(0).Arriving
	}, 10*time.Second, time.Millisecond)
	require.NoError(t, ws[1].Recv(ctx, U8([]byte{0}), 0, 1))
}
