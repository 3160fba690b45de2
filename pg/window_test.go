package pg

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/waitfor"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg/internal/p2p"
)

// holds returns how much a group buffers of a rank's messages, and checks that against its counters.
func holds(t testing.TB, g *Group, rank int) (n uint64) {
	t.Helper()
	require.NoError(t, g.messages.box.Audit(rank))
	return booked(g, rank)
}

// booked is like holds, but reads only the counters. Polling with holds would keep the mailbox's lock from the receiver.
func booked(g *Group, rank int) uint64 {
	return g.messages.box.Usage(rank).Held
}

// stuck waits until a call on g is waiting for a rank, and returns which call.
func stuck(t testing.TB, g *Group, rank int) (what string) {
	t.Helper()
	require.Eventually(t, func() bool {
		x, ok := g.messages.box.Waiting()
		what = waitfor.Op{Group: g.id, Seq: x.Seq}.String()
		return ok && x.Rank == rank
	}, 10*time.Second, time.Millisecond)
	return what
}

// A rank buffers unreceived messages up to Window, and the sender continues as they are received.
func TestWindow(t *testing.T) {
	long.Slow(t)
	links(t, func(t *testing.T, cfg Config) {
		cfg.Options.Timeout = 2 * time.Minute
		ws := worlds(t, 2, cfg)
		ctx := within(t, 4*time.Minute)
		for _, size := range []int{0, 1000, 1<<20 - 7, 3 << 20} {
			n := 3 * Window / (size + p2p.MessageCost)
			n = min(n, 70_000) // even empty messages fill the window with this many
			sent := make(chan error, 1)
			go func() {
				b := make([]byte, size)
				for i := range n {
					if size > 0 {
						binary.LittleEndian.PutUint64(b, uint64(i))
					}
					if err := ws[0].Send(ctx, U8(b), 1, uint32(size+i%2)); err != nil {
						sent <- err
						return
					}
				}
				sent <- nil
			}()
			require.Eventually(t, func() bool { return booked(ws[1].Group, 0)+uint64(size)+p2p.MessageCost > Window }, 2*time.Minute, time.Millisecond)
			require.LessOrEqual(t, holds(t, ws[1].Group, 0), uint64(Window))
			next := fmt.Sprintf("a send with tag %d of group 1", size+Window/(size+p2p.MessageCost)%2)
			require.Eventually(t, func() bool { return stuck(t, ws[0].Group, 1) == next }, 5*time.Second, time.Millisecond)
			x := worldHost{ws[0]}.Waiting(worldID)
			require.True(t, waitfor.IsMessage(x.Seq) && x.Missing.Has(1) && x.Missing.Len() == 1)
			time.Sleep(10 * time.Millisecond)
			b := make([]byte, size)
			for i := range n {
				if size > 1000 || i%1000 == 0 {
					require.LessOrEqual(t, holds(t, ws[1].Group, 0), uint64(Window))
				}
				require.NoError(t, ws[1].Recv(ctx, U8(b), 0, uint32(size+i%2)))
				if size > 0 {
					require.Equal(t, uint64(i), binary.LittleEndian.Uint64(b))
				}
			}
			require.NoError(t, <-sent)
			require.Zero(t, holds(t, ws[1].Group, 0))
		}
	})
}

// A message larger than Window is sent when the receiver has nothing else buffered, even if it has not reported its credit yet. Both sides
// may send such a message before they receive.
func TestLargerThanWindow(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		ws := worlds(t, 2, cfg)
		ctx := within(t, 60*time.Second)
		all(t, ws, func(w *World) error {
			other := 1 - w.Rank()
			in, out := make([]byte, Window+1000), bytes.Repeat([]byte{byte(w.Rank())}, Window+1000)
			small := make([]byte, 3)
			for range 2 {
				if err := w.Send(ctx, U8(small), other, 1); err != nil {
					return err
				}
				if err := w.Recv(ctx, U8(small), other, 1); err != nil {
					return err
				}
				if err := w.Send(ctx, U8(out), other, 2); err != nil {
					return err
				}
				if err := w.Recv(ctx, U8(in), other, 2); err != nil {
					return err
				}
				if in[0] != byte(other) || in[len(in)-1] != byte(other) {
					return fmt.Errorf("got %d .. %d", in[0], in[len(in)-1])
				}
			}
			return nil
		})
	})
}

