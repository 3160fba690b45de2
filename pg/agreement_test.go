package pg

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/waitfor"
	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// If one member has no memory for a new group, the group fails permanently on the others.
func TestGroupFailsIfOneMemberCannotCreateIt(t *testing.T) {
	for _, l := range []string{"auto", "tcp"} {
		t.Run(l, func(t *testing.T) {
			st, err := rendezvous.Open(context.Background(), fmt.Sprintf("mem://%s-%d", t.Name(), time.Now().UnixNano()))
			require.NoError(t, err)
			ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
			defer cancel()
			ws := make([]*World, 3)
			var eg errgroup.Group
			for r := range ws {
				eg.Go(func() (err error) {
					arena := int64(16 << 20)
					if r == 1 {
						arena = 1 << 20
					}
					ws[r], err = Join(ctx, Config{Rank: r, Size: 3, Store: st, Links: l, ArenaBytes: arena, Options: Options{SlotBytes: 16 << 10}})
					return err
				})
			}
			require.NoError(t, eg.Wait())
			defer func() {
				for _, w := range ws {
					_ = w.Close()
				}
			}()
			for range 2 {
				all(t, ws, func(w *World) error {
					g, err := w.Sub(ctx, nil, Options{SlotBytes: 1 << 20})
					if w.Rank() == 1 {
						if err == nil || !strings.Contains(err.Error(), "no room") || strings.Count(err.Error(), "serry: ") != 1 {
							return fmt.Errorf("Sub: %w", err)
						}
					} else {
						if err != nil {
							return err
						}
						_, err = g.Barrier(ctx)
						var f *GroupFailed
						if !errors.As(err, &f) || !strings.Contains(f.Reason, "rank 1") || !strings.Contains(f.Reason, "no room") {
							return fmt.Errorf("Barrier: %w", err)
						}
					}
					_, err = w.Barrier(ctx)
					return err
				})
			}
			require.Eventually(t, func() bool {
				n := make(chan int, 1)
				ws[1].proc.agent.Do(func() { n <- len(ws[1].router.missing) })
				return <-n == 0
			}, 5*time.Second, time.Millisecond)
		})
	}
}

// A leaving rank stays until the others have completed every operation that it has completed.
func TestLeaveWaitsForTheOthers(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		ws := worlds(t, 3, cfg)
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		defer cancel()
		all(t, ws, func(w *World) error {
			if _, err := w.Barrier(ctx); err != nil {
				return err
			}
			if w.Rank() != 0 {
				time.Sleep(time.Duration(w.Rank()) * 20 * time.Millisecond)
			} else if err := w.Leave(ctx); err != nil {
				return err
			} else {
				return nil
			}
			for {
				res, err := w.Barrier(ctx)
				if err != nil || res.Active.Len() == 2 {
					return err
				}
			}
		})
	})
}

// Goroutines that use one group wait for each other, and for the progress goroutine.
func TestTwoCallersShareTheProgressLock(t *testing.T) {
	ws := worlds(t, 1, Config{})
	w := ws[0]
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	var eg errgroup.Group
	for range 4 {
		eg.Go(func() error {
			for i := range 500 {
				if i%10 == 0 {
					x, err := w.Start(&collectives.Call{Kind: collectives.Barrier})
					if err != nil {
						return err
					}
					if i%20 == 0 {
						for !x.Done() {
							time.Sleep(10 * time.Microsecond)
						}
					} else if _, err := x.Wait(ctx); err != nil {
						return err
					}
				}
				if _, err := w.Barrier(ctx); err != nil {
					return err
				}
			}
			return nil
		})
	}
	require.NoError(t, eg.Wait())
	// A waiter returns when its context ends, and the lock stays usable.
	require.NoError(t, w.driver.lock.acquire(ctx))
	short, stop := context.WithTimeout(ctx, 10*time.Millisecond)
	defer stop()
	_, err := w.Barrier(short)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	w.driver.release()
	_, err = w.Barrier(ctx)
	require.NoError(t, err)
}

// A message stays queued if the receive has another length.
func TestMessageLengthMismatch(t *testing.T) {
	ws := worlds(t, 2, Config{})
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	require.NoError(t, ws[0].Send(ctx, U8([]byte{1, 2, 3}), 1, 7))
	require.ErrorContains(t, ws[1].Recv(ctx, U8(make([]byte, 2)), 0, 7), "it sent 3 bytes, the buffer has 2")
	b := make([]byte, 3)
	require.NoError(t, ws[1].Recv(ctx, U8(b), 0, 7))
	require.Equal(t, []byte{1, 2, 3}, b)
}

// A rank that waits in Recv is not late for an operation: its sender is asked instead. A cycle through both is a deadlock.
func TestWaitingInRecv(t *testing.T) {
	ws := worlds(t, 2, Config{Options: Options{Timeout: 300 * time.Millisecond}})
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	recv := make(chan error, 1)
	go func() { recv <- ws[0].Recv(ctx, U8(make([]byte, 1)), 1, 0) }()
	require.Eventually(t, func() bool {
		x := worldHost{ws[0]}.Waiting(worldID)
		return x.Group == worldID && waitfor.IsMessage(x.Seq) && x.Missing.Has(1) && x.Missing.Len() == 1
	}, 5*time.Second, time.Millisecond)
	require.NoError(t, ws[1].Send(ctx, U8([]byte{1}), 0, 0))
	require.NoError(t, <-recv)
	require.Zero(t, worldHost{ws[0]}.Waiting(worldID).Group)
	err := ws[0].Recv(ctx, U8(make([]byte, 1)), 1, 0)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.Equal(t, "serry: receive from rank 1, tag 0: no message arrived within 300ms: context deadline exceeded", err.Error())
}
