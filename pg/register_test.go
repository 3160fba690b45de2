package pg

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
)

// limitedNameLink is a link that accepts only a given number of KindName frames.
type limitedNameLink struct {
	device.Link
	left *atomic.Int64
}

func (l limitedNameLink) Send(f *device.Frame) error {
	if f.Kind == wire.KindName && l.left.Add(-1) < 0 {
		return device.ErrFull
	}
	return l.Link.Send(f)
}

const plenty = 1 << 30

// naming is a world whose ranks each create the group "g" on request.
type naming struct {
	t     *testing.T
	ctx   context.Context
	cfg   Config
	ws    []*World
	left  []atomic.Int64 // by rank: the KindName frames that its links still accept (see limitedNameLink)
	slots []int
	opts  Options
	calls sync.WaitGroup
	gs    []*Group
	errs  []error
}

func newNaming(t *testing.T, cfg Config, n int, mode Mode, slots ...int) *naming {
	x := &naming{t: t, ctx: within(t, 30*time.Second), cfg: cfg, ws: make([]*World, n), left: make([]atomic.Int64, n), slots: slots,
		opts: Options{Mode: mode, SlotBytes: 8 << 10, Timeout: 10 * time.Second}, gs: make([]*Group, n), errs: make([]error, n)}
	st, err := rendezvous.Open(x.ctx, fmt.Sprintf("mem://naming-%d", time.Now().UnixNano()))
	require.NoError(t, err)
	x.cfg.Size, x.cfg.Store = n, st
	for r := range n {
		x.calls.Go(func() { x.errs[r] = x.join(r, false) })
	}
	x.calls.Wait()
	require.NoError(t, errors.Join(x.errs...))
	return x
}

func (x *naming) join(r int, again bool) error {
	x.left[r].Store(plenty)
	c := x.cfg
	c.Rank, c.Rejoin = r, again
	c.Wrap = func(l device.Link) device.Link { return limitedNameLink{l, &x.left[r]} }
	w, err := Join(x.ctx, c)
	if err == nil {
		x.ws[r] = w
		x.t.Cleanup(func() { _ = w.Close() })
	}
	return err
}

// replace admits a replacement for a dead rank.
func (x *naming) replace(r int) error {
	others := slices.Delete(slices.Clone(x.ws), r, r+1)
	joined := make(chan error, 1)
	go func() { joined <- x.join(r, true) }()
	errs := onAll(others, func(w *World) error {
		for {
			if p, err := w.Boundary(x.ctx, nil); err != nil || len(p.Joined) > 0 || x.ctx.Err() != nil {
				return err
			}
			time.Sleep(time.Millisecond)
		}
	})
	return errors.Join(append(errs, <-joined)...)
}

// call starts Named on the given ranks, one after the other. It gives each the time to get as far as it can.
func (x *naming) call(ranks ...int) {
	for _, r := range ranks {
		w, slots := x.ws[r], x.slots
		x.calls.Go(func() { x.gs[r], x.errs[r] = w.Named(x.ctx, "g", slots, x.opts) })
		time.Sleep(10 * time.Millisecond)
	}
}

// works checks that the given ranks have created the same group, in the same epoch.
func (x *naming) works(ranks ...int) {
	x.t.Helper()
	x.calls.Wait()
	sums, results := make([]int64, len(x.ws)), make([]Result, len(x.ws))
	for _, r := range ranks {
		require.NoError(x.t, x.errs[r], "rank %d", r)
		x.calls.Go(func() { sums[r], results[r], x.errs[r] = sum64(x.gs[r], x.ctx, 1) })
	}
	x.calls.Wait()
	for _, r := range ranks {
		require.NoError(x.t, x.errs[r], "rank %d", r)
		require.EqualValues(x.t, len(ranks), sums[r], "rank %d", r)
		require.Equal(x.t, results[ranks[0]].Epoch, results[r].Epoch, "rank %d", r)
	}
}

