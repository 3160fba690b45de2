package moe

import (
	"context"
	"errors"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

const limit = time.Minute

var small = sizes{Layers: 3, Experts: 8, TopK: 2, Slots: 4}

// cluster runs ranks in this process.
type cluster struct {
	*testing.T
	sizes
	cfg    pg.Config
	change func(rank int, m *Model)
	ranks  map[int]*worker
}

type worker struct {
	counters
	world  *pg.World
	passes chan Pass
	stop   context.CancelFunc
	ended  chan struct{}
	err    error
}

func newCluster(t *testing.T, size int, s sizes, opts pg.Options, change func(rank int, m *Model)) *cluster {
	if opts.Timeout == 0 {
		opts.Timeout = limit
	}
	c := &cluster{T: t, sizes: s, change: change, ranks: map[int]*worker{}}
	c.cfg = pg.Config{Size: size, Capacity: size + 1, Store: rendezvous.NewMem(), Options: opts}
	t.Cleanup(func() {
		for rank := range c.ranks {
			c.kill(rank)
		}
	})
	ranks := make([]int, size)
	for rank := range ranks {
		ranks[rank] = rank
	}
	c.start(ranks...)
	c.cfg.Rejoin = true
	return c
}

func (c *cluster) start(ranks ...int) {
	var joined sync.WaitGroup
	for _, rank := range ranks {
		ctx, stop := context.WithCancel(context.Background())
		w, cfg := &worker{passes: make(chan Pass), stop: stop, ended: make(chan struct{})}, c.cfg
		model := c.modelOf(rank, &w.counters)
		if c.change != nil {
			c.change(rank, &model)
		}
		c.ranks[rank], cfg.Rank = w, rank
		joined.Add(1)
		go func() {
			defer close(w.ended)
			w.world, w.err = pg.Join(ctx, cfg)
			joined.Done()
			if assert.NoError(c, w.err) {
				w.err = Serve(ctx, w.world, model, w.passes)
			}
		}()
	}
	joined.Wait()
}

// end returns the result of a rank's Serve.
func (c *cluster) end(rank int) error {
	w := c.ranks[rank]
	select {
	case <-w.ended:
	case <-time.After(limit):
		require.FailNow(c, "Serve has not ended", "rank %d", rank)
	}
	delete(c.ranks, rank)
	return w.err
}

func (c *cluster) kill(rank int) {
	_ = c.ranks[rank].world.Close()
	_ = c.end(rank)
}

// begin starts a Pass, and returns a function that waits for its result.
func (c *cluster) begin(rank int, pass func(Step) error) (wait func() error) {
	result, w := make(chan error, 1), c.ranks[rank]
	select {
	case w.passes <- func(step Step) { result <- pass(step) }:
	case <-w.ended:
		result <- errors.Join(errors.New("Serve has ended"), w.err)
	}
	return func() error {
		select {
		case err := <-result:
			return err
		case <-time.After(limit):
			return errors.New("the Pass has not ended")
		}
	}
}

func (c *cluster) pass(rank int) error {
	return c.begin(rank, func(step Step) error { return c.forward(step, 1) })()
}

// keepBusy runs correct passes on some ranks until stop is called, which requires that all have succeeded.
func (c *cluster) keepBusy(ranks ...int) (stop func()) {
	var stopped atomic.Bool
	var waits []func() error
	for _, rank := range ranks {
		waits = append(waits, c.begin(rank, func(step Step) (err error) {
			for seed := uint64(rank) << 32; err == nil && !stopped.Load(); seed++ {
				err = c.forward(step, seed)
			}
			return err
		}))
	}
	return func() {
		stopped.Store(true)
		for _, wait := range waits {
			require.NoError(c, wait())
		}
	}
}

func (c *cluster) untilComputing(rank int) {
	require.Eventually(c, func() bool { return c.ranks[rank].rows.Load() > 0 }, limit, time.Millisecond)
}

func TestLossesGrowthAndDrains(t *testing.T) {
	for _, mode := range []pg.Mode{pg.Continue, pg.Raise} {
		s := sizes{Layers: 3, Experts: 8, TopK: 2, Slots: 3, Arrays: mode == pg.Raise}
		c := newCluster(t, 5, s, pg.Options{Mode: mode, ManualResume: mode == pg.Raise}, nil)
		require.NoError(t, c.pass(0))
		stop := c.keepBusy(1, 1, 3)
		c.kill(0)
		c.kill(2)
		require.NoError(t, c.pass(4))
		c.start(0)
		c.cfg.Size++
		c.start(5)
		c.untilComputing(5)
		c.ranks[4].stop()
		require.NoError(t, c.end(4))
		require.NoError(t, c.pass(5))
		for _, w := range c.ranks {
			w.stop()
		}
		c.ranks[0].stop()
		stop()
		for rank := range c.ranks {
			require.NoError(t, c.end(rank))
		}
	}
}

// Ranks 0 and 3 are attention ranks, and so is 6.
func TestAttentionRanksOutliveAllExpertRanks(t *testing.T) {
	for _, arrays := range []bool{false, true} {
		s := sizes{Layers: 3, Experts: 8, TopK: 2, Slots: 4, Arrays: arrays, AttentionEvery: 3}
		c := newCluster(t, 6, s, pg.Options{}, func(rank int, m *Model) {
			if rank == 5 && !arrays {
				m.Weights.Slots = 6
			}
		})
		stop := c.keepBusy(0, 3)
		c.untilComputing(1)
		c.kill(1)
		c.ranks[2].stop()
		require.NoError(t, c.end(2))
		c.cfg.Size++
		c.start(6)
		require.NoError(t, c.pass(6))
		stop()

		c.kill(4)
		c.kill(5)
		require.Eventually(t, func() bool { return errors.Is(c.pass(0), ErrUnavailable) }, limit, time.Millisecond)
		c.start(1)
		c.start(2)
		require.Eventually(t, func() bool { return c.pass(3) == nil }, limit, time.Millisecond)
		c.ranks[0].stop()
		require.NoError(t, c.end(0), "an attention rank needs no room for its drain")
		require.NoError(t, c.pass(6))
	}
}

const poison = -1 // an expert fails on a row that starts with this

func TestBadBatchesFailAlone(t *testing.T) {
	c := newCluster(t, 3, small, pg.Options{}, func(_ int, m *Model) {
		healthy := m.Expert
		m.Shape.MaxTokens = 8
		m.Expert = func(layer int, weights [][]byte, rows ep.Batch, y ep.Tensor) error {
			if x := ep.As[float32](rows.X.Data); slices.Contains(x, poison) {
				return errors.New("a bad row")
			} else if slices.Contains(x, 2*poison) {
				panic("a worse row")
			}
			return healthy(layer, weights, rows, y)
		}
	})
	defer c.keepBusy(0, 1, 2)()
	random := rand.New(rand.NewPCG(1, 1))
	for want, spoil := range map[string]func(in *ep.Batch, out *ep.Output){
		"a bad row":   func(in *ep.Batch, _ *ep.Output) { ep.As[float32](in.X.Data)[0] = poison },
		"a worse row": func(in *ep.Batch, _ *ep.Output) { ep.As[float32](in.X.Data)[0] = 2 * poison },
		"expert":      func(in *ep.Batch, _ *ep.Output) { in.Experts[1] = 99 },
		"tokens":      func(in *ep.Batch, _ *ep.Output) { *in = c.batch(random, 9) },
		"weights":     func(in *ep.Batch, _ *ep.Output) { in.Weights = nil },
		"elements":    func(in *ep.Batch, _ *ep.Output) { in.X.Data = in.X.Data[4:] },
		"bf16":        func(in *ep.Batch, _ *ep.Output) { in.X = pg.BF16(make([]uint16, 2*hidden)) },
		"no client":   func(in *ep.Batch, _ *ep.Output) { in.Invalid = errors.New("no client") },
		"Y":           func(_ *ep.Batch, out *ep.Output) { out.Y = out.Y[1:] },
		"YTensor":     func(_ *ep.Batch, out *ep.Output) { *out = ep.Output{YTensor: pg.BF16(make([]uint16, 2*hidden))} },
		"Routing":     func(in *ep.Batch, _ *ep.Output) { in.Routing = new(ep.Routing) },
	} {
		var waits []func() error
		for _, rank := range []int{0, 2} {
			in, out := c.batch(random, 2), &ep.Output{Y: make([]float32, 2*hidden)}
			spoil(&in, out)
			waits = append(waits, c.begin(rank, func(step Step) error {
				assert.ErrorContains(t, step(1, in, out), want)
				return c.forward(step, 1)
			}))
		}
		require.NoError(t, errors.Join(waits[0](), waits[1]()), want)
	}
	var waits []func() error
	for rank, want := range []string{"a bad row", "a worse row"} { // each gets its own cause, also in the same step
		in := c.batch(random, 1)
		ep.As[float32](in.X.Data)[0] = float32(poison * (1 + rank))
		waits = append(waits, c.begin(rank, func(step Step) error {
			for range 20 {
				assert.ErrorContains(t, c.checked(step, 0, in), want)
			}
			return nil
		}))
	}
	require.NoError(t, errors.Join(waits[0](), waits[1]()))
	var kept Step
	for _, end := range []func(){func() { panic("a bug") }, runtime.Goexit, func() {}} {
		c.ranks[1].passes <- func(step Step) {
			kept = step
			assert.ErrorContains(t, step(3, ep.Batch{}, &ep.Output{}), "want 0 to 2")
			assert.NoError(t, step(0, ep.Batch{}, &ep.Output{}))
			end()
		}
	}
	require.NoError(t, c.pass(1))
	require.ErrorContains(t, kept(0, ep.Batch{}, &ep.Output{}), "after its Pass had returned")
}

// The expert uses its rows as scratch memory before it fails, now and then or on more than a few rows.
func TestRetriesGetFreshRows(t *testing.T) {
	for _, fails := range []func(call, rows int) bool{
		func(call, _ int) bool { return call == 20 },
		func(_, rows int) bool { return rows > 4*small.TopK }, // more than any one batch has
	} {
		var calls, failures atomic.Int64
		c := newCluster(t, 3, small, pg.Options{}, func(_ int, m *Model) {
			healthy := m.Expert
			m.Expert = func(layer int, weights [][]byte, rows ep.Batch, y ep.Tensor) error {
				x := ep.As[float32](rows.X.Data)
				defer clear(x)
				if fails(int(calls.Add(1)), len(x)/hidden) {
					failures.Add(1)
					return errors.New("injected")
				}
				return healthy(layer, weights, rows, y)
			}
		})
		var waits []func() error
		for rank := range 3 {
			in := c.batch(rand.New(rand.NewPCG(uint64(rank), 0)), 4)
			clear(in.Experts) // three sources share the two replicas of expert 0
			waits = append(waits, c.begin(rank, func(step Step) (err error) {
				for err == nil && failures.Load() == 0 {
					err = c.checked(step, 0, in)
				}
				return err
			}))
		}
		for _, wait := range waits {
			require.NoError(t, wait())
		}
	}
}

func TestBrokenExpertsCostOneRank(t *testing.T) {
	for _, fail := range []func() error{func() error { return errors.New("injected") }, func() error { panic("injected") }} {
		var broken atomic.Bool
		c := newCluster(t, 3, small, pg.Options{}, func(rank int, m *Model) {
			healthy := m.Expert
			m.Expert = func(layer int, weights [][]byte, rows ep.Batch, y ep.Tensor) error {
				if rank == 0 && broken.Load() {
					return fail()
				}
				return healthy(layer, weights, rows, y)
			}
		})
		stop := c.keepBusy(1, 2)
		broken.Store(true)
		require.ErrorContains(t, c.end(0), "injected")
		require.NoError(t, c.pass(1))
		stop()
	}
}

// The experts fail on all ranks: for every row, or only the damaged expert.
func TestFailuresOnAllRanksRemoveNone(t *testing.T) {
	for _, slots := range []int{1, 2} {
		var all atomic.Bool
		s := sizes{Layers: 1, Experts: 3, TopK: 1, Slots: slots}
		c := newCluster(t, 4, s, pg.Options{}, func(_ int, m *Model) {
			healthy := m.Expert
			m.Expert = func(layer int, weights [][]byte, rows ep.Batch, y ep.Tensor) error {
				if all.Load() || ep.As[float32](weights[0])[0] == weightsOf(0, 1)[0] {
					return errors.New("injected")
				}
				return healthy(layer, weights, rows, y)
			}
		})
		ask := func(rank int, expert int32) error {
			in := ep.Batch{X: pg.F32([]float32{1, 2, 3, 4}), Experts: []int32{expert}, Weights: []float32{1}}
			return c.begin(rank, func(step Step) error { return c.checked(step, 0, in) })()
		}
		for rank := range 4 {
			require.ErrorContains(t, ask(rank, 1), "injected")
			all.Store(true)
			require.ErrorContains(t, ask(rank, 0), "injected")
			all.Store(false)
		}
		for rank := range 4 {
			require.NoError(t, ask(rank, 2))
		}
	}
}

func TestAStuckPassHoldsNobodyUp(t *testing.T) {
	long.Slow(t)
	c := newCluster(t, 2, small, pg.Options{}, nil)
	stuck, release := make(chan struct{}), make(chan struct{})
	wait := c.begin(0, func(step Step) error {
		random := rand.New(rand.NewPCG(1, 1))
		err := c.checked(step, 0, c.batch(random, 1))
		close(stuck)
		<-release
		return errors.Join(err, c.checked(step, 2, c.batch(random, 1)), c.checked(step, 1, c.batch(random, 1)))
	})
	<-stuck
	require.NoError(t, errors.Join(c.pass(0), c.pass(1)))
	close(release)
	require.NoError(t, wait())
}

func TestMissingExpertsFailStepsClearly(t *testing.T) {
	long.Slow(t)
	var stale atomic.Bool
	s := sizes{Layers: 2, Experts: 6, TopK: 6, Slots: 2}
	c := newCluster(t, 3, s, pg.Options{Timeout: 10 * time.Second}, func(_ int, m *Model) {
		load := m.Weights.Load
		m.Weights.Load = func(ctx context.Context, layer, expert int) ([]byte, error) {
			if stale.Load() {
				layer++
			}
			return load(ctx, layer, expert)
		}
	})
	require.NoError(t, c.pass(0))
	c.kill(1)
	fails := func(text string) {
		err := c.pass(0)
		require.ErrorIs(t, err, ErrUnavailable)
		require.ErrorContains(t, err, text)
	}
	fails("too few slots")
	stale.Store(true)
	c.start(1)
	require.Eventually(t, func() bool { return c.ranks[1].loads.Load() > 0 }, limit, time.Millisecond)
	fails("have not been loaded again")
	stale.Store(false)
	require.Eventually(t, func() bool { return c.pass(0) == nil }, limit, 10*time.Millisecond)
}

func TestOtherRanksLoadWhatOneCannot(t *testing.T) {
	long.Slow(t)
	var broken atomic.Bool
	c := newCluster(t, 4, sizes{Layers: 2, Experts: 9, TopK: 9, Slots: 3, Arrays: true}, pg.Options{}, func(rank int, m *Model) {
		load := m.Weights.LoadSlot
		m.Weights.LoadSlot = func(ctx context.Context, layer, expert, slot int) error {
			if broken.Load() && rank != 0 {
				return errors.New("this rank's disk is gone")
			}
			return load(ctx, layer, expert, slot)
		}
	})
	require.NoError(t, c.pass(0))
	broken.Store(true)
	c.kill(3)
	require.NoError(t, c.pass(1))
}

// Idle ranks poll rarely, and a request does not wait for a poll.
func TestIdleRanksAreWoken(t *testing.T) {
	c := newCluster(t, 3, small, pg.Options{}, func(_ int, m *Model) { m.Weights.RebalanceEvery = -1 })
	var fastest [3]time.Duration
	for i := 0; slices.Contains(fastest[:], 0) || slices.Max(fastest[:]) > idlePoll/4; i++ {
		require.Less(t, i, 300, "%v", fastest)
		time.Sleep(20 * time.Millisecond)
		began := time.Now()
		require.NoError(t, c.pass(i%3))
		fastest[i%3] = time.Since(began)
	}
}

func TestRowsKeepTheirScalesAndExtraTensors(t *testing.T) {
	c := newCluster(t, 2, small, pg.Options{}, func(_ int, m *Model) {
		m.Shape = ep.Config{Experts: 8, TopK: 1, Hidden: 130, DType: ep.BF16, FP8: true, Align: 4, Extra: [ep.MaxExtra]int{2}}
		m.Expert = func(_ int, _ [][]byte, rows ep.Batch, y ep.Tensor) error {
			for row, tag := range ep.As[uint16](rows.Extra[0]) {
				ep.As[uint16](y.Data)[row*130] = tag + uint16(rows.Scales[2*row+1]) + uint16(rows.X.Data[row*130])
			}
			return nil
		}
	})
	x, y := make([]byte, 3*130), make([]uint16, 3*130)
	x[0], x[130], x[260] = 1, 2, 3
	in := ep.Batch{
		X: pg.F8E4M3(x), Scales: []float32{1, 10, 1, 20, 1, 30}, Experts: []int32{7, 0, 7}, Weights: []float32{1, 1, 1},
		Extra: [][]byte{pg.BF16([]uint16{16100, 16200, 16300}).Data},
	}
	require.NoError(t, c.begin(0, func(step Step) error { return step(0, in, &ep.Output{YBF16: y}) })())
	require.Equal(t, []uint16{16111, 16222, 16333}, []uint16{y[0], y[130], y[260]})
}

func TestBadModelsAreRefused(t *testing.T) {
	for want, change := range map[string]func(*Model){
		"Model.Expert is nil": func(m *Model) { m.Expert = nil },
		"sets GPU":            func(m *Model) { m.Shape.Layout = ep.PerRank },
		"Config.Load is nil":  func(m *Model) { m.Weights.Load = nil },
		"neither LoadSlot":    func(m *Model) { m.Weights.Load, m.Weights.Arrays = nil, [][][]byte{} },
		"give each rank 8":    func(m *Model) { m.Weights.Slots = 7 },
		"no rank has any":     func(m *Model) { m.Weights.Slots = 0 },
		"Config.Slots is -1":  func(m *Model) { m.Weights.Slots = -1 },
	} {
		c := newCluster(t, 1, small, pg.Options{}, func(_ int, m *Model) { change(m) })
		require.ErrorContains(t, c.end(0), want)
	}
}

func TestAGivenPlacementIsLoadedFirst(t *testing.T) {
	var strays atomic.Int64
	c := newCluster(t, 2, small, pg.Options{}, func(rank int, m *Model) {
		m.Shape.Placement = &route.Placement{Experts: 8, Ranks: 2, Replicas: [][]int{{1}, {1}, {1}, {0}, {1}, {0}, {0}, {0}}}
		load := m.Weights.Load
		m.Weights.Load = func(ctx context.Context, layer, expert int) ([]byte, error) {
			if m.Shape.Placement.Replicas[expert][0] != rank {
				strays.Add(1)
			}
			return load(ctx, layer, expert)
		}
	})
	require.NoError(t, c.pass(0))
	require.Zero(t, strays.Load())
}

func TestOneDamagedExpertEndsTheStart(t *testing.T) {
	long.Only(t)
	c := newCluster(t, 3, small, pg.Options{Timeout: 10 * time.Second}, func(_ int, m *Model) {
		load := m.Weights.Load
		m.Weights.Load = func(ctx context.Context, layer, expert int) ([]byte, error) {
			if layer == 1 && expert == 5 {
				return nil, errors.New("damaged")
			}
			return load(ctx, layer, expert)
		}
	})
	errs := []error{c.end(0), c.end(1), c.end(2)}
	require.NotContains(t, errs, nil)
	require.ErrorContains(t, errors.Join(errs...), "expert 5 of layer 1: damaged")
}
