package ep

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/ep/internal/relay"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// summedHosts holds, for a placement whose results are added within each host first, the host of each rank.
var summedHosts sync.Map

// cluster describes ranks that are goroutines, on hosts that differ in their socket directories. Hosts are numbered in the order of their
// first ranks.
type cluster struct {
	hosts []int
	opts  pg.Options
	gpu   bool
}

var (
	unevenHosts = []int{0, 1, 0, 1, 1, 2}
	relayAlways = pg.Options{Plan: plan.TwoLevel, AnyOrder: true}
)

// configure completes a Config for one rank.
func (c cluster) configure(t *testing.T, cfg Config, rank int) Config {
	cfg.Placement = mustPlace(t, cfg.Experts, len(c.hosts), 1)
	if c.opts.AnyOrder {
		summedHosts.Store(cfg.Placement, c.hosts)
	}
	if c.gpu {
		cfg.GPU, cfg.Device = true, rank%len(gpu.Devices())
	}
	return cfg
}

func (c cluster) run(t *testing.T, cfg Config, f func(ctx context.Context, w *pg.World, buf *Buffer) error) {
	t.Helper()
	if c.gpu {
		gputest.Use(t)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	store, dirs := rendezvous.NewMem(), []string{socketDir(t), socketDir(t), socketDir(t)}
	c.opts.Timeout = 5 * time.Minute
	all, ctx := errgroup.WithContext(ctx)
	for rank, host := range c.hosts {
		all.Go(func() error {
			e, err := endpoint.Open(ctx, endpoint.Config{SocketDir: dirs[host]})
			if err != nil {
				return err
			}
			defer e.Close()
			w, err := pg.Join(ctx, pg.Config{Rank: rank, Size: len(c.hosts), Store: store, Endpoint: e, Options: c.opts, HeartbeatLimit: time.Hour})
			if err != nil {
				return err
			}
			t.Cleanup(func() { _ = w.Close() })
			buf, err := New(ctx, w.Group, c.configure(t, cfg, rank))
			if err == nil && c.gpu {
				t.Cleanup(buf.mem.gpus().close)
			}
			if err == nil {
				err = f(ctx, w, buf)
			}
			if err != nil {
				return fmt.Errorf("rank %d: %w", rank, err)
			}
			return nil
		})
	}
	require.NoError(t, all.Wait())
}

// socketDir is like t.TempDir, whose path may be too long for a socket. The ranks would then share no memory.
func socketDir(t *testing.T) string {
	dir := must(os.MkdirTemp("", "ep"))
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

func bothMemories(t *testing.T, f func(t *testing.T, c cluster)) {
	t.Run("host", func(t *testing.T) { f(t, cluster{hosts: unevenHosts, opts: relayAlways}) })
	t.Run("gpu", func(t *testing.T) { f(t, cluster{hosts: unevenHosts, opts: relayAlways, gpu: true}) })
}

// checkRelayedLayouts runs steps of every layout and type, in which some sources use relays and others do not. It returns how often a rank
// has received relayed tokens.
func (c cluster) checkRelayedLayouts(t *testing.T, hidden, cases int) int {
	var relayed atomic.Int32
	c.run(t, Config{Experts: 12, TopK: 4, Hidden: 8}, func(ctx context.Context, w *pg.World, first *Buffer) error {
		for i := range cases {
			cfg := Config{Experts: 12, TopK: 4, Hidden: hidden + i%3, MaxTokens: 40, Align: 4, Layout: PerRank - Layout(i%4),
				DType: []DType{BF16, F32, F16}[i%3], FP8: i >= 4}
			cfg.Extra[1] = 3 * (i % 2)
			buf, err := first.Derive(c.configure(t, cfg, w.Rank()))
			for step := 0; step < 2 && err == nil; step++ {
				tokens := []int{20, 1, 0, 33, 9}[(w.Rank()+step+i)%5]
				_, err = checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), uint64(step), &buf.cfg, tokens))
				if buf.steps.all[0].disp.relay.used {
					relayed.Add(1)
				}
			}
			if err != nil {
				return fmt.Errorf("%+v: %w", cfg, err)
			}
		}
		return nil
	})
	return int(relayed.Load())
}

