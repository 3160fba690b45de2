package pg

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg/internal/p2p"
)

// waits waits until all the Works have ended.
func waits(ctx context.Context, works ...*Work) error {
	for _, x := range works {
		if _, err := x.Wait(ctx); err != nil {
			return err
		}
	}
	return nil
}

// Ranks that all start sends of much more than Window, and only then receive in any order, do not deadlock.
func TestSendsBeforeReceives(t *testing.T) {
	long.Slow(t)
	links(t, func(t *testing.T, cfg Config) {
		ws := worlds(t, 3, cfg)
		ctx := within(t, 60*time.Second)
		const size, n = Window / 5, 12
		all(t, ws, func(w *World) error {
			var works []*Work
			in := map[int][][]byte{}
			for k := range n {
				for to := range 3 {
					if to == w.Rank() {
						continue
					}
					b := make([]byte, size)
					b[0], b[size-1] = byte(k), byte(w.Rank())
					x, err := w.StartSend(U8(b), to, uint32(k))
					if err != nil {
						return err
					}
					works = append(works, x)
				}
			}
			for k := range n {
				for from := range 3 {
					if from == w.Rank() {
						continue
					}
					if in[from] == nil {
						in[from] = make([][]byte, n)
					}
					k := n - 1 - k // receive in reverse order, so that the first message to arrive is received last
					in[from][k] = make([]byte, size)
					x, err := w.StartRecv(U8(in[from][k]), from, uint32(k))
					if err != nil {
						return err
					}
					works = append(works, x)
				}
			}
			if err := waits(ctx, works...); err != nil {
				return err
			}
			for from, bs := range in {
				for k, b := range bs {
					if b[0] != byte(k) || b[size-1] != byte(from) {
						return fmt.Errorf("from rank %d, tag %d: %d .. %d", from, k, b[0], b[size-1])
					}
				}
			}
			return nil
		})
		for _, w := range ws {
			for r := range 3 {
				require.Equal(t, p2p.Usage{}, w.messages.box.Usage(r))
				require.Zero(t, holds(t, w.Group, r))
			}
		}
	})
}

// A posted receive takes its message straight into its buffer, even if the window is full. Buffered messages stay within the window.
func TestPostedReceivesTakeMessagesOnArrival(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		ws := worlds(t, 2, cfg)
		ctx := within(t, 60*time.Second)
		const size = 3 * Window
		b := make([]byte, size)
		early, err := ws[1].StartRecv(U8(b), 0, 2)
		require.NoError(t, err)
		fill(t, ctx, ws[0].Group, 1)
		var works []*Work
		for range 3 { // these sends find the window full, and have to wait
			x, err := ws[0].StartSend(U8(make([]byte, 1000)), 1, 1)
			require.NoError(t, err)
			works = append(works, x)
		}
		big := make([]byte, size)
		big[size-1] = 7
		for tag := uint32(2); tag < 4; tag++ {
			x, err := ws[0].StartSend(U8(big), 1, tag)
			require.NoError(t, err)
			works = append(works, x)
		}
		require.NoError(t, waits(ctx, early, works[3]))
		require.EqualValues(t, 7, b[size-1])
		require.EqualValues(t, Window, holds(t, ws[1].Group, 0))
		for _, i := range []int{0, 1, 2, 4} {
			require.False(t, works[i].Done())
		}
		clear(b)
		require.NoError(t, ws[1].Recv(ctx, U8(b), 0, 3)) // a receive that is posted after the sender has asked for room
		require.EqualValues(t, 7, b[size-1])
		require.EqualValues(t, Window, holds(t, ws[1].Group, 0))
		for range 4 {
			require.NoError(t, ws[1].Recv(ctx, U8(b[:Window/4-p2p.MessageCost]), 0, 1))
		}
		for range 3 {
			require.NoError(t, ws[1].Recv(ctx, U8(b[:1000]), 0, 1))
		}
		require.NoError(t, waits(ctx, works...))
	})
}

