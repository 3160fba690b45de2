package elastic

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/eplb"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/weights/verified"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

const (
	layers, experts = 2, 8
	expertBytes     = verified.ChunkBytes + 1000
	limit           = time.Minute
)

var weights = func() (all [layers][experts][]byte) {
	rng := rand.NewChaCha8([32]byte{})
	for l := range all {
		for e := range all[l] {
			all[l][e] = make([]byte, expertBytes)
			_, _ = rng.Read(all[l][e])
		}
	}
	return all
}()

// cluster runs ranks that execute steps continuously. They check every output, and the weights of every expert that they use.
type cluster struct {
	*testing.T
	size, replicas int
	cfg            Config
	store          rendezvous.Store
	ranks          map[int]*rank

	hot             atomic.Int32 // 1 + the expert that most tokens choose
	storageReads    atomic.Int64 // the calls of Config.Load after the start
	storageDown     atomic.Bool
	storageChanged  atomic.Bool // it has other weights than at the start
	storageFailures atomic.Int64
	allowMissing    atomic.Bool
	unfreed         atomic.Int64
}

type rank struct {
	kill, done chan struct{}

	mu      sync.Mutex
	status  Status
	layouts [layers]eplb.Layout
	active  pg.Set
	during  func(*Manager) // if set, it is called once between two steps
}

func newCluster(t *testing.T, size, replicas int, cfg Config) *cluster {
	c := &cluster{T: t, size: size, replicas: replicas, cfg: cfg, store: rendezvous.NewMem(), ranks: map[int]*rank{}}
	c.cfg.Layers, c.cfg.Experts = layers, experts
	c.cfg.Alloc = func(n int) ([]byte, error) { c.unfreed.Add(1); return make([]byte, n), nil }
	c.cfg.Free = func(b []byte) { c.unfreed.Add(-1); clear(b) }
	t.Cleanup(func() {
		c.allowMissing.Store(true)
		for r := range c.ranks {
			c.kill(r)
		}
		require.Zero(t, c.unfreed.Load())
	})
	for r := range size {
		c.start(r, false)
	}
	c.until("the start", func(s Status, active pg.Set) bool { return active.Len() == size && !s.Busy })
	return c
}

func (c *cluster) start(r int, joining bool) {
	x := &rank{kill: make(chan struct{}), done: make(chan struct{})}
	c.ranks[r] = x
	go func() {
		defer close(x.done)
		if err := c.serve(x, r, joining); err != nil {
			c.Errorf("rank %d: %v", r, err)
		}
	}()
}

func (c *cluster) kill(r int) {
	close(c.ranks[r].kill)
	<-c.ranks[r].done
	delete(c.ranks, r)
}

func (c *cluster) serve(x *rank, r int, joining bool) error {
	ctx := context.Background()
	w, err := pg.Join(ctx, pg.Config{Rank: r, Size: c.size, Capacity: c.size + 1, Store: c.store, Rejoin: joining, Options: pg.Options{Timeout: limit}})
	if err != nil {
		return err
	}
	defer w.Close()
	cfg, started := c.cfg, new(atomic.Bool)
	cfg.Load = func(_ context.Context, l, e int) ([]byte, error) {
		if started.Load() {
			if c.storageDown.Load() {
				c.storageFailures.Add(1)
				return nil, errors.New("the storage is down")
			}
			c.storageReads.Add(1)
		}
		c.unfreed.Add(1)
		loaded := bytes.Clone(weights[l][e])
		if c.storageChanged.Load() {
			loaded[0] ^= 2 // no token reads this byte
		}
		return loaded, nil
	}
	if !joining {
		cfg.Initial, _ = route.Contiguous(experts, c.size, c.replicas)
	}
	m, err := New(ctx, w.Group, cfg)
	if err != nil {
		return err
	}
	defer m.Close()
	started.Store(true)
	var buf *ep.Buffer
	for step := 0; ; step++ {
		select {
		case <-x.kill:
			return nil
		case <-time.After(time.Millisecond):
		}
		if step > 0 || !joining {
			if _, err := w.Boundary(ctx, nil); err != nil {
				return err
			}
		}
		status, err := m.Sync(ctx)
		if err == nil && buf == nil {
			buf, err = ep.New(ctx, w.Group, ep.Config{Experts: experts, TopK: 1, Hidden: 1, Placement: m.Placement(0), Policy: ep.Rerun})
		}
		for l := 0; l < layers && err == nil; l++ {
			err = c.step(ctx, m, buf, l, step)
		}
		if err != nil {
			return err
		}
		x.mu.Lock()
		x.status, x.layouts = status, [layers]eplb.Layout{m.Layout(0), m.Layout(1)}
		x.active = pg.Set{}
		for r, member := range m.last.roster {
			if member.id != 0 {
				x.active.Add(r)
			}
		}
		if x.during != nil {
			x.during(m)
			x.during = nil
		}
		x.mu.Unlock()
	}
}

