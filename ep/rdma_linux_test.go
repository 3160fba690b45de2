package ep

import (
	"bytes"
	"context"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// hosts is a world with one rank on each host, and RDMA between them. It counts their TCP segments and their memory registrations.
type hosts struct {
	t      *testing.T
	worlds []*pg.World

	registrations, pinned atomic.Int64 // the number of registrations, and their total bytes
}

type countingAdapter struct {
	rdma.Messenger
	*hosts
}

type countingDomain struct {
	rdma.Domain
	*hosts
}

func (a countingAdapter) Open() (rdma.Domain, error) {
	d, err := a.Messenger.Open()
	return countingDomain{d, a.hosts}, err
}

func (d countingDomain) Register(b []byte, remote device.Access, writable bool) (rdma.Memory, error) {
	d.registrations.Add(1)
	d.pinned.Add(int64(len(b)))
	return d.Domain.Register(b, remote, writable)
}

// newHosts joins one rank for each adapter. The ranks send no heartbeats, which would be counted as TCP traffic.
func newHosts(t *testing.T, adapters ...rdma.Adapter) *hosts {
	h := &hosts{t: t, worlds: make([]*pg.World, len(adapters))}
	var next atomic.Int32
	discover, store := rails.Discover, rendezvous.NewMem()
	t.Cleanup(func() { rails.Discover = discover })
	rails.Discover = func(rdma.Config) rdma.Survey {
		return rdma.Survey{Adapters: []rdma.Adapter{countingAdapter{adapters[next.Add(1)-1].(rdma.Messenger), h}}}
	}
	h.each(func(ctx context.Context, r int) error {
		e, err := endpoint.Open(ctx, endpoint.Config{SocketDir: t.TempDir()})
		if err != nil {
			return err
		}
		defer e.Close()
		cfg := pg.Config{Rank: r, Size: len(adapters), Store: store, Endpoint: e, Links: "auto"}
		cfg.HeartbeatEvery, cfg.HeartbeatLimit = time.Hour, 10*time.Hour
		cfg.Options = pg.Options{Mode: pg.Continue, Timeout: 5 * time.Minute}
		w, err := pg.Join(ctx, cfg)
		h.worlds[r] = w
		if err == nil {
			t.Cleanup(func() { _ = w.Close() })
		}
		return err
	})
	return h
}

func (h *hosts) each(f func(ctx context.Context, rank int) error) {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(h.t.Context(), 5*time.Minute)
	defer cancel()
	var all errgroup.Group
	for r := range h.worlds {
		all.Go(func() error { return f(ctx, r) })
	}
	require.NoError(h.t, all.Wait())
}

// tcpSegments returns the data segments that each TCP socket of this process has sent, by its inode. Retransmissions are not counted,
// because on a slow machine a handshake's segments may be retransmitted after it has ended.
func tcpSegments(t *testing.T) map[uint64]uint32 {
	entries, err := os.ReadDir("/proc/self/fd")
	require.NoError(t, err)
	sent := map[uint64]uint32{}
	for _, e := range entries {
		fd, _ := strconv.Atoi(e.Name())
		var stat unix.Stat_t
		if info, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO); err == nil && unix.Fstat(fd, &stat) == nil {
			sent[stat.Ino] = info.Data_segs_out - info.Total_retrans
		}
	}
	return sent
}

// steady runs an operation on all ranks until their links are on RDMA, and a few times more. It then counts the TCP segments and the
// registrations of five more.
func (h *hosts) steady(name string, prepare func(ctx context.Context, w *pg.World) (op func(context.Context) error)) (segments, registrations int) {
	ops := make([]func(context.Context) error, len(h.worlds))
	h.each(func(ctx context.Context, r int) error { ops[r] = prepare(ctx, h.worlds[r]); return nil })
	run := func(times int) {
		for range times {
			h.each(func(ctx context.Context, r int) error { return ops[r](ctx) })
		}
	}
	onTCP := func(w *pg.World) bool {
		for _, l := range w.Links() {
			if l.Frames != "rdma" {
				return true
			}
		}
		return false
	}
	for deadline := time.Now().Add(2 * time.Minute); slices.ContainsFunc(h.worlds, onTCP); run(1) {
		require.True(h.t, time.Now().Before(deadline), "a link stays on TCP")
	}
	run(6)
	before, registered := tcpSegments(h.t), h.registrations.Load()
	run(5)
	for socket, n := range tcpSegments(h.t) {
		segments += int(n - before[socket])
	}
	registrations = int(h.registrations.Load() - registered)
	h.t.Logf("5 x %s on %d ranks: %d TCP segments, %d registrations", name, len(h.worlds), segments, registrations)
	return segments, registrations
}