// Receives that match the same messages get them in the order of the calls, whether or not they name the sender. A message whose length
// does not match one receive goes to the next.
func TestOrderOfReceives(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		ws := worlds(t, 3, cfg)
		ctx := within(t, 30*time.Second)
		from := []int{0, -1, 0, 1, -1, 0, 0}
		works, in := make([]*Work, len(from)), make([][]byte, len(from))
		for i, r := range from {
			in[i] = make([]byte, 1)
			if i == 5 {
				in[i] = make([]byte, 2)
			}
			var err error
			works[i], err = ws[2].StartRecv(U8(in[i]), r, 3)
			require.NoError(t, err)
		}
		for k := range 5 {
			require.NoError(t, ws[0].Send(ctx, U8([]byte{byte(k)}), 2, 3))
		}
		require.NoError(t, waits(ctx, works[0], works[1], works[2], works[4], works[6]))
		_, err := works[5].Wait(ctx)
		require.ErrorContains(t, err, "it sent 1 bytes, the buffer has 2")
		require.Equal(t, [][]byte{{0}, {1}, {2}, {3}, {0, 0}, {4}}, append(in[:3:3], in[4:]...))
		require.Equal(t, 0, works[1].From())
		require.False(t, works[3].Done())
		require.Equal(t, -1, works[3].From())
		require.NoError(t, ws[1].Send(ctx, U8([]byte{9}), 2, 3))
		require.NoError(t, waits(ctx, works[3]))
		require.Equal(t, []any{1, []byte{9}}, []any{works[3].From(), in[3]})

		// Buffered messages are received in the order of their arrival.
		require.NoError(t, ws[1].Send(ctx, U8([]byte{5}), 2, 4))
		require.Eventually(t, func() bool { return holds(t, ws[2].Group, 1) > 0 }, 5*time.Second, time.Millisecond)
		require.NoError(t, ws[0].Send(ctx, U8([]byte{6}), 2, 4))
		require.Eventually(t, func() bool { return holds(t, ws[2].Group, 0) > 0 }, 5*time.Second, time.Millisecond)
		for i := range 2 {
			b := []byte{0}
			r, err := ws[2].RecvAny(ctx, U8(b), 4)
			require.NoError(t, err)
			require.Equal(t, []int{1 - i, 5 + i}, []int{r, int(b[0])})
		}
		require.NoError(t, ws[0].Send(ctx, U8([]byte{6}), 2, 4))
		_, err = ws[2].RecvAny(ctx, U8(nil), 4)
		require.ErrorContains(t, err, "receive from any rank, tag 4: rank 0 sent 1 bytes, the buffer has 0")
	})
}

// TestMessagesInAnyOrder starts sends and receives among three ranks in random order, over links that are full now and then.
func TestMessagesInAnyOrder(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		var n atomic.Int32
		cfg.Wrap = func(l device.Link) device.Link {
			return selectiveLink{l, func(f *device.Frame) bool { return n.Add(1)%5 == 0 }}
		}
		cfg.Options.Timeout = 90 * time.Second // generous, since the machine may be busy
		ws := worlds(t, 3, cfg)
		ctx := within(t, 100*time.Second)
		const tags, each = 3, 8
		sizes := []int{0, 10, 100_000, Window / 3, Window + 1}
		for round := range sized(1, 3) {
			all(t, ws, func(w *World) error {
				rnd := rand.New(rand.NewPCG(uint64(round), uint64(w.Rank())))
				type one struct{ peer, tag int }
				var sends, recvs []one
				for peer := range 3 {
					for i := range tags * each {
						if peer != w.Rank() {
							sends, recvs = append(sends, one{peer, i % tags}), append(recvs, one{peer, i % tags})
						}
					}
				}
				rnd.Shuffle(len(sends), func(i, j int) { sends[i], sends[j] = sends[j], sends[i] })
				rnd.Shuffle(len(recvs), func(i, j int) { recvs[i], recvs[j] = recvs[j], recvs[i] })
				sent, got := map[one]int{}, map[one]int{}
				size := func(from, to, tag, k int) int { return 8 + sizes[(from+2*to+tag+k*k)%(2+k%4)] }
				var works []*Work
				var checks []func() error
				for len(sends)+len(recvs) > 0 {
					if len(recvs) == 0 || len(sends) > 0 && rnd.IntN(2) == 0 {
						x := sends[0]
						sends = sends[1:]
						b := make([]byte, size(w.Rank(), x.peer, x.tag, sent[x]))
						binary.LittleEndian.PutUint64(b, uint64(sent[x]))
						b[len(b)-1] |= 0x80
						sent[x]++
						wk, err := w.StartSend(U8(b), x.peer, uint32(x.tag))
						if err != nil {
							return err
						}
						works = append(works, wk)
						continue
					}
					x := recvs[0]
					recvs = recvs[1:]
					k := got[x]
					got[x]++
					b := make([]byte, size(x.peer, w.Rank(), x.tag, k))
					wk, err := w.StartRecv(U8(b), x.peer, uint32(x.tag))
					if err != nil {
						return err
					}
					works = append(works, wk)
					checks = append(checks, func() error {
						last := b[len(b)-1]
						b[len(b)-1] &^= 0x80
						if k2 := binary.LittleEndian.Uint64(b); k2 != uint64(k) || last&0x80 == 0 {
							return fmt.Errorf("from %d, tag %d: message %d is %d, its end %x", x.peer, x.tag, k, k2, last)
						}
						return nil
					})
				}
				if err := waits(ctx, works...); err != nil {
					return err
				}
				for _, f := range checks {
					if err := f(); err != nil {
						return err
					}
				}
				return nil
			})
		}
	})
}

