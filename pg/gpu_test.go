package pg

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/compute/vec/naive"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

// gpuRank is a rank with a GPU, a stream and memory on it.
type gpuRank struct {
	*World
	device *gpu.Device
	stream gpu.Stream
	ctx    context.Context // a context that names the rank's stream
	memory []byte
	used   int
}

func gpuWorlds(t *testing.T, n, memory int, cfg Config, open func(testing.TB, int) *gpu.Device) ([]*World, []*gpuRank) {
	gputest.Use(t)
	rs := make([]*gpuRank, n)
	for i := range rs {
		d := open(t, i)
		rs[i] = &gpuRank{device: d, stream: gputest.NewStream(t, d), memory: gputest.Alloc(t, d, memory)}
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
		t.Cleanup(cancel)
		rs[i].ctx = gpu.WithStream(ctx, rs[i].stream.Handle())
	}
	ws := worlds(t, n, cfg)
	for i, w := range ws {
		rs[i].World = w
	}
	return ws, rs
}

// produce returns GPU memory that will hold b once the rank's stream has run. It does not wait for the stream, so the code under test must.
func (r *gpuRank) produce(b []byte) []byte {
	take := func() []byte {
		r.used += len(b) + 16 - len(b)%16
		return r.memory[r.used-len(b)-(16-len(b)%16):][:len(b):len(b)]
	}
	source, dst := take(), take()
	if err := gputest.Copy(source, b); err != nil {
		panic(err)
	}
	if err := r.stream.Copy(dst, source); err != nil {
		panic(err)
	}
	return dst
}

// gpuHolds compares GPU memory with want, without waiting for any stream.
func gpuHolds(b, want []byte) error {
	got := make([]byte, len(b))
	if err := gputest.Copy(got, b); err != nil {
		return err
	}
	for i := range want {
		if got[i] != want[i] {
			return fmt.Errorf("byte %d of %d is %#x, want %#x", i, len(want), got[i], want[i])
		}
	}
	return nil
}

var gpuKinds = []collectives.Kind{collectives.AllReduce, collectives.Reduce, collectives.ReduceScatter, collectives.AllGather,
	collectives.Gather, collectives.Scatter, collectives.Broadcast, collectives.AllToAll}

// drawnCall is a random operation whose buffers are ranges of one piece of memory.
type drawnCall struct {
	collectives.Call
	memory  []byte
	in, out [2]int
	pieces  int
}

// drawCall returns a random operation. With the same seed, it is the same operation on all ranks.
func drawCall(kind collectives.Kind, seed uint64, rank, size, elements int) drawnCall {
	shared, own := rand.New(rand.NewPCG(seed, 0)), rand.New(rand.NewPCG(seed, uint64(rank)+1))
	c := drawnCall{Call: collectives.Call{Kind: kind, Root: shared.IntN(size), Factor: own.Float64()}, pieces: own.IntN(6) / 2}
	for c.DType == 0 || dtype.Reducible(c.DType, c.Reduce) != nil {
		c.DType, c.Reduce = dtype.All()[shared.IntN(len(dtype.All()))], dtype.Ops()[shared.IntN(len(dtype.Ops()))]
	}
	if shared.IntN(3) == 0 {
		c.DType, c.Reduce = dtype.BF16, dtype.Sum
	}
	parts := func() (p []int, sum int) {
		for range size {
			p = append(p, shared.IntN(elements+1)*min(shared.IntN(4), 1)*c.DType.Size())
			sum += p[len(p)-1]
		}
		return p, sum
	}
	p, sum := parts()
	in, out, inAt, outAt := sum, sum, 0, 0 // inAt and outAt are the offsets for an in-place call
	before := 0
	for _, n := range p[:rank] {
		before += n
	}
	switch kind {
	case collectives.ReduceScatter, collectives.Scatter:
		c.InParts, out, outAt = p, p[rank], before
	case collectives.AllGather, collectives.Gather:
		c.OutParts, in, inAt = p, p[rank], before
	case collectives.AllToAll:
		out = 0
		for from := range size {
			row, sum := parts()
			c.OutParts, out = append(c.OutParts, row[rank]), out+row[rank]
			if from == rank {
				c.InParts, in = row, sum
			}
		}
	}
	if own.IntN(2) == 0 && kind != collectives.Broadcast {
		inAt, outAt = 0, in
	}
	c.in, c.out, c.memory = [2]int{inAt, inAt + in}, [2]int{outAt, outAt + out}, make([]byte, max(inAt+in, outAt+out))
	naive.Fill(c.memory, c.DType, own.Uint64)
	return c
}