// fill sends messages until the window is full.
func fill(t testing.TB, ctx context.Context, g *Group, to int) {
	for range 4 {
		require.NoError(t, g.Send(ctx, U8(make([]byte, Window/4-p2p.MessageCost)), to, 1))
	}
}

// A blocked send ends with its context, its timeout, the loss of the receiver, another loss in a Raise group, or the end of the group or
// the world. If the group continues, the whole window is available again.
func TestBlockedSendEnds(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		cfg.Options.Mode = Raise
		cfg.Options.Timeout = 400 * time.Millisecond
		ws := worlds(t, 4, cfg)
		ctx := within(t, 60*time.Second)
		one := U8([]byte{1})
		blocked := func(g *Group, to int) chan error {
			ch := make(chan error, 1)
			go func() { ch <- g.Send(ctx, one, to, 9) }()
			stuck(t, g, to)
			return ch
		}
		fill(t, ctx, ws[0].Group, 1)
		err := ws[0].Send(ctx, one, 1, 9)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, "serry: send to rank 1, tag 9: the peer did not receive the earlier messages within 400ms: context deadline exceeded", err.Error())
		short, cancel := context.WithTimeout(ctx, 20*time.Millisecond)
		require.ErrorIs(t, ws[0].Send(short, one, 1, 9), context.DeadlineExceeded)
		cancel()

		// Rank 3 is lost. A send that waits for rank 1 must report that first, and earlier messages are dropped.
		ch := blocked(ws[0].Group, 1)
		require.NoError(t, ws[2].Send(ctx, one, 1, 9)) // another sender has a window of its own
		closeAndAwaitLoss(t, ws, 3)
		lost := new(RankLost)
		require.ErrorAs(t, <-ch, &lost)
		require.Equal(t, []int{3}, lost.Lost)
		for _, w := range ws[:3] {
			_, err := w.Barrier(ctx)
			require.ErrorAs(t, err, &lost)
		}
		require.Zero(t, holds(t, ws[1].Group, 0))
		fill(t, ctx, ws[0].Group, 1)

		// The receiver is lost.
		ch = blocked(ws[0].Group, 1)
		closeAndAwaitLoss(t, ws, 1)
		require.ErrorAs(t, <-ch, &lost)
		require.Equal(t, []int{1}, lost.Lost)
		for _, r := range []int{0, 2} {
			_, err := ws[r].Barrier(ctx)
			require.ErrorAs(t, err, &lost)
		}

		// Finally the group is aborted, and then the rank leaves the world.
		gs := make([]*Group, 3)
		errs := onAll([]*World{ws[0], ws[2]}, func(w *World) (err error) {
			gs[w.Rank()], err = w.Sub(ctx, nil, Options{})
			return err
		})
		require.Equal(t, []error{nil, nil}, errs)
		g := gs[0]
		fill(t, ctx, g, 2)
		ch = blocked(g, 2)
		gs[2].Abort("no more")
		require.ErrorIs(t, <-ch, ErrFailed)
		fill(t, ctx, ws[0].Group, 2)
		ch = blocked(ws[0].Group, 2)
		require.NoError(t, ws[0].Close())
		require.ErrorIs(t, <-ch, ErrClosed)
	})
}

// rejoined admits a new process to a free rank, at a Boundary of the others.
func rejoined(t testing.TB, ctx context.Context, ws []*World, r int, cfg Config) {
	t.Helper()
	for _, w := range ws {
		if w != nil && w.proc.overErr() == nil {
			cfg.Peers = append(cfg.Peers, w.Invite())
		}
	}
	cfg.Rank, cfg.Rejoin = r, true
	ws[r] = nil
	in := make(chan error, 1)
	var w *World
	go func() {
		var err error
		w, err = Join(ctx, cfg)
		in <- err
	}()
	all(t, ws, func(w *World) error {
		for ctx.Err() == nil {
			p, err := w.Boundary(ctx, nil)
			if err != nil || len(p.Joined) > 0 {
				return err
			}
			time.Sleep(time.Millisecond)
		}
		return ctx.Err()
	})
	require.NoError(t, <-in)
	ws[r] = w
	t.Cleanup(func() { _ = w.Close() })
}