// The reference depends on AnyOrder but not on the plan, so relays change no bit.
func TestRelaysChangeNoBit(t *testing.T) {
	long.Slow(t)
	bothMemories(t, func(t *testing.T, c cluster) {
		require.Positive(t, c.checkRelayedLayouts(t, 130, 8))
		c.opts.Plan = plan.OneShot
		require.Zero(t, c.checkRelayedLayouts(t, 130, 1))
		c.opts = pg.Options{Plan: plan.TwoLevel}
		require.Positive(t, c.checkRelayedLayouts(t, 130, 1))
	})
}

func TestRelaysOfLargeRows(t *testing.T) {
	long.Slow(t)
	require.Positive(t, cluster{hosts: []int{0, 0, 1, 1}, opts: relayAlways}.checkRelayedLayouts(t, 50_000, 1))
}

func TestRelaysOnGPUsThatCopy(t *testing.T) {
	t.Setenv("SERRY_CUDA_PEER_KERNELS", "off")
	require.Positive(t, cluster{hosts: unevenHosts, opts: relayAlways, gpu: true}.checkRelayedLayouts(t, 130, 2))
}

// startStep dispatches a batch, and returns the function that receives it and starts its combine, and the one that checks its result.
func startStep(ctx context.Context, buf *Buffer, b batch) (combine func() error, result func() (Report, error)) {
	in, out := batchOf(buf, b), outputOf(&buf.cfg, b)
	if buf.cfg.GPU {
		ctx = gpuOf(buf).add(ctx, &in, out)
	}
	h := must(buf.StartDispatchBatch(ctx, in))
	combine = func() error {
		if err := h.Recv(ctx); err != nil {
			return err
		}
		y := must(h.YTensor())
		return errors.Join(runExperts(buf, h, y), h.StartCombineTensor(ctx, y, nil))
	}
	return combine, func() (Report, error) {
		defer h.Release()
		report, err := h.Result(ctx, out)
		if err != nil {
			return report, err
		}
		routed, _ := h.Active()
		return report, checkOutput(buf, b, out, routed, report.Active)
	}
}

// Rank 1 relays for rank 0. It leaves with two steps in flight, after the other ranks have told it where their results are.
func TestLostRelayCostsOnlyItsOwnResults(t *testing.T) {
	bothMemories(t, func(t *testing.T, c cluster) {
		cfg := Config{Experts: 12, TopK: 4, Hidden: 64, DType: BF16, Layout: PerRank, Policy: Continue, Renormalise: true}
		c.run(t, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			next := func(step uint64) batch { return randomBatch(2, uint64(w.Rank()), step, &cfg, 20) }
			if w.Rank() == 1 { // it must not send its sums before it leaves
				buf.progress.callers.Add(1)
				defer buf.progress.callers.Add(-1)
				buf.group.Internal(portKey).WhileWaiting(nil)
			}
			combine1, result1 := startStep(ctx, buf, next(1))
			combine2, result2 := startStep(ctx, buf, next(2))
			if err := errors.Join(combine1(), combine2()); err != nil {
				return err
			}
			must(w.Barrier(ctx))
			if w.Rank() == 1 {
				if !buf.steps.all[0].comb.relay.serves(0) {
					return errors.New("it is not the relay of rank 0")
				}
				return buf.Close(ctx)
			}
			for _, result := range []func() (Report, error){result1, result2} {
				if report, err := result(); err != nil || report.Active.Len() != 5 {
					return fmt.Errorf("ranks %v: %w", report.Active, err)
				}
			}
			_, err := checkedStep(ctx, buf, next(3))
			if err == nil && c.hosts[w.Rank()] < 2 && !buf.steps.all[0].disp.relay.used {
				return errors.New("the survivors use no relay")
			}
			return err
		})
	})
}