// A member dies at each stage of Named: after each of its three offers, while it waits in the new group, and after each answer that it
// gives. The members propose three different epochs: the dying member's, a later one that still has it, and one without it.
func TestNamedDeathAtEachStage(t *testing.T) {
	long.Slow(t)
	links(t, func(t *testing.T, cfg Config) {
		for _, mode := range []Mode{Continue, Raise} {
			for _, dies := range sized([]int{1}, []int{0, 1, 3}) {
				for frames := range int64(6) {
					t.Run(fmt.Sprintf("%v/rank %d after %d frames", mode, dies, frames), func(t *testing.T) {
						x := newNaming(t, cfg, 5, mode, 0, 1, 2, 3)
						left := slices.Delete([]int{0, 1, 2, 3}, dies, dies+1)
						x.left[dies].Store(frames)
						x.call(dies)
						closeAndAwaitLoss(t, x.ws, 4)
						x.call(left[2], left[1])
						closeAndAwaitLoss(t, x.ws, dies)
						x.call(left[0])
						x.calls.Wait()
						if first := (*RankLost)(nil); mode == Raise && errors.As(x.errs[left[0]], &first) {
							require.Equal(t, []int{dies}, first.Slots)
							for _, r := range left {
								require.Equal(t, first, x.errs[r], "rank %d", r)
							}
							x.call(left...)
						}
						x.works(left...)
					})
				}
			}
		}
	})
}

// Rank 0 reaches the last register before rank 1 does. That register's process then dies before rank 1 has seen its contents.
func TestNamedOvertaken(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		x := newNaming(t, cfg, 3, Raise, 0, 1, 2)
		key := registerKey{id: 7, use: 1}
		of := func(r int) proposal { return proposal{epoch: uint64(r + 1), by: r, opts: x.opts, ranks: x.slots} }
		slow := of(1)
		_, err := x.ws[1].registers.offer(x.ctx, key, []int{0, 1}, register{value: slow.encode()}, &stopwatch{}, x.opts.Timeout)
		require.NoError(t, err)
		fast, err := x.ws[0].registers.agree(x.ctx, key, of(0))
		require.NoError(t, err)
		closeAndAwaitLoss(t, x.ws, 2)
		slow, err = x.ws[1].registers.agree(x.ctx, key, slow)
		require.NoError(t, err)
		require.Equal(t, fast, slow)
	})
}

// The first leader dies after it has given its value to some registers. Whoever agrees first, all agree on one value.
func TestNamedAfterAPartialRound(t *testing.T) {
	for _, reached := range [][]int{{}, {1}, {2}, {3}, {1, 3}, {1, 2, 3}} {
		x := newNaming(t, Config{}, 4, Raise, 0, 1, 2, 3)
		key := registerKey{id: 7, use: 1}
		of := func(r int) proposal { return proposal{epoch: uint64(r + 1), by: r, opts: x.opts, ranks: x.slots} }
		first := of(0)
		_, err := x.ws[0].registers.offer(x.ctx, key, reached, register{value: first.encode()}, &stopwatch{}, x.opts.Timeout)
		require.NoError(t, err)
		closeAndAwaitLoss(t, x.ws, 0)
		fast, err := x.ws[3].registers.agree(x.ctx, key, of(3))
		require.NoError(t, err)
		require.Equal(t, slices.Contains(reached, 1), fast.by == 0)
		closeAndAwaitLoss(t, x.ws, 1)
		slow, err := x.ws[2].registers.agree(x.ctx, key, of(2))
		require.NoError(t, err)
		require.Equal(t, fast, slow, "registers %v", reached)
	}
}