// allReduce runs an all_reduce of the given size. If own is set, the buffer comes from World.Alloc.
func (h *hosts) allReduce(size int, own, inPlace bool) func(context.Context, *pg.World) func(context.Context) error {
	return func(_ context.Context, w *pg.World) func(context.Context) error {
		buffers := [2][]byte{make([]byte, size), make([]byte, size)}
		for i := 0; own && i < len(buffers); i++ {
			b, err := w.Alloc(size)
			require.NoError(h.t, err)
			h.t.Cleanup(func() { w.Free(b) })
			buffers[i] = b
		}
		in, out, round := As[float32](buffers[0]), As[float32](buffers[1]), 0
		if inPlace {
			out = in
		}
		return func(ctx context.Context) error {
			round++
			copy(in, slices.Repeat([]float32{float32(round)}, len(in)))
			_, err := w.AllReduce(ctx, pg.F32(out), pg.F32(in), pg.Sum)
			if want := float32(round * w.Size()); err == nil && slices.ContainsFunc(out, func(x float32) bool { return x != want }) {
				h.t.Errorf("rank %d: the sum is not %v", w.Rank(), want)
			}
			return err
		}
	}
}

// step sends each token to two of 12 experts, which return it unchanged.
func (h *hosts) step(tokens int, layout Layout) func(context.Context, *pg.World) func(context.Context) error {
	const experts, hidden = 12, 2048
	return func(ctx context.Context, w *pg.World) func(context.Context) error {
		placement, err := route.Contiguous(experts, w.Size(), 1)
		require.NoError(h.t, err)
		b, err := New(ctx, w.Group, Config{Experts: experts, TopK: 2, Hidden: hidden, MaxTokens: 1024, DType: F32, Placement: placement, Layout: layout})
		require.NoError(h.t, err)
		random := rand.New(rand.NewPCG(1, uint64(w.Rank())))
		var ids []int32
		for range tokens {
			chosen := random.Perm(experts)
			ids = append(ids, int32(chosen[0]), int32(chosen[1]))
		}
		x, y, weights := make([]byte, 4*tokens*hidden), make([]byte, 4*tokens*hidden), slices.Repeat([]float32{0.5}, len(ids))
		return func(ctx context.Context) error {
			for t := range tokens {
				As[float32](x)[t*hidden+t] = float32(random.IntN(1000))
			}
			s, err := b.DispatchBatch(ctx, Batch{X: Tensor{DType: F32, Data: x}, Experts: ids, Weights: weights})
			if err != nil {
				return err
			}
			defer s.Release()
			results, err := s.YTensor()
			if err != nil {
				return err
			}
			for _, block := range s.Blocks() {
				from, to := 4*hidden*block.Offset, 4*hidden*(block.Offset+block.Count)
				copy(results.Data[from:to], s.XTensor().Data[from:to])
			}
			_, err = b.CombineTensor(ctx, s, results, nil, &Output{YTensor: Tensor{DType: F32, Data: y}})
			if err == nil && !bytes.Equal(x, y) {
				h.t.Errorf("rank %d: the tokens have not come back as they were", w.Rank())
			}
			return err
		}
	}
}

// checkSteadyState checks that healthy operations send nothing over TCP, and register nothing of serry's own memory.
func (h *hosts) checkSteadyState() {
	for _, c := range []struct {
		name    string
		own     bool
		prepare func(context.Context, *pg.World) func(context.Context) error
	}{
		{"all_reduce of 8 B", true, h.allReduce(8, false, false)},
		{"all_reduce of 1 MiB from Alloc", true, h.allReduce(1<<20, true, false)},
		{"all_reduce of 1 MiB from Alloc, in place", true, h.allReduce(1<<20, true, true)},
		{"ep step of 2 tokens", true, h.step(2, 0)},
		{"ep step of 96 tokens", true, h.step(96, 0)},
		{"padded ep step of 96 tokens", true, h.step(96, Padded)},
		{"all_reduce of 1 MiB", false, h.allReduce(1<<20, false, false)},
	} {
		before := h.pinned.Load()
		segments, registrations := h.steady(c.name, c.prepare)
		require.Zero(h.t, segments, "TCP segments in %s", c.name)
		if c.own {
			require.Zero(h.t, registrations, "registrations in %s", c.name)
			require.Less(h.t, h.pinned.Load()-before, int64(64<<20), "bytes pinned for %s; a padded block has 96 MiB of addresses", c.name)
		}
	}
}

func TestSteadyStateOverSimulatedRDMA(t *testing.T) {
	t.Setenv("SERRY_RDMA_QPS", "1") // otherwise a second queue pair could be set up, over TCP, during any step
	a := (&rdmatest.Network{Timeout: time.Minute}).NewAdapter(rdma.Port{Device: "sim0", Number: 1, Fabric: rdma.InfiniBand, Gbps: 400})
	t.Cleanup(func() { require.Equal(t, rdmatest.Usage{Bytes: a.Usage().Bytes}, a.Usage()) })
	newHosts(t, a, a).checkSteadyState()
}

func TestRelaysOverSimulatedRDMA(t *testing.T) {
	a := (&rdmatest.Network{Timeout: time.Minute}).NewAdapter(rdma.Port{Device: "sim0", Number: 1, Fabric: rdma.InfiniBand, Gbps: 400})
	counts, discover := &hosts{}, rails.Discover
	t.Cleanup(func() { rails.Discover = discover })
	rails.Discover = func(rdma.Config) rdma.Survey {
		return rdma.Survey{Adapters: []rdma.Adapter{countingAdapter{a, counts}}}
	}
	require.Positive(t, cluster{hosts: []int{0, 0, 1, 1}, opts: relayAlways}.checkRelayedLayouts(t, 2048, 5))
	require.Greater(t, counts.pinned.Load(), int64(1<<20))
}