// A relay that fails its step passes nothing on. Its host's other ranks must not compute on what is in its memory, nor take the blame.
func TestFailedRelayIsBlamed(t *testing.T) {
	bothMemories(t, func(t *testing.T, c cluster) {
		cfg := Config{Experts: 12, TopK: 4, Hidden: 64, Layout: PerRank}
		c.run(t, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			b := randomBatch(3, uint64(w.Rank()), 0, &cfg, 20)
			var err error
			if w.Rank() == 3 {
				err = must(buf.StartDispatchBatch(ctx, Batch{})).Fail(ctx, errors.New("no weights"))
			} else {
				_, err = checkedStep(ctx, buf, b)
			}
			if p, ok := errors.AsType[*ErrPoisoned](err); !ok || p.Rank != 3 || p.Reason != ReasonFailed {
				return fmt.Errorf("want the failure of rank 3, got %w", err)
			}
			_, err = checkedStep(ctx, buf, b)
			return err
		})
	})
}

// A relay waits for its host before it sends, but not in a call that starts a half.
func TestStartCallsWaitForNoRelay(t *testing.T) {
	cfg := Config{Experts: 12, TopK: 4, Hidden: 64, Layout: PerRank}
	cluster{hosts: []int{0, 0, 1, 1}, opts: relayAlways}.run(t, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) (err error) {
		inTurn := func(f func()) {
			for rank := range w.Size() {
				if rank == w.Rank() {
					f()
				}
				must(w.Barrier(ctx))
			}
		}
		b := randomBatch(4, uint64(w.Rank()), 0, &cfg, 20)
		var h Handle
		inTurn(func() { h = must(buf.StartDispatchBatch(ctx, batchOf(buf, b))) })
		must(0, h.Recv(ctx))
		y, out := must(h.YTensor()), outputOf(&cfg, b)
		inTurn(func() { must(0, errors.Join(runExperts(buf, h, y), h.StartCombineTensor(ctx, y, nil))) })
		report := must(h.Result(ctx, out))
		return checkOutput(buf, b, out, report.Active, report.Active)
	})
}

func TestUnsummedCombine(t *testing.T) {
	bothMemories(t, func(t *testing.T, c cluster) {
		cfg := Config{Experts: 12, TopK: 4, Hidden: 33}
		c.run(t, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			b := randomBatch(5, uint64(w.Rank()), 0, &cfg, 3*w.Rank())
			want, skip := make([]float32, len(b.experts)*cfg.Hidden), make([]uint8, len(b.experts))
			for i, e := range b.experts {
				if i%7 == 3 {
					skip[i] = 1
				} else if e >= 0 {
					addExpert(want[i*cfg.Hidden:][:cfg.Hidden], int(e), b.x[i/cfg.TopK*cfg.Hidden:][:cfg.Hidden], 1, F32)
				}
			}
			in, out := batchOf(buf, b), &Output{YTensor: pg.F32(slices.Repeat([]float32{-1}, len(want)))}
			if c.gpu {
				ctx = gpuOf(buf).move(ctx, &in, out)
			}
			h := must(buf.DispatchBatch(ctx, in))
			defer h.Release()
			must(0, h.PrepareCombine(CombineOptions{Unsummed: true, Skip: skip}))
			y := must(h.YTensor())
			must(0, runExperts(buf, h, y))
			must(buf.CombineTensor(ctx, h, y, in.Weights, out))
			if c.gpu {
				out.YTensor.Data = download(out.YTensor.Data)
			}
			if !slices.Equal(out.YTensor.Data, bytesOf(want)) {
				return errors.New("the rows differ from the experts' results")
			}
			return nil
		})
	})
}

func FuzzCrossing(f *testing.F) {
	f.Add(uint32(9), append(make([]byte, headerBytes+2*partAlign), 0b101, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0))
	f.Add(uint32(1<<32-1), []byte{})
	s := &stepState{b: &Buffer{bufferCore: &bufferCore{}, size: 3}, hosts: relay.NewHosts([]uint64{0, 0, 1}, route.All(3))}
	s.disp.bind(s)
	f.Fuzz(func(t *testing.T, tokens uint32, part []byte) {
		h, src := header{flags: flagShared | flagRelayed, tokens: tokens}, relayed{}
		s.disp.relay.begin()
		if rest, err := s.disp.relay.readTrailer(2, &h, part, &src); err == nil {
			require.GreaterOrEqual(t, len(rest), headerBytes)
			require.Equal(t, h.held(), new(relay.Cursor).Position(src.tokens, int(tokens)))
		}
	})
}