func (c drawnCall) on(memory []byte) *collectives.Call {
	call := c.Call
	call.In, call.Out = memory[c.in[0]:c.in[1]], memory[c.out[0]:c.out[1]]
	cut := func(b []byte) [][]byte {
		at := len(b) / c.DType.Size() / 3 * c.DType.Size()
		return [][]byte{b[:at], nil, b[at:]}
	}
	if c.pieces == 2 {
		call.In, call.Ins, call.Out, call.Outs = nil, cut(call.In), nil, cut(call.Out)
	}
	return &call
}

// agreesWithHost runs an operation in host memory and in GPU memory, and compares all of that memory.
func (r *gpuRank) agreesWithHost(g *Group, kind collectives.Kind, seed uint64, elements int) error {
	c := drawCall(kind, seed, g.Rank(), g.Size(), elements)
	r.used = 0
	there, host := r.produce(c.memory), c.on(c.memory)
	host.Host = true
	_, want := g.Do(r.ctx, host)
	call := c.on(there)
	call.GPU = len(there) == 0
	res, err := g.Do(r.ctx, call)
	if fmt.Sprint(err) != fmt.Sprint(want) {
		return fmt.Errorf("%v, seed %d: the error is %v on the GPU, and %v on the host", kind, seed, err, want)
	} else if err != nil && !g.IsActive(c.Root) {
		return nil
	}
	if err == nil {
		err = r.stream.Synchronize(r.ctx) // a rank with empty buffers has not waited for its stream
	}
	if err == nil {
		err = gpuHolds(there, c.memory)
	}
	if err != nil {
		return fmt.Errorf("%v of %v by %v, seed %d: %w", kind, c.DType, res.Plan, seed, err)
	}
	return nil
}

func everyOperation(t *testing.T, ws []*World, rs []*gpuRank, seeds int, elements ...int) {
	all(t, ws, func(w *World) error {
		for seed := range uint64(seeds) {
			for k, kind := range gpuKinds {
				if err := rs[w.Rank()].agreesWithHost(w.Group, kind, seed<<8+uint64(k), elements[int(seed)%len(elements)]); err != nil {
					t.Error(err)
					w.Abort("the test has failed")
					return err
				}
			}
		}
		return nil
	})
}

func TestGPUCollectivesHaveTheBitsOfTheHost(t *testing.T) {
	long.Slow(t)
	for _, l := range []string{"auto", "tcp"} {
		for _, n := range []int{1, 2, 3, 8} {
			t.Run(fmt.Sprint(l, n), func(t *testing.T) {
				cfg := Config{Links: l, Options: Options{SlotBytes: 16 << 10, Mode: Mode(n % 2)}}
				ws, rs := gpuWorlds(t, n, 16<<20, cfg, gputest.Open)
				everyOperation(t, ws, rs, 12, 0, 1, 100, 20_000/n, 7, 1000)
			})
		}
	}
}

func TestGPUEveryPlan(t *testing.T) {
	long.Slow(t)
	for _, a := range plan.Algorithms() {
		t.Run(a.ID.String(), func(t *testing.T) {
			opts := Options{SlotBytes: 8 << 10, Plan: a.ID, AnyOrder: a.Reorders, Mode: Mode(a.ID % 2)}
			ws, rs := gpuWorlds(t, 5, 1<<20, Config{Options: opts}, gputest.Open)
			if !a.Reorders {
				everyOperation(t, ws, rs, 4, 3, 2500)
			}
			if !a.ID.Scheduled() || a.ID == plan.TwoLevel || a.ID == plan.Pairwise {
				return
			}
			all(t, ws, func(w *World) error { // integer sums are exact in any order
				r := rs[w.Rank()]
				x := r.produce(bytes.Repeat([]byte{byte(w.Rank())}, 100_001))
				if res, err := w.AllReduce(r.ctx, U8(x), U8(x), Avg); err != nil || res.Plan != a.ID {
					return fmt.Errorf("by %v: %w", res.Plan, err)
				}
				return gpuHolds(x, bytes.Repeat([]byte{2}, len(x)))
			})
		})
	}
}