// step runs one step, in which each token reads a different byte of its expert's weights.
func (c *cluster) step(ctx context.Context, m *Manager, buf *ep.Buffer, l, step int) error {
	const tokens = 4 * experts
	var x, ones, y [tokens]float32
	var ids [tokens]int32
	for i := range ids {
		x[i], ones[i], ids[i] = float32(expertBytes-1-(step*tokens+i)*7919%(expertBytes-1)), 1, int32(i%experts)
		if hot := c.hot.Load(); hot > 0 && i >= experts {
			ids[i] = hot - 1
		}
	}
	m.Observe(l, ids[:])
	if err := buf.SetPlacement(m.Placement(l)); err != nil {
		return err
	}
	out := &ep.Output{Y: y[:], Missing: make([]uint8, tokens)}
	_, err := ep.Step(ctx, buf, x[:], ids[:], ones[:], func(h ep.Handle, y []float32) error {
		for _, b := range h.Blocks() {
			for i := b.Offset; i < b.Offset+b.Count; i++ {
				y[i] = float32(m.Expert(l, b.Expert)[int(h.X()[i])])
			}
		}
		return nil
	}, out)
	for i := 0; i < tokens && err == nil; i++ {
		if want := float32(weights[l][ids[i]][int(x[i])]); y[i] != want && (out.Missing[i] == 0 || !c.allowMissing.Load()) {
			err = fmt.Errorf("expert %d of layer %d gave %v, want %v (missing: %d)", ids[i], l, y[i], want, out.Missing[i])
		}
	}
	return err
}

// until waits until a condition holds on all ranks, and returns the layouts of one of them.
func (c *cluster) until(what string, ok func(Status, pg.Set) bool) (layouts [layers]eplb.Layout) {
	c.Helper()
	for _, x := range c.ranks {
		require.Eventually(c, func() bool {
			x.mu.Lock()
			defer x.mu.Unlock()
			layouts = x.layouts
			return c.Failed() || ok(x.status, x.active)
		}, limit, time.Millisecond, what)
	}
	return layouts
}

func (c *cluster) untilSafe() [layers]eplb.Layout {
	c.Helper()
	return c.until("the repair", func(s Status, active pg.Set) bool { return active.Len() == len(c.ranks) && s.SurvivesRank && !s.Busy })
}

func (c *cluster) untilCopying() {
	c.Helper()
	c.until("a copy", func(s Status, active pg.Set) bool { return active.Len() == len(c.ranks) && s.FetchedBytes > 0 })
}

func (c *cluster) on(r int, f func(*Manager)) {
	x, done := c.ranks[r], make(chan struct{})
	x.mu.Lock()
	x.during = func(m *Manager) { f(m); close(done) }
	x.mu.Unlock()
	<-done
}

func TestTwoLossesWithARepairBetween(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, 2, Config{Slots: 8})
	c.kill(0)
	c.untilSafe()
	c.kill(2)
	for _, l := range c.untilSafe() {
		require.Len(t, l[1], experts)
	}
	require.Zero(t, c.storageReads.Load())
}

func TestNewRanksFetchFromPeers(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, 2, Config{Slots: 6})
	c.kill(1)
	c.start(1, true)
	c.untilSafe()
	c.start(3, true)
	for _, l := range c.untilSafe() {
		for r, held := range l {
			require.True(t, len(held) >= 2 && len(held) <= 6, "rank %d holds %v", r, held)
		}
	}
	require.Zero(t, c.storageReads.Load())
}

func TestSourceDiesInMidCopy(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, 2, Config{Slots: 8, BytesPerSecond: 4 << 20})
	c.kill(3)
	c.untilCopying()
	c.allowMissing.Store(true)
	c.kill(1)
	c.untilSafe()
	c.allowMissing.Store(false)
	require.NotZero(t, c.storageReads.Load(), "an expert without a live replica comes from storage")
	for r := range c.ranks {
		c.on(r, func(m *Manager) {
			for i := range m.store.serving {
				if !bytes.Equal(m.Expert(i/experts, i%experts), weights[i/experts][i%experts]) {
					t.Errorf("rank %d: %s is wrong", r, m.store.name(i))
				}
			}
		})
	}
}