// Started messages end by their own timeout, by a loss, or with the group. Nothing touches their buffers afterwards, and no goroutine is
// left.
func TestStartedMessagesEnd(t *testing.T) {
	for _, mode := range []Mode{Continue, Raise} {
		t.Run(mode.String(), func(t *testing.T) {
			links(t, func(t *testing.T, cfg Config) {
				cfg.Options.Mode = mode
				ws := worlds(t, 3, cfg)
				ctx := within(t, 60*time.Second)
				one := U8([]byte{1})
				start := func(w *World, send bool, peer int, limit ...time.Duration) *Work {
					f := w.StartRecv
					if send {
						f = w.StartSend
					}
					x, err := f(one, peer, 9, limit...)
					require.NoError(t, err)
					return x
				}
				_, err := ws[0].StartSend(one, -1, 0)
				require.ErrorContains(t, err, "cannot send to group rank -1: this is rank 0 of 3")
				_, err = ws[0].StartRecv(one, 0, 0)
				require.ErrorContains(t, err, "cannot receive from group rank 0: this is rank 0 of 3")

				fill(t, ctx, ws[0].Group, 1)
				before := runtime.NumGoroutine()
				var works []*Work
				for range 100 {
					works = append(works, start(ws[0], true, 1), start(ws[0], false, 1), start(ws[0], false, -1), start(ws[0], false, 2))
				}
				require.Less(t, runtime.NumGoroutine(), before+20, "none for each")
				begin := time.Now()
				for _, x := range []*Work{start(ws[0], true, 1, 50*time.Millisecond), start(ws[0], false, 2, 50*time.Millisecond)} {
					_, err := x.Wait(ctx)
					require.ErrorIs(t, err, context.DeadlineExceeded)
					require.ErrorContains(t, err, "in 50ms")
				}
				require.Less(t, time.Since(begin), 5*time.Second)
				short, cancel := context.WithTimeout(ctx, 10*time.Millisecond)
				_, err = works[1].Wait(short) // ends only the waiting
				cancel()
				require.ErrorIs(t, err, context.DeadlineExceeded)
				require.False(t, works[1].Done())

				// Repeat that with a message that has only partly arrived.
				half := &device.Frame{}
				half.Inc, half.Tag, half.Total, half.Version, half.Seq = 1, 9, 1, 1, 1+p2p.MessageCost
				ws[0].messages.box.Frame(1, half)
				closeAndAwaitLoss(t, ws, 1)
				for i, x := range works {
					if mode == Continue && i%4 >= 2 { // a receive from any rank keeps waiting, because rank 2 may still send
						require.False(t, x.Done())
						continue
					}
					_, err := x.Wait(ctx)
					require.ErrorAs(t, err, new(*RankLost))
				}
				x, err := ws[0].StartSend(one, 1, 0)
				require.NoError(t, err)
				require.True(t, x.Done())
				_, err = x.Wait(ctx)
				require.ErrorAs(t, err, new(*RankLost))
				var told atomic.Int32
				for _, x := range works {
					x.Then(func() { told.Add(1) })
				}
				require.NoError(t, ws[0].Close())
				for _, x := range works {
					_, err := x.Wait(ctx)
					require.True(t, errors.Is(err, ErrClosed) || errors.As(err, new(*RankLost)), "%v", err)
				}
				require.Eventually(t, func() bool { return int(told.Load()) == len(works) }, 5*time.Second, time.Millisecond)
				_, err = ws[0].StartRecv(one, 2, 0)
				require.ErrorIs(t, err, ErrClosed)
			})
		})
	}
}