func TestGPUWithoutPeerAccess(t *testing.T) {
	gputest.Simulated(t)
	t.Setenv("SERRY_TEST_CUDA_PEER", "0")
	ws, rs := gpuWorlds(t, 3, 16<<20, Config{}, gputest.Fresh)
	before := gputest.Counts()
	everyOperation(t, ws, rs, 3, 1, 30_000)
	require.Zero(t, gputest.Since(before).PeerBytes)
}

func TestGPUOperationsAfterALoss(t *testing.T) {
	ws, rs := gpuWorlds(t, 4, 16<<20, Config{}, gputest.Open)
	everyOperation(t, ws, rs, 1, 100)
	require.NoError(t, ws[1].Close())
	ws = slices.Delete(slices.Clone(ws), 1, 2)
	all(t, ws, func(w *World) error { _, err := w.Barrier(rs[w.Rank()].ctx); return err })
	everyOperation(t, ws, rs, 10, 100, 3000)
}

func TestGPUSteadyState(t *testing.T) {
	long.Slow(t)
	gputest.Simulated(t)
	const n, size = 3, 6 << 20
	ws, rs := gpuWorlds(t, n, 2*size, Config{}, gputest.Open)
	round := func() {
		all(t, ws, func(w *World) error {
			r := rs[w.Rank()]
			for _, size := range []int{size, 3 << 10} {
				in, out := r.memory[:size], r.memory[size:2*size]
				for _, kind := range gpuKinds {
					call := collectives.Call{Kind: kind, DType: dtype.I64, Reduce: Sum, In: in, Out: out}
					switch kind {
					case collectives.AllGather, collectives.Gather:
						call.In = in[:size/n]
					case collectives.ReduceScatter, collectives.Scatter:
						call.Out = out[:size/n]
					}
					if _, err := w.Do(r.ctx, &call); err != nil {
						return err
					}
				}
			}
			switch w.Rank() {
			case 2:
				return nil
			case 0:
				if err := w.Send(r.ctx, U8(r.memory[:size/2]), w.Rank()+1, 0); err != nil {
					return err
				}
				return w.Recv(r.ctx, U8(nil), w.Rank()+1, 1)
			}
			if err := w.Recv(r.ctx, U8(r.memory[:size/2]), w.Rank()-1, 0); err != nil {
				return err
			}
			return w.Send(r.ctx, U8(nil), w.Rank()-1, 1)
		})
	}
	live := gputest.Counts().Live
	round()
	round()
	before := gputest.Counts()
	round()
	used := gputest.Since(before)
	require.Greater(t, used.PeerBytes, int64(2*(n-1)*size))
	require.Zero(t, used.HostBytes, "bytes through the host")
	require.Zero(t, used.Allocations, "allocations")
	require.Zero(t, used.Syncs, "device-wide synchronisations")
	for _, w := range ws {
		require.NoError(t, w.Close())
	}
	require.Eventually(t, func() bool { return gputest.Counts().Live <= live }, 20*time.Second, 10*time.Millisecond, "GPU memory is left after Close")
}

// As on an NCCL stream, an operation sees the output of the one before it, though neither was waited for.
func TestGPUAsynchronousOperationsRunInOrder(t *testing.T) {
	ws, rs := gpuWorlds(t, 3, 1<<20, Config{}, gputest.Open)
	all(t, ws, func(w *World) error {
		r := rs[w.Rank()]
		x := r.produce(bytes.Repeat([]byte{1}, 5000))
		var last *Work
		for i := range 9 {
			call := &collectives.Call{Kind: collectives.AllReduce, DType: dtype.U8, Reduce: Sum, In: x, Out: x, Stream: r.stream.Handle()}
			if i%2 == 1 {
				call.In, call.Out = make([]byte, 8), make([]byte, 8)
			}
			var err error
			last, err = w.Start(call)
			if err != nil {
				return err
			}
		}
		if _, err := last.Wait(r.ctx); err != nil {
			return err
		}
		return gpuHolds(x, bytes.Repeat([]byte{243}, len(x)))
	})
}