func TestThreeReplicasAreRestored(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 5, 3, Config{Slots: 7, Replicas: 3})
	c.kill(1)
	for _, l := range c.untilSafe() {
		for e, ranks := range holdersOf(l, experts) {
			require.GreaterOrEqual(t, len(ranks), 3, "expert %d", e)
		}
	}
}

func TestMissingExpertsDoNotWaitForCopies(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, 2, Config{Slots: 8, BytesPerSecond: 1})
	c.allowMissing.Store(true)
	c.kill(3)
	c.kill(1)
	c.until("the missing experts", func(s Status, active pg.Set) bool { return active.Len() == 2 && s.Missing == 0 && s.Busy })
	require.NotZero(t, c.storageReads.Load())
}

func TestDamagedWeightsAreNotCopied(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	c := newCluster(t, 3, 2, Config{Slots: 8})
	c.storageDown.Store(true)
	var damaged int
	c.on(0, func(m *Manager) {
		damaged = slices.IndexFunc(m.Placement(0).Replicas, func(ranks []int) bool { return slices.Equal(ranks, []int{0, 2}) })
		m.Expert(0, damaged)[0] ^= 1 // no token reads this byte
	})
	c.kill(2)
	layouts := c.until("all other copies", func(s Status, _ pg.Set) bool { return c.storageFailures.Load() > 1 && s.PlannedBytes == expertBytes })
	require.NotContains(t, layouts[0][1], damaged)
	require.Len(t, layouts[1][1], experts)
	c.storageDown.Store(false)
	c.untilSafe()
	require.EqualValues(t, 1, c.storageReads.Load())
}

func TestChangedWeightsInStorageAreNotLoaded(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	c := newCluster(t, 3, 2, Config{Slots: 8})
	c.storageChanged.Store(true)
	var damaged int
	c.on(0, func(m *Manager) { // so that the copy fails, and rank 1 turns to the storage
		damaged = slices.IndexFunc(m.Placement(0).Replicas, func(ranks []int) bool { return slices.Equal(ranks, []int{0, 2}) })
		m.Expert(0, damaged)[0] ^= 1
	})
	c.kill(2)
	layouts := c.until("a second load, or a repair", func(s Status, active pg.Set) bool {
		return c.storageReads.Load() > 1 || active.Len() == 2 && s.SurvivesRank
	})
	require.NotContains(t, layouts[0][1], damaged)
	c.storageChanged.Store(false)
	c.untilSafe()
}

func TestRebalancesWhileServing(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, 2, Config{Slots: 5, RebalanceEvery: 20})
	for _, hot := range []int{5, 2} {
		c.hot.Store(int32(1 + hot))
		require.Eventually(t, func() bool {
			layout := c.untilSafe()[1]
			return t.Failed() || !slices.ContainsFunc(layout, func(held []int) bool { return !slices.Contains(held, hot) })
		}, limit, time.Millisecond, "the hot expert is on every rank")
	}
}

func TestTooFewSlotsKeepWhatIsThere(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, 1, Config{Slots: 2})
	c.allowMissing.Store(true)
	c.kill(1)
	c.until("the loss", func(s Status, _ pg.Set) bool { return s.Missing == 2*layers && !s.Busy })
	c.start(1, true)
	c.until("the replacement", func(s Status, _ pg.Set) bool { return s.Version > 0 && s.Missing == 0 && !s.Busy })
	require.EqualValues(t, 2*layers, c.storageReads.Load())
}

func TestRanksThatDifferAllFail(t *testing.T) {
	for want, change := range map[string]func(*Config){
		"rank 1 has 3 layers": func(c *Config) { c.Layers = 3 },
		"ranks 0 and 1 have different weights for expert 0 of layer 0": func(c *Config) {
			c.Load = func(context.Context, int, int) ([]byte, error) { return []byte{2}, nil }
		},
	} {
		store := rendezvous.NewMem()
		var ranks, synced sync.WaitGroup
		synced.Add(2)
		for r := range 2 {
			ranks.Go(func() {
				w, err := pg.Join(t.Context(), pg.Config{Rank: r, Size: 2, Store: store})
				require.NoError(t, err)
				defer w.Close()
				cfg := Config{Layers: 1, Experts: 2, Slots: 2, Load: func(context.Context, int, int) ([]byte, error) { return []byte{1}, nil }}
				cfg.Initial, _ = route.Contiguous(2, 2, 2)
				_, err = New(t.Context(), w.Group, Config{Layers: 1, Experts: 2, Slots: 1, Load: cfg.Load, Initial: cfg.Initial})
				require.ErrorContains(t, err, "gives this rank 2 experts, but Config.Slots is 1")
				if r == 1 {
					change(&cfg)
				}
				m, err := New(t.Context(), w.Group, cfg)
				require.NoError(t, err)
				defer m.Close()
				_, err = m.Sync(t.Context())
				synced.Done()
				synced.Wait()
				require.ErrorContains(t, err, want)
			})
		}
		ranks.Wait()
	}
}

