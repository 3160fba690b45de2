package elastic

import (
	"context"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// tight is three ranks with two slots each, and four experts. The weights of expert e are the byte 10*version + e.
// The test makes all calls, so it knows in which Sync something happens.
type tight struct {
	*testing.T
	store   rendezvous.Store
	ranks   map[int]*tightRank
	version uint64
	stored  atomic.Int64 // the version in storage
	loads   atomic.Int64
	before  atomic.Pointer[func()] // if set, each load calls it first
}

type tightRank struct {
	*Manager
	world *pg.World
	slots []byte
}

func newTight(t *testing.T) *tight {
	c := &tight{T: t, store: rendezvous.NewMem(), ranks: map[int]*tightRank{0: {}, 1: {}, 2: {}}}
	require.NoError(t, c.all(func(rank int, x *tightRank) error {
		return c.open(x, rank, false, [][]int{{0, 1}, {2, 3}, {0, 2}}[rank])
	}))
	t.Cleanup(func() {
		for rank := range c.ranks {
			c.kill(rank)
		}
	})
	c.until(func(s Status) bool { return !s.Busy })
	return c
}

func (c *tight) open(x *tightRank, rank int, rejoin bool, loaded []int) (err error) {
	x.slots = make([]byte, 2)
	load := func(_ context.Context, _, expert, slot int) error {
		if f := c.before.Load(); f != nil {
			(*f)()
		}
		x.slots[slot] = byte(10*int(c.stored.Load()) + expert)
		c.loads.Add(1)
		return nil
	}
	for slot, expert := range loaded {
		_ = load(c.Context(), 0, expert, slot)
	}
	cfg := pg.Config{Rank: rank, Size: 3, Store: c.store, Rejoin: rejoin, Options: pg.Options{Timeout: limit}}
	if x.world, err = pg.Join(c.Context(), cfg); err != nil {
		return err
	}
	x.Manager, err = New(c.Context(), x.world.Group, Config{
		Layers: 1, Experts: 4, Slots: 2, Arrays: [][][]byte{{x.slots}}, Loaded: loaded, LoadSlot: load,
		WeightsVersion: c.version, RebalanceEvery: -1, Log: slog.New(slog.DiscardHandler),
	})
	return err
}

func (c *tight) all(f func(rank int, x *tightRank) error) error {
	var g errgroup.Group
	for rank, x := range c.ranks {
		g.Go(func() error { return f(rank, x) })
	}
	return g.Wait()
}

func (c *tight) kill(rank int) {
	_ = c.ranks[rank].world.Close()
	_ = c.ranks[rank].Close()
	delete(c.ranks, rank)
}

// sync also checks that every expert in service has the present version.
func (c *tight) sync() (last Status) {
	require.NoError(c, c.all(func(_ int, x *tightRank) error {
		_, err := x.Sync(c.Context())
		return err
	}))
	for _, x := range c.ranks {
		last = x.status
		for expert := range 4 {
			if slot := x.Slot(0, expert); slot >= 0 {
				require.EqualValues(c, 10*int(c.version)+expert, x.slots[slot])
			}
		}
	}
	return last
}

func (c *tight) until(ok func(Status) bool) {
	for began := time.Now(); !ok(c.sync()); time.Sleep(time.Millisecond) {
		require.Less(c, time.Since(began), limit)
	}
}

// replace returns the error of the replacement's first Sync.
func (c *tight) replace(rank int, loaded []int) error {
	x, result := &tightRank{}, make(chan error, 1)
	go func() {
		err := c.open(x, rank, true, loaded)
		if err == nil {
			if _, err = x.Sync(c.Context()); err != nil {
				_, _ = x.world.Close(), x.Close()
			}
		}
		result <- err
	}()
	require.NoError(c, c.all(func(_ int, other *tightRank) (err error) {
		for passed := (pg.Passed{}); len(passed.Joined) == 0 && err == nil; time.Sleep(time.Millisecond) {
			if passed, err = other.world.Boundary(c.Context(), nil); err == nil {
				_, err = other.Sync(c.Context())
			}
		}
		return err
	}))
	err := <-result
	if err == nil {
		c.ranks[rank] = x
	}
	return err
}

func (c *tight) rewrite() {
	c.version++
	require.NoError(c, c.all(func(_ int, x *tightRank) error {
		return x.Rewrite(c.version, func() error {
			x.slots[0], x.slots[1] = x.slots[0]+10, x.slots[1]+10
			return nil
		})
	}))
}

// requireRefusal waits for two attempts to load, and then brings the storage up to date.
func (c *tight) requireRefusal() {
	from := c.loads.Load()
	c.until(func(s Status) bool {
		require.Positive(c, s.Missing)
		return c.loads.Load() > from+2
	})
	c.stored.Store(int64(c.version))
	c.until(func(s Status) bool { return s.Missing == 0 })
}

func TestChecksumsFollowRewrite(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	for _, published := range []bool{true, false} {
		c := newTight(t)
		c.rewrite()
		if published { // otherwise the survivors never learn the new checksums of rank 1
			c.sync()
		}
		c.kill(1)
		c.requireRefusal()
	}
}

// Storage has the old version. An expert that the Rewrite has left alone matches it, but shows nothing.
func TestAnUnchangedExpertIsNoWitness(t *testing.T) {
	t.Parallel()
	c := newTight(t)
	require.NoError(t, c.all(func(_ int, x *tightRank) error {
		return x.Rewrite(1, func() error {
			for expert := 1; expert < 4; expert++ {
				if slot := x.Slot(0, expert); slot >= 0 {
					x.slots[slot] += 10
				}
			}
			return nil
		})
	}))
	c.kill(1) // the only holder of expert 3, before the others have learned its new checksum
	sync := func() Status {
		require.NoError(t, c.all(func(_ int, x *tightRank) error {
			_, err := x.Sync(t.Context())
			return err
		}))
		time.Sleep(time.Millisecond)
		return c.ranks[0].status
	}
	for from := c.loads.Load(); c.loads.Load() <= from+1; {
		require.Positive(t, sync().Missing, "the old weights of expert 3 are in service")
	}
	for range 100 {
		require.Positive(t, sync().Missing, "the old weights of expert 3 are in service")
	}
}

func TestChecksumsReachJoiners(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	c := newTight(t)
	c.stored.Store(7)
	c.ranks[2].Observe(0, slices.Repeat([]int32{3}, 1<<20))
	c.kill(0)
	c.kill(1)
	require.Equal(t, Status{Missing: 2, NoRoom: true, Busy: true, Changed: true, Version: c.ranks[2].status.Version + 1}, c.sync())
	c.sync() // gathers the loads
	require.ErrorContains(t, c.replace(0, []int{1}), "different weights for expert 1 of layer 0 than the group has served")
	require.NoError(t, c.replace(0, nil))
	require.Equal(t, c.ranks[2].Loads(0), c.ranks[0].Loads(0), "programs choose primaries by them")
	require.Positive(t, c.ranks[0].Loads(0)[3])
	c.kill(2) // no founder is left
	require.NoError(t, c.replace(1, nil))
	c.requireRefusal()
}

func TestHoldingsAreSentOnlyWhenTheyChange(t *testing.T) {
	c := newTight(t)
	for _, x := range c.ranks {
		x.cfg.RebalanceEvery = 1
	}
	c.until(func(s Status) bool { return s.Busy })
	for _, x := range c.ranks {
		self := need(x.describeSelf(false))
		require.True(t, self.omitted && len(self.news) == 0)
		require.False(t, need(x.describeSelf(true)).omitted)
	}
}

func TestAPanicInALoadEndsNoRank(t *testing.T) {
	c := newTight(t)
	c.before.Store(new(func() {
		c.before.Store(nil)
		panic("a damaged file")
	}))
	c.kill(1)
	c.until(func(s Status) bool { return s.Missing == 0 })
	require.Nil(t, c.before.Load())
}

func TestALoadThatHangsKeepsItsSlotButNotTheWorker(t *testing.T) {
	release := make(chan struct{})
	s := newStore(&Config{Layers: 1, Experts: 2, Slots: 1, Arrays: [][][]byte{{make([]byte, 1)}},
		LoadSlot: func(context.Context, int, int, int) error { <-release; return nil }}, nil)
	_, err := s.loadWithin(t.Context(), 0, time.Millisecond)
	require.ErrorContains(t, err, "expert 0 of layer 0 within 1ms")
	_, err = s.loadWithin(t.Context(), 1, limit)
	require.ErrorContains(t, err, "an earlier load has not returned")
	close(release)
	require.Eventually(t, func() bool {
		_, err := s.loadWithin(t.Context(), 1, limit)
		return err == nil
	}, limit, time.Millisecond)
}

func TestSlowStorageGetsMoreTime(t *testing.T) {
	slow := func(context.Context, int, int) ([]byte, error) {
		time.Sleep(20 * time.Millisecond)
		return []byte{1}, nil
	}
	s := newStore(&Config{Layers: 1, Experts: 1, Load: slow}, nil)
	require.Eventually(t, func() bool {
		_, err := s.loadWithin(t.Context(), 0, 5*time.Millisecond)
		return err == nil
	}, limit, time.Millisecond)
}

// A plan ends while its worker loads. The next worker finds the expert in the store, and it must serve at once.
func TestALateLoadDoesNotWaitForCopies(t *testing.T) {
	r := roster{{id: 1, layers: 1, experts: 2}, {id: 2, holdings: holdings{replicas: []int{1}}}}
	w := worker{roster: r, checksums: make(checksums, 2), store: &store{held: []*held{{}, nil}}}
	n := w.plan(func() ([]int, error) { return []int{0, 1}, nil })
	require.Equal(t, paused, w.run(t.Context(), n, false))
}