func sumOfOnes(r *gpuRank, want byte) error {
	r.used = 0
	x := r.produce(bytes.Repeat([]byte{1}, 3000))
	if _, err := r.AllReduce(r.ctx, U8(x), U8(x), Sum); err != nil {
		return err
	}
	return gpuHolds(x, bytes.Repeat([]byte{want}, len(x)))
}

func TestGPUBadCallsIssueNothing(t *testing.T) {
	gputest.Need(t, 2)
	ws, rs := gpuWorlds(t, 2, 8<<20, Config{}, gputest.Open)
	r, x := rs[0], rs[0].memory[:64]
	refused := func(ctx context.Context, out, in []byte) error {
		_, err := r.AllReduce(ctx, Buffer{dtype.F32, out}, Buffer{dtype.F32, in}, Sum)
		return err
	}
	require.ErrorContains(t, refused(r.ctx, make([]byte, 64), x), "one buffer is on GPU 0")
	require.ErrorContains(t, refused(r.ctx, rs[1].memory[:64], x), "and another on GPU 1")
	require.ErrorContains(t, refused(r.ctx, x, r.memory[65:129]), "not aligned")
	require.ErrorContains(t, refused(rs[1].ctx, x, x), "a stream of another GPU")
	beyond := gpu.Bytes(gpu.Address(r.memory), len(r.memory)+4)
	require.ErrorContains(t, refused(r.ctx, beyond, beyond), "exceed their allocation")
	freed, err := r.device.Alloc(64)
	require.NoError(t, err)
	r.device.Free(freed)
	require.ErrorContains(t, refused(r.ctx, freed, freed), "was it freed")
	require.ErrorContains(t, r.Send(r.ctx, U8(freed), 1, 0), "was it freed")
	_, err = r.Start(&collectives.Call{Kind: collectives.Broadcast, DType: dtype.U8, In: freed, Out: freed, GPU: true})
	require.ErrorContains(t, err, "were freed")
	gputest.Capture(t, r.stream, func() {
		for _, err := range []error{refused(r.ctx, x, x), r.Send(r.ctx, U8(x), 1, 0), r.Recv(r.ctx, U8(x), 1, 0)} {
			require.ErrorIs(t, err, gpu.ErrCapture)
			require.ErrorContains(t, err, "outside the capture")
			require.ErrorContains(t, err, "breakable graphs")
		}
	})
	if !gputest.Real() {
		stop := gputest.Fail(t, "cuMemCreate", gputest.OutOfMemory, 0)
		require.ErrorIs(t, refused(r.ctx, r.memory, r.memory), gpu.ErrOutOfMemory)
		require.ErrorIs(t, r.Send(r.ctx, U8(r.memory), 1, 0), gpu.ErrOutOfMemory)
		stop()
	}
	all(t, ws, func(w *World) error { return sumOfOnes(rs[w.Rank()], 2) })
}

// A rank can use one context for all its calls, whether they are on host or GPU memory.
func TestGPURankWithoutDataMatchesItsPeers(t *testing.T) {
	ws, rs := gpuWorlds(t, 2, 1<<20, Config{}, gputest.Open)
	all(t, ws, func(w *World) error {
		r, n := rs[w.Rank()], 8*(1-w.Rank())
		for _, memory := range [][]byte{make([]byte, 16), r.memory[:16]} {
			counts := []int{n, 0}
			if _, err := w.AllToAll(r.ctx, U8(memory[8:][:n]), U8(memory[:n]), counts, counts); err != nil {
				return err
			}
			if _, err := w.Gather(r.ctx, U8(memory[8:][:n]), U8(memory[:n]), []int{8, 0}, 0); err != nil {
				return err
			}
		}
		return nil
	})
}

func TestGPUAndHostRanksDoNotMix(t *testing.T) {
	ws, rs := gpuWorlds(t, 2, 1<<20, Config{}, gputest.Open)
	all(t, ws, func(w *World) error {
		x := [][]byte{rs[0].memory[:64], make([]byte, 64)}[w.Rank()]
		g, err := w.Sub(rs[w.Rank()].ctx, []int{0, 1}, Options{})
		require.NoError(t, err)
		_, err = g.AllReduce(rs[w.Rank()].ctx, U8(x), U8(x), Sum)
		require.ErrorIs(t, err, ErrMismatch)
		require.ErrorContains(t, err, "rank 0 has GPU memory")
		return nil
	})
}