// A member that does not answer is evicted as late, and the members that wait for it are not.
func TestNamedStopped(t *testing.T) {
	long.Slow(t)
	links(t, func(t *testing.T, cfg Config) {
		for answers := range int64(2) { // with one answer, rank 0 gets into the group and waits for rank 2, which still waits for an answer
			x := newNaming(t, cfg, 3, Raise, 0, 1, 2)
			x.opts.Timeout = 300 * time.Millisecond
			x.left[1].Store(answers)
			x.call(0, 2)
			x.calls.Wait()
			for _, r := range []int{0, 2} {
				var lost *RankLost
				require.ErrorAs(t, x.errs[r], &lost, "rank %d", r)
				require.Equal(t, []int{1}, lost.Slots)
				require.Contains(t, lost.Why, "rank 1")
			}
		}
	})
}

// Named's wait for an answer ends even if no rank can be evicted as late.
func TestNamedUnheard(t *testing.T) {
	long.Slow(t)
	x := newNaming(t, Config{ArenaBytes: 32 << 20, HeartbeatLimit: 400 * time.Millisecond, Options: Options{SlotBytes: 64 << 10}}, 2, Raise, 0, 1)
	x.opts.Timeout = 100 * time.Millisecond
	x.left[0].Store(0)
	x.call(0, 1)
	x.calls.Wait()
	require.NoError(t, x.ctx.Err())
	for r, err := range x.errs {
		require.ErrorContains(t, err, fmt.Sprint("waiting for rank ", 1-r))
	}
}

// A member that gives up before the agreement learns which rank it was waiting for, and may call again.
func TestNamedAgain(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		x := newNaming(t, cfg, 3, Raise, 0, 1, 2)
		x.left[0].Store(0)
		_, err := x.ws[2].Named(within(t, 50*time.Millisecond), "g", x.slots, x.opts)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "waiting for rank 0")
		x.call(0, 1, 2)
		x.left[0].Store(plenty)
		x.works(0, 1, 2)
	})
}

// Different ranks under one name are a mismatch, and evict no rank. Disjoint ranks form separate groups.
func TestNamedWithDifferentRanks(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		x := newNaming(t, cfg, 3, Raise, 1, 2)
		x.call(1)
		require.Eventually(t, func() bool { return len(x.ws[1].Groups()) == 2 }, 10*time.Second, time.Millisecond)
		x.slots = []int{0, 1, 2}
		x.call(0, 2)
		x.calls.Wait()
		require.ErrorIs(t, x.errs[0], ErrMismatch)
		require.ErrorIs(t, x.errs[1], ErrFailed)
		require.ErrorIs(t, x.errs[2], ErrMismatch)
		x.call(0, 1, 2)
		x.works(0, 1, 2)

		x.slots = []int{0}
		x.call(0)
		x.slots = []int{1, 2}
		x.call(1, 2)
		x.works(0)
		x.works(1, 2)
		require.NotEqual(t, x.gs[0].ID(), x.gs[1].ID())
	})
}

// The test reuses one name while it replaces each member in turn. Every new group must get a new id.
func TestNamedAllReplaced(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		x := newNaming(t, cfg, 3, Raise, 0, 1, 2)
		var ids []uint64
		for i := range 4 {
			x.call(0, 1, 2)
			x.works(0, 1, 2)
			require.NotContains(t, ids, x.gs[0].ID())
			ids = append(ids, x.gs[0].ID())
			all(t, x.ws, func(w *World) error { return x.gs[w.Rank()].Close(x.ctx) })
			closeAndAwaitLoss(t, x.ws, i%3)
			require.NoError(t, x.replace(i%3))
		}
	})
}

// Other goroutines of the members call Boundary during the agreement. The replacement is admitted afterwards, and finds the group.
func TestNamedReplacedMeanwhile(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		x := newNaming(t, cfg, 3, Continue, 0, 1, 2)
		x.left[1].Store(0)
		x.call(1, 2)
		closeAndAwaitLoss(t, x.ws, 0)
		replaced := make(chan error, 1)
		go func() { replaced <- x.replace(0) }()
		require.Never(t, func() bool { return len(replaced) > 0 }, 300*time.Millisecond, 10*time.Millisecond)
		x.left[1].Store(plenty)
		require.NoError(t, <-replaced)
		x.call(0)
		x.works(0, 1, 2)
	})
}