// Messages to and from a rank's old process take no room in its replacement's windows, in either direction, over several replacements.
func TestWindowAfterRejoin(t *testing.T) {
	long.Slow(t)
	for _, mode := range []Mode{Continue, Raise} {
		t.Run(mode.String(), func(t *testing.T) {
			links(t, func(t *testing.T, cfg Config) {
				cfg.Options.Mode, cfg.Options.Timeout = mode, 10*time.Second
				cfg.HeartbeatLimit = 200 * time.Millisecond
				ws := worlds(t, 3, cfg)
				ctx := within(t, 60*time.Second)
				for range 3 {
					fill(t, ctx, ws[0].Group, 1)
					fill(t, ctx, ws[1].Group, 0)
					full := make(chan error, 1)
					go func() { full <- ws[0].Send(ctx, U8([]byte{1}), 1, 1) }()
					stuck(t, ws[0].Group, 1)
					require.Eventually(t, func() bool { // wait until all of the data has arrived
						u := ws[0].messages.box.Usage(1)
						return u.Held == Window && !u.Arriving
					}, 10*time.Second, time.Millisecond)
					closeAndAwaitLoss(t, ws, 1)
					require.ErrorAs(t, <-full, new(*RankLost))
					rejoined(t, ctx, ws, 1, cfg)
					all(t, ws, func(w *World) error {
						if _, err := w.Barrier(ctx); err != nil && !errors.As(err, new(*RankLost)) {
							return err
						}
						return nil
					})
					if mode == Continue { // the dead process's messages can still be received
						for range 4 {
							require.NoError(t, ws[0].Recv(ctx, U8(make([]byte, Window/4-p2p.MessageCost)), 1, 1))
						}
					}
					all(t, ws[:2], func(w *World) error {
						other := 1 - w.Rank()
						b := make([]byte, Window/4-p2p.MessageCost)
						for i := range 4 {
							if err := w.Send(ctx, U8(b), other, uint32(i)); err != nil {
								return err
							}
						}
						for i := range 4 {
							if err := w.Recv(ctx, U8(b), other, uint32(i)); err != nil {
								return err
							}
						}
						return nil
					})
					require.Zero(t, holds(t, ws[0].Group, 1))
					require.Zero(t, holds(t, ws[1].Group, 0))
				}
			})
		})
	}
}

// The error for a cycle of a barrier, a receive and a send names all three.
func TestDeadlockWithMessages(t *testing.T) {
	ws := worlds(t, 3, Config{})
	ctx := within(t, 60*time.Second)
	gs := make([][]*Group, 3)
	for _, err := range onAll(ws, func(w *World) error {
		for _, limit := range []time.Duration{300 * time.Millisecond, 30 * time.Second} {
			g, err := w.Sub(ctx, nil, Options{Timeout: limit})
			if err != nil {
				return err
			}
			gs[w.Rank()] = append(gs[w.Rank()], g)
		}
		return nil
	}) {
		require.NoError(t, err)
	}
	fill(t, ctx, gs[1][1], 2)
	for _, err := range onAll(ws, func(w *World) (err error) {
		switch g := gs[w.Rank()]; w.Rank() {
		case 0:
			_, err = g[0].Barrier(ctx)
		case 1:
			err = g[1].Send(ctx, U8([]byte{1}), 2, 4)
		case 2:
			err = g[1].Recv(ctx, U8([]byte{1}), 0, 5)
		}
		return err
	}) {
		require.ErrorIs(t, err, ErrDeadlock)
		require.ErrorContains(t, err, "in a receive with tag 5 of group ")
		require.NotContains(t, err.Error(), "op 4")
	}
}