func TestGPUStickyErrorDropsOnlyItsRank(t *testing.T) {
	gputest.Simulated(t)
	for _, when := range []string{"before", "during"} {
		t.Run(when, func(t *testing.T) {
			ws, rs := gpuWorlds(t, 3, 1<<20, Config{Options: Options{Timeout: time.Hour}}, gputest.Fresh)
			all(t, ws, func(w *World) error { return sumOfOnes(rs[w.Rank()], 3) })
			x := rs[0].memory[:3000]
			if when == "before" {
				gputest.Poison(rs[0].device)
			}
			work, err := ws[0].Start(&collectives.Call{Kind: collectives.AllReduce, DType: dtype.U8, Reduce: Sum, In: x, Out: x})
			gputest.Poison(rs[0].device)
			all(t, ws[1:], func(w *World) error { return sumOfOnes(rs[w.Rank()], 2) })
			if err == nil {
				_, err = work.Wait(rs[0].ctx)
			}
			require.ErrorIs(t, err, gpu.ErrSticky)
			require.ErrorIs(t, err, ErrClosed)
		})
	}
}

func TestGPURankWithAStuckStreamIsEvicted(t *testing.T) {
	long.Slow(t)
	gputest.Need(t, 3)
	ws, rs := gpuWorlds(t, 3, 1<<20, Config{Options: Options{Timeout: 2 * time.Second}}, gputest.Open)
	// Loading the kernels waits for all streams, so it must come first.
	all(t, ws, func(w *World) error { return sumOfOnes(rs[w.Rank()], 3) })
	defer gputest.Hold(t, rs[2].stream)()
	all(t, ws, func(w *World) error {
		if w.Rank() < 2 {
			return sumOfOnes(rs[w.Rank()], 2)
		}
		require.ErrorIs(t, sumOfOnes(rs[2], 3), ErrEvicted)
		return nil
	})
}

func TestGPUStreamsThatAreAllLateEvictNobody(t *testing.T) {
	long.Slow(t)
	gputest.Need(t, 2)
	ws, rs := gpuWorlds(t, 2, 1<<20, Config{Options: Options{Timeout: 2 * time.Second}}, gputest.Open)
	for _, r := range rs {
		time.AfterFunc(3*time.Second, gputest.Hold(t, r.stream))
	}
	all(t, ws, func(w *World) error { return sumOfOnes(rs[w.Rank()], 2) })
}

func message(n, salt int) []byte {
	b := make([]byte, n)
	naive.Fill(b, dtype.U8, rand.New(rand.NewPCG(uint64(n), uint64(salt))).Uint64)
	return b
}

// Both ranks send before they receive. The messages exceed the window, and one tag carries every combination of host and GPU memory.
func TestGPUMessages(t *testing.T) {
	long.Slow(t)
	links(t, func(t *testing.T, cfg Config) {
		ws, rs := gpuWorlds(t, 2, 96<<20, cfg, gputest.Open)
		sizes := []int{1, 24, 24, 24, 300_000, 300_000, 300_001, 0, 9 << 20, 5, 5, 5, 9<<20 + 1}
		all(t, ws, func(w *World) error {
			r, peer, opts := rs[w.Rank()], 1-w.Rank(), MessageOptions{Stream: rs[w.Rank()].stream.Handle(), Confirm: w.Rank() == 0}
			var works []*Work
			var got [][]byte
			for i, n := range slices.Concat(sizes, sizes) {
				var work *Work
				var err error
				if i < len(sizes) {
					b := message(n, i+peer)
					if i%2 == 0 {
						b = r.produce(b)
					}
					work, err = w.StartSendWith(U8(b), peer, 7, opts)
				} else {
					b := make([]byte, n)
					if (i-len(sizes))%4 < 2 {
						b = r.produce(b)
					}
					got = append(got, b)
					work, err = w.StartRecvWith(U8(b), peer, 7, opts)
				}
				if err != nil {
					return err
				}
				works = append(works, work)
			}
			for _, work := range works {
				if _, err := work.Wait(r.ctx); err != nil {
					return err
				}
			}
			if err := r.stream.Synchronize(r.ctx); err != nil { // if a write that the caller had queued earlier ran after the receive, it would show now
				return err
			}
			for i, b := range got {
				if want := message(sizes[i], i+w.Rank()); i%4 < 2 && gpuHolds(b, want) != nil || i%4 >= 2 && !bytes.Equal(b, want) {
					return fmt.Errorf("message %d is wrong: %v", i, gpuHolds(b, want))
				}
			}
			return nil
		})
	})
}

