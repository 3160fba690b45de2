package pg

import (
	"bytes"
	"context"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/collectives"
)

// replace closes a rank, and admits a new process in its place.
func replace(ctx context.Context, t *testing.T, ws []*World, rank int, cfg Config) {
	t.Helper()
	closeAndAwaitLoss(t, ws, rank)
	rejoined(t, ctx, ws, rank, cfg)
	_, err := ws[rank].Boundary(ctx, nil) // this is the Boundary that the others have just passed
	require.NoError(t, err)
}

// requireOneLoss checks that the next operation fails on all ranks with the same loss of the given ranks, and that the one after it succeeds.
func requireOneLoss(ctx context.Context, t *testing.T, ws []*World, group func(*World) *Group, ranks ...int) {
	t.Helper()
	errs := onAll(ws, func(w *World) error { _, err := group(w).Barrier(ctx); return err })
	var lost *RankLost
	require.ErrorAs(t, errs[0], &lost)
	require.Equal(t, ranks, lost.Slots)
	for _, err := range errs {
		require.Equal(t, errs[0], err)
	}
	all(t, ws, func(w *World) error { _, err := group(w).Barrier(ctx); return err })
}

func worldsGroup(w *World) *Group { return w.Group }

// admitting starts a replacement, and has the others call Boundary with their attach function until it is admitted.
func admitting(ctx context.Context, t *testing.T, ws []*World, rank int, attach func(*World) []byte) {
	t.Helper()
	cfg := Config{Rank: rank, Rejoin: true, Links: ws[0].proc.cfg.Links, Peers: []string{ws[0].Invite()}}
	ws[rank] = nil
	var joined *World
	done := make(chan error, 1)
	go func() {
		var err error
		joined, err = Join(ctx, cfg)
		done <- err
	}()
	all(t, ws, func(w *World) error {
		for {
			p, err := w.Boundary(ctx, func() []byte { return attach(w) })
			if err != nil || len(p.Joined) > 0 || ctx.Err() != nil {
				return err
			}
			time.Sleep(time.Millisecond)
		}
	})
	require.NoError(t, <-done)
	ws[rank] = joined
}

func TestIdleGroupReportsItsLossesOnce(t *testing.T) {
	t.Parallel()
	links(t, func(t *testing.T, cfg Config) {
		ws, ctx := worlds(t, 3, cfg), within(t, sized(time.Minute, 10*time.Minute))
		all(t, ws, func(w *World) error { _, err := w.Sub(ctx, []int{0, 1, 2}, Options{Mode: Raise}); return err })
		for i := range sized(3, 300) {
			replace(ctx, t, ws, 1+i%2, cfg)
		}
		requireOneLoss(ctx, t, ws, func(w *World) *Group { return w.Groups()[1] }, 1, 2)
	})
}

// Waiting for an operation that failed before the admission acknowledges nothing of the merged loss, which the joiner reports too.
func TestLateWaitLeavesTheMergedLoss(t *testing.T) {
	t.Parallel()
	cfg := Config{Options: Options{Mode: Raise}}
	ws, ctx := worlds(t, 4, cfg), within(t, time.Minute)
	works := make([]*Work, 2)
	all(t, ws[:2], func(w *World) (err error) {
		works[w.Rank()], err = w.Start(&collectives.Call{Kind: collectives.Barrier})
		return err
	})
	closeAndAwaitLoss(t, ws, 3)
	ws = ws[:3]
	replace(ctx, t, ws, 2, cfg)
	for _, work := range works {
		_, err := work.Wait(ctx)
		require.ErrorAs(t, err, new(*RankLost))
	}
	requireOneLoss(ctx, t, ws, worldsGroup, 2, 3)
}

// Rank 1 is replaced and sends a message. Then rank 2 is replaced. Resuming from the merged loss of both must keep the message.
func TestMergedLossKeepsMessagesOfAReplacement(t *testing.T) {
	t.Parallel()
	cfg := Config{Options: Options{Mode: Raise, KeepMessages: true}}
	ws, ctx := worlds(t, 3, cfg), within(t, time.Minute)
	replace(ctx, t, ws, 1, cfg)
	require.NoError(t, sendConfirmed(ctx, ws[1], []byte{7}, 0))
	replace(ctx, t, ws, 2, cfg)
	for _, w := range ws {
		_, _ = w.messages.Epoch()
		require.Len(t, w.messages.Losses(), 1)
	}
	requireOneLoss(ctx, t, ws, worldsGroup, 1, 2)
	require.Equal(t, byte(7), receiveByte(ctx, t, ws[0], 1, 0))
}