func FuzzParseMember(f *testing.F) {
	seed := member{id: 1, layers: 2, experts: 3, slots: 2, engine: "a:1", holdings: holdings{replicas: []int{1, 4}, target: []int{0, 4}}}
	seed.news, seed.checksums = checksums{}.news([]replica{{index: 1, size: 9}}), make(checksums, 6).encode()
	f.Add(seed.encode(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		var m member
		if m.parse(b, &member{}) == nil && m.layers*m.experts < 1<<16 {
			require.Equal(t, b, m.encode(nil))
			require.Len(t, roster{m}.layouts(), m.layers)
			require.Len(t, parseLoads(m.loads, 3), 3)
			known, _, err := roster{m}.check(parseChecksums(m.checksums))
			require.True(t, err != nil || len(known) == m.layers*m.experts)
		}
	})
}

func FuzzParseDirectory(f *testing.F) {
	f.Add(append([]byte{1, 0, 0, 0, 7, 0, 0, 0, 1}, make([]byte, 16)...))
	f.Fuzz(func(t *testing.T, b []byte) {
		keys, _ := parseDirectory(b)
		require.LessOrEqual(t, 5*len(keys), len(b))
	})
}

func placementOf(l eplb.Layout, experts int, primaryOnly bool) *route.Placement {
	r := make(roster, len(l))
	for rank, held := range l {
		r[rank] = member{id: 1, layers: 1, experts: experts, holdings: holdings{replicas: held}}
	}
	return arrange(r, primaryOnly).placements[0]
}

func TestPrimariesAreSpreadEvenly(t *testing.T) {
	for _, l := range []eplb.Layout{
		{{0, 1, 2, 3, 4, 5}, {0, 1, 2, 3, 4, 5}},
		{{0, 2, 3, 5}, {0, 1, 3, 4}, {1, 2, 4, 5}},
	} {
		p, all := placementOf(l, 7, true), route.All(len(l))
		require.NotEqual(t, placementOf(l, 7, false).Digest(), p.Digest())
		require.Equal(t, -1, p.Owner(6, all, 0))
		rows := make([]int, len(l))
		for e := range 6 {
			for src := range l {
				require.Equal(t, p.Replicas[e][0], p.Owner(e, all, src))
			}
			rows[p.Replicas[e][0]]++
			var lost route.Ranks
			lost.Add(p.Replicas[e][0])
			require.Equal(t, p.Replicas[e][1], p.Owner(e, all.Minus(lost), 0))
		}
		require.Equal(t, 6/len(l), slices.Max(rows))
	}
}

func TestRewriteDiscardsCopiesOfTheOldVersion(t *testing.T) {
	ctx, store := context.Background(), rendezvous.NewMem()
	var ranks sync.WaitGroup
	for r := range 2 {
		ranks.Go(func() {
			w, err := pg.Join(ctx, pg.Config{Rank: r, Size: 2, Store: store, Options: pg.Options{Timeout: limit}})
			if !assert.NoError(t, err) {
				return
			}
			defer w.Close()
			slots := []byte{byte(r), 0} // the weights of expert e are the single byte e + 10*version
			m, err := New(ctx, w.Group, Config{Layers: 1, Experts: 2, Slots: 2, Arrays: [][][]byte{{slots}}, Loaded: []int{r}})
			if !assert.NoError(t, err) {
				return
			}
			defer m.Close()
			var status Status
			for err == nil && m.worker == nil {
				status, err = m.Sync(ctx)
			}
			assert.NoError(t, err)
			<-m.worker.done // the other rank's expert has been fetched, but is not in service yet
			_, err = w.Barrier(ctx)
			assert.NoError(t, err)
			assert.NoError(t, m.Rewrite(1, func() error { slots[0] += 10; return nil }))
			for err == nil && !status.SurvivesRank {
				status, err = m.Sync(ctx)
			}
			assert.NoError(t, err)
			assert.Equal(t, []byte{byte(10 + r), byte(11 - r)}, slots)

			assert.NoError(t, m.Rewrite(uint64(2+r), func() error { return nil }))
			_, err = m.Sync(ctx)
			assert.ErrorContains(t, err, "different versions of the weights")
			_, _ = w.Barrier(ctx)
		})
	}
	ranks.Wait()
}