func TestGPUMessageOutlastsAWrongLengthAndALeave(t *testing.T) {
	ws, rs := gpuWorlds(t, 3, 1<<20, Config{}, gputest.Open)
	want, x := message(1000, 0), rs[1].memory[:1000]
	sent := rs[0].produce(want)
	require.NoError(t, ws[0].Send(rs[0].ctx, U8(sent), 1, 0))
	require.NoError(t, gputest.Copy(sent, make([]byte, 1000)))
	left := make(chan error)
	go func() { left <- ws[0].Leave(rs[0].ctx) }()
	require.ErrorContains(t, ws[1].Recv(rs[1].ctx, U8(x[:999]), 0, 0), "it sent 1000 bytes, the buffer has 999")
	time.Sleep(100 * time.Millisecond)
	from, err := ws[1].RecvAny(rs[1].ctx, U8(x), 0)
	require.NoError(t, err)
	require.Equal(t, 0, from)
	require.NoError(t, gpuHolds(x, want))
	require.NoError(t, <-left)

	require.NoError(t, ws[2].Send(rs[2].ctx, U8(rs[2].produce(want)), 1, 0))
	require.NoError(t, ws[2].Close())
	var lost *RankLost
	require.ErrorAs(t, ws[1].Recv(rs[1].ctx, U8(x), 2, 0), &lost)
}

func TestGPUOperationsDoNotAllocate(t *testing.T) {
	if race.Enabled {
		t.Skip("the race detector makes sync.Pool drop buffers")
	}
	ws, rs := gpuWorlds(t, 2, 1<<20, Config{}, gputest.Open)
	loop := func(rounds int) {
		all(t, ws, func(w *World) (err error) {
			r := rs[w.Rank()]
			x := Buffer{dtype.BF16, r.memory[:4096]}
			for i := 0; i < rounds && err == nil; i++ {
				_, err = w.AllReduce(r.ctx, x, x, Sum)
			}
			return err
		})
	}
	loop(100)
	const rounds = 300
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	loop(rounds)
	runtime.ReadMemStats(&after)
	require.Less(t, float64(after.Mallocs-before.Mallocs)/(2*rounds), 1.0, "allocations an operation")
}

// A group reuses the state of a refused GPU operation for its next operation, which must not be affected.
func TestGPURefusalLeavesNothingToAHostOperation(t *testing.T) {
	ws, rs := gpuWorlds(t, 2, 1<<20, Config{Links: "tcp", Options: Options{Plan: plan.Slices}}, gputest.Open)
	r, x := rs[0], rs[0].memory[:64]
	gputest.Capture(t, r.stream, func() {
		_, err := r.AllReduce(r.ctx, U8(x), U8(x), Sum)
		require.ErrorIs(t, err, gpu.ErrCapture)
	})
	all(t, ws, func(w *World) error {
		b := bytes.Repeat([]byte{1}, 100_000)
		res, err := w.AllReduce(rs[w.Rank()].ctx, U8(b), U8(b), Sum)
		if err == nil && (res.Plan != plan.Slices || bytes.Count(b, []byte{2}) != len(b)) {
			err = fmt.Errorf("%v gives %v ...", res.Plan, b[:8])
		}
		return err
	})
}

// Without peer access, the sender's process copies the message out of its GPU. If that GPU fails, the receive must fail too.
func TestGPUReceiveFailsWithTheSendersGPU(t *testing.T) {
	gputest.Simulated(t)
	ws, rs := gpuWorlds(t, 2, 1<<20, Config{Links: "tcp", Options: Options{Timeout: 2 * time.Minute}}, gputest.Fresh)
	require.NoError(t, ws[0].Send(rs[0].ctx, U8(rs[0].produce(message(1000, 0))), 1, 0))
	gputest.Poison(rs[0].device)
	err := ws[1].Recv(rs[1].ctx, U8(rs[1].memory[:1000]), 0, 0)
	require.ErrorContains(t, err, "cannot read the message from the GPU of rank 0: ")
	require.ErrorContains(t, err, "the peer cannot copy its GPU memory")
}
