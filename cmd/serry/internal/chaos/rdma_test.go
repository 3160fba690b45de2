package chaos

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/hardware/sysfs"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

func needRDMA(t *testing.T) {
	set, err := rails.Open("rdma", "", slog.New(slog.DiscardHandler))
	set.Close()
	if os.Getenv("SERRY_TEST_RDMA_VM") == "" && err != nil {
		t.Skip(err)
	}
	require.NoError(t, err)
}

// rdmaRunner returns the options and settings of a run over RDMA. The emulated guest gets more time, and its ranks are at
// alternate ends of the rails.
func rdmaRunner(t *testing.T, faults int) (Options, Config) {
	needRDMA(t)
	o, cfg := options(t), Defaults()
	o.Progress = t.Output()
	cfg.Links, cfg.Faults = "rdma", faults
	if os.Getenv("SERRY_TEST_RDMA_VM") != "" {
		cfg.Ranks, cfg.Deadline, cfg.Frames = 3, 10*time.Second, false
		o.env = func(rank int) []string {
			return []string{"SERRY_RDMA_DEVICES=" + []string{"rxe0,rxe2", "rxe1,rxe3"}[rank%2]}
		}
	}
	return o, cfg
}

func countsAreMet(t *testing.T, r *Result) {
	for _, b := range r.Bars {
		require.True(t, b.OK || b.Unit != "", "%+v", b)
	}
}

func TestRDMAKills(t *testing.T) {
	long.Only(t)
	o, cfg := rdmaRunner(t, 50)
	cfg.Kinds = []string{"kill", "point"}
	r, err := Run(t.Context(), o, cfg)
	clean(t, r, err)
	countsAreMet(t, r)
	// There are two worlds, and one more after each slow replacement.
	require.Regexp(t, `checked for leaked queue pairs and registrations: ([2-9]|\d\d)`, fmt.Sprint(r.Notes))
}

// TestRDMAStops stops ranks until they are evicted: at any time, while others read them, and while they read.
func TestRDMAStops(t *testing.T) {
	long.Only(t)
	for _, s := range Scenarios() {
		if !slices.Contains([]string{"stop", "midcopy", "reader"}, s.Name) {
			continue
		}
		t.Run(s.Name, func(t *testing.T) {
			o, cfg := rdmaRunner(t, 2)
			s.set = nil // keeps the deadline
			r, err := s.do(t.Context(), o, cfg)
			clean(t, r, err)
			countsAreMet(t, r)
		})
	}
}

// TestRDMASameBits runs every collective and a step of ep over shared memory and over RDMA, with the default thresholds and with
// sizes above them.
func TestRDMASameBits(t *testing.T) {
	long.Only(t)
	needRDMA(t)
	t.Cleanup(func() { require.Zero(t, rdma.Live()) })
	const ranks = 3
	shm, remote := joinAll(t, "auto", ranks), joinAll(t, "rdma", ranks)
	compare := func(name string, f func(ctx context.Context, w *pg.World) ([]byte, error)) {
		want := eachRank(t, shm, f)
		before, _ := sysfs.ReceivedPackets()
		got := eachRank(t, remote, f)
		after, counted := sysfs.ReceivedPackets()
		require.Equal(t, want, got, name)
		t.Logf("%s: same bits, %d packets", name, after-before)
		if counted && name != "barrier" {
			require.Greater(t, after-before, uint64(256<<10/4096), "%s did not go over RDMA", name)
		}
	}
	for i, kind := range []string{"all_reduce", "reduce", "reduce_scatter", "broadcast", "all_gather", "gather", "scatter", "all_to_all", "barrier"} {
		o := &op{Step: i, Kind: kind, DType: []dtype.DType{dtype.F32, dtype.BF16}[i%2], Reduce: dtype.Sum, Root: 1}
		o.N = 1_200_001 / o.DType.Size()
		compare(kind, func(ctx context.Context, w *pg.World) ([]byte, error) {
			c, _ := o.call(w.Rank(), ranks)
			_, err := w.Do(ctx, c)
			return c.Out, err
		})
	}
	for _, id := range []plan.ID{plan.OneShot, plan.Slices} {
		o := &op{Kind: "all_reduce", DType: dtype.F32, Reduce: dtype.Sum, N: 300_001, InPlace: true}
		compare(fmt.Sprint("all_reduce in place, ", id), func(ctx context.Context, w *pg.World) ([]byte, error) {
			g, err := w.Sub(ctx, nil, pg.Options{Plan: id})
			if err != nil {
				return nil, err
			}
			c, _ := o.call(w.Rank(), ranks)
			_, err = g.Do(ctx, c)
			return c.Out, err
		})
	}
	compare("ep", largeStep)
}

func joinAll(t *testing.T, links string, ranks int) []*pg.World {
	store, ws := rendezvous.NewMem(), make([]*pg.World, ranks)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	var joining errgroup.Group
	for rank := range ws {
		joining.Go(func() (err error) {
			cfg := pg.Config{Rank: rank, Size: ranks, Store: store, Links: links, HeartbeatLimit: time.Minute, Options: pg.Options{Timeout: 2 * time.Minute}}
			if ws[rank], err = pg.Join(ctx, cfg); err == nil {
				t.Cleanup(func() { _ = ws[rank].Close() })
			}
			return err
		})
	}
	require.NoError(t, joining.Wait())
	return ws
}

// eachRank calls f on all ranks at once, and returns the checksums of its results.
func eachRank(t *testing.T, ws []*pg.World, f func(ctx context.Context, w *pg.World) ([]byte, error)) []uint64 {
	sums := make([]uint64, len(ws))
	running, ctx := errgroup.WithContext(t.Context())
	for rank, w := range ws {
		running.Go(func() error {
			out, err := f(ctx, w)
			sums[rank] = sum(out)
			return err
		})
	}
	require.NoError(t, running.Wait())
	return sums
}

// largeStep dispatches and combines 1 MiB of tokens.
func largeStep(ctx context.Context, w *pg.World) ([]byte, error) {
	const experts, topK, hidden, tokens = 6, 2, 1024, 256
	place, err := route.Contiguous(experts, w.Size(), 1)
	if err != nil {
		return nil, err
	}
	buf, err := ep.New(ctx, w.Group, ep.Config{Experts: experts, TopK: topK, Hidden: hidden, MaxTokens: tokens, Placement: place})
	if err != nil {
		return nil, err
	}
	rng := rand.New(rand.NewPCG(1, uint64(w.Rank())))
	x, y := make([]float32, tokens*hidden), make([]float32, tokens*hidden)
	for i := range x {
		x[i] = rng.Float32()
	}
	var chosen []int32
	var weights []float32
	for range tokens {
		for _, e := range rng.Perm(experts)[:topK] {
			chosen, weights = append(chosen, int32(e)), append(weights, rng.Float32())
		}
	}
	_, err = ep.Step(ctx, buf, x, chosen, weights, func(h ep.Handle, y []float32) error {
		x := h.X()
		for _, b := range h.Blocks() {
			for i := b.Offset * hidden; i < (b.Offset+b.Count)*hidden; i++ {
				y[i] = factor(int32(b.Expert)) * x[i]
			}
		}
		return nil
	}, &ep.Output{Y: y, LostMass: make([]float32, tokens)})
	if err != nil {
		return nil, err
	}
	out, err := binary.Append(nil, binary.LittleEndian, y)
	return out, errors.Join(err, buf.Close(ctx))
}