// A rank dies while the members are still producing their attached state. The joiner must learn of that loss too.
func TestLossDuringAttachReachesTheJoiner(t *testing.T) {
	t.Parallel()
	ws, ctx := worlds(t, 3, Config{Options: Options{Mode: Raise}}), within(t, time.Minute)
	closeAndAwaitLoss(t, ws, 1)
	victim, w := ws[2], ws[0]
	attaching := make(chan struct{})
	go func() {
		for victim.proc.overErr() == nil && ctx.Err() == nil {
			_, _ = victim.Boundary(ctx, func() []byte { <-attaching; _ = victim.Close(); return nil })
			time.Sleep(time.Millisecond)
		}
	}()
	calls := 0
	ws = ws[:2]
	admitting(ctx, t, ws, 1, func(*World) []byte {
		calls++
		if calls > 1 {
			time.Sleep(100 * time.Millisecond) // lets an admission with the state of the first call finish
			return nil
		}
		close(attaching)
		for ctx.Err() == nil && (w.views.epoch() < 3 || w.gate.boundary() == 0) {
			time.Sleep(time.Millisecond)
		}
		return nil
	})
	defer ws[1].Close()
	requireOneLoss(ctx, t, ws, worldsGroup, 1, 2)
}

// Rank 1 gives up its Boundary while the admission that merges two losses is being decided. It must not report them one by one.
func TestCancelledBoundaryWaitsForTheMerge(t *testing.T) {
	t.Parallel()
	ws, ctx := worlds(t, 4, Config{Options: Options{Mode: Raise}}), within(t, time.Minute)
	closeAndAwaitLoss(t, ws, 3)
	closeAndAwaitLoss(t, ws, 2)
	w := ws[1]
	w.proc.agent.Do(func() { w.promisedEpoch = w.views.epoch() + 1 })
	w.withdrawReady(false) // nothing merges, so this does not wait
	var withdrawn sync.WaitGroup
	var epoch uint64
	withdrawn.Go(func() {
		w.withdrawReady(true)
		epoch = w.views.epoch()
	})
	time.Sleep(10 * time.Millisecond)
	require.NoError(t, ws[0].Leave(ctx))
	withdrawn.Wait()
	require.Equal(t, uint64(4), epoch)
}

func TestLargestAttachment(t *testing.T) {
	t.Parallel()
	ws, ctx := worlds(t, 2, Config{Links: "tcp"}), within(t, time.Minute)
	state := bytes.Repeat([]byte{5}, MaxAttach)
	closeAndAwaitLoss(t, ws, 1)
	admitting(ctx, t, ws, 1, func(*World) []byte { return state })
	defer ws[1].Close()
	require.True(t, bytes.Equal(state, ws[1].Joined().Attach))

	_, err := ws[0].encodeAttach(nil, append(state, 0))
	require.ErrorContains(t, err, fmt.Sprint("the limit is ", MaxAttach))
	ws[0].forEP.inherited = state[:maxRecords]
	_, err = ws[0].encodeAttach(nil, nil)
	require.ErrorContains(t, err, "close the groups that are not needed")
}

// A member keeps an attachment only until its joiner has started.
func TestAttachmentsAreReleased(t *testing.T) {
	ws, ctx := worlds(t, 2, Config{}), within(t, 10*time.Minute)
	state := make([]byte, 4<<20)
	heap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	before := heap()
	for range sized(8, 100) {
		closeAndAwaitLoss(t, ws, 1)
		admitting(ctx, t, ws, 1, func(*World) []byte { return state })
	}
	closeAndAwaitLoss(t, ws, 1)
	require.Eventually(t, func() bool { return heap()-before < 5*len(state) }, 20*time.Second, 100*time.Millisecond)
}