// If a receive is cancelled in mid-message, the next receive gets the whole message.
func TestReceiveWithdrawnInTheMiddle(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		var slow atomic.Bool
		cfg.Wrap = func(l device.Link) device.Link {
			return selectiveLink{l, func(f *device.Frame) bool { return slow.Load() && f.Offset >= 3<<20 }}
		}
		ws := worlds(t, 2, cfg)
		ctx := within(t, 30*time.Second)
		slow.Store(true)
		const size = 6 << 20
		b, first := make([]byte, size), make([]byte, size)
		for i := range b {
			b[i] = byte(i * 7)
		}
		r, err := ws[1].StartRecv(U8(first), 0, 1, 300*time.Millisecond)
		require.NoError(t, err)
		s, err := ws[0].StartSend(U8(b), 1, 1)
		require.NoError(t, err)
		_, err = r.Wait(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, b[:1000], first[:1000])
		clear(first)
		second := make([]byte, size)
		got := make(chan error, 1)
		go func() { got <- ws[1].Recv(ctx, U8(second), 0, 1) }() // the second receive gets the part that has arrived, and then the rest
		stuck(t, ws[1].Group, 0)
		slow.Store(false)
		require.NoError(t, <-got)
		require.NoError(t, waits(ctx, s))
		require.Equal(t, b, second)
		require.Equal(t, make([]byte, size), first)
		require.Zero(t, holds(t, ws[1].Group, 0))
	})
}

// Then calls f once for each Work, whichever goroutine drives it, and f may use the group.
func TestThen(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		ws := worlds(t, 2, cfg)
		ctx := within(t, 30*time.Second)
		const n = 50
		all(t, ws, func(w *World) error {
			done := make(chan error, 10*n)
			for i := range n {
				x := []int64{int64(i)}
				a, err := w.Start(&collectives.Call{Kind: collectives.AllReduce, DType: I64(x).DType, Reduce: Sum, In: I64(x).Data, Out: I64(x).Data})
				if err != nil {
					return err
				}
				a.Then(func() {
					if _, err := a.Wait(ctx); err != nil || x[0] != int64(2*i) {
						done <- fmt.Errorf("%d: %d %w", i, x[0], err)
						return
					}
					done <- nil
				})
				if i%3 == 0 { // another goroutine waits too
					go func() { _, _ = a.Wait(ctx) }()
				}
				b := []byte{0}
				r, err := w.StartRecv(U8(b), -1, uint32(i))
				if err != nil {
					return err
				}
				r.Then(func() {
					if b[0] != byte(i) || r.From() != 1-w.Rank() {
						done <- fmt.Errorf("message %d from %d: %d", i, r.From(), b[0])
						return
					}
					done <- w.Send(ctx, U8(b), 1-w.Rank(), 1000)
				})
				if _, err := w.StartSend(U8([]byte{byte(i)}), 1-w.Rank(), uint32(i)); err != nil {
					return err
				}
			}
			for range 2 * n {
				if err := <-done; err != nil {
					return err
				}
			}
			for range n {
				if err := w.Recv(ctx, U8([]byte{0}), 1-w.Rank(), 1000); err != nil {
					return err
				}
			}
			a, err := w.Start(barrier())
			if err != nil {
				return err
			}
			if _, err := a.Wait(ctx); err != nil {
				return err
			}
			called := false
			a.Then(func() { called = true })
			if !called {
				return errors.New("not called at once")
			}
			return nil
		})
	})
}

// A rank that waits in RecvAny is not late for an operation. Nor is it part of a deadlock, since another rank may send.
func TestWaitingInRecvAny(t *testing.T) {
	ws := worlds(t, 3, Config{})
	ctx := within(t, 30*time.Second)
	gs := make([]*Group, 3)
	all(t, ws, func(w *World) (err error) {
		gs[w.Rank()], err = w.Sub(ctx, []int{0, 1}, Options{Timeout: 200 * time.Millisecond})
		return err
	})
	all(t, ws, func(w *World) error {
		b := []byte{0}
		switch w.Rank() {
		case 0: // rank 0 waits far longer than the barrier's timeout
			if from, err := w.RecvAny(ctx, U8(b), 1); err != nil || from != 2 {
				return fmt.Errorf("from %d: %w", from, err)
			}
			_, err := gs[0].Barrier(ctx)
			return err
		case 1: // rank 1 waits for rank 0, which may in turn be waiting for rank 1
			_, err := gs[1].Barrier(ctx)
			return err
		}
		time.Sleep(1500 * time.Millisecond)
		return w.Send(ctx, U8(b), 0, 1)
	})
	require.EqualValues(t, 1, gs[0].comm.Current().Epoch)
}
