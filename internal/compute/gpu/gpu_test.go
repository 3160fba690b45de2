package gpu_test

import (
	"bytes"
	"context"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
)

const mib = 1 << 20

func requireOn(t *testing.T, want *gpu.Device, b []byte) {
	t.Helper()
	d, err := gpu.Locate(b)
	require.NoError(t, err)
	require.True(t, d == want, "found on %v, want %v", d, want)
}

func create(t *testing.T, d *gpu.Device, n int) *gpu.Memory {
	m, err := d.Create(n)
	require.NoError(t, err)
	t.Cleanup(m.Close)
	return m
}

func TestLocate(t *testing.T) {
	d := gputest.Open(t, 1)
	requireOn(t, nil, make([]byte, 10))
	requireOn(t, nil, nil)
	pinned, err := d.Pinned(4096)
	require.NoError(t, err)
	defer d.FreePinned(pinned)
	requireOn(t, nil, pinned)

	block := gputest.Alloc(t, d, 4*mib)
	requireOn(t, d, block)
	requireOn(t, d, block[513:1000])
	_, err = gpu.Locate(gpu.Bytes(gpu.Address(block), 4*mib+1))
	require.ErrorContains(t, err, "by 1 bytes")

	segment := gputest.Expandable(t, d, 3)
	requireOn(t, d, segment)
	requireOn(t, d, segment[2*mib-1:4*mib+1])
	_, err = gpu.Locate(segment[mib : 6*mib+1])
	require.ErrorContains(t, err, "exceed their allocation")
	_, err = gpu.Locate(segment[6*mib : 7*mib])
	require.ErrorContains(t, err, "no GPU memory is mapped")

	own := gputest.Fresh(t, 1)
	require.NotSame(t, d, own)
	requireOn(t, own, gputest.Alloc(t, own, 1))
	requireOn(t, own, create(t, own, 1).Bytes[5:])
	require.Same(t, d, gpu.ByUUID(own.UUID))
}

func TestLocateWithoutAddressRanges(t *testing.T) {
	gputest.Fail(t, "cuMemGetAddressRange_v2", gputest.InvalidValue, 0)
	d := gputest.Open(t, 0)
	segment := gputest.Expandable(t, d, 3)
	requireOn(t, d, segment[1:])
	_, err := gpu.Locate(segment[:6*mib+1])
	require.ErrorContains(t, err, "by 1 bytes")
}

func TestMemoryOfNoContextIsHostMemory(t *testing.T) {
	const invalidContext = 201
	gputest.Fail(t, "cuPointerGetAttributes", invalidContext, 0)
	d, err := gpu.Locate(make([]byte, 8))
	require.NoError(t, err)
	require.Nil(t, d)
}

func TestLocateWhereTheDriverWantsAContext(t *testing.T) {
	gputest.Simulated(t)
	d := gputest.Open(t, 1)
	t.Setenv("SERRY_TEST_CUDA_POINTER_NEEDS_CONTEXT", "1")
	requireOn(t, d, gputest.Alloc(t, d, 8))
	requireOn(t, nil, make([]byte, 8))
}

func TestImportWithoutReadOnlyMappings(t *testing.T) {
	gputest.Simulated(t)
	t.Setenv("SERRY_TEST_CUDA_READ_ONLY", "0")
	fd, err := create(t, gputest.Open(t, 1), 1).FD()
	require.NoError(t, err)
	imported, err := gputest.Open(t, 0).Import(fd, 1)
	require.NoError(t, err)
	imported.Close()
}

func TestThePerThreadStreamIsRefused(t *testing.T) {
	const perThread = 2
	d := gputest.Open(t, 0)
	b := gputest.Alloc(t, d, 2)
	_, err := d.Mark(perThread)
	for _, err := range []error{err, d.Stream(perThread).Copy(b[:1], b[1:]), d.Stream(perThread).Synchronize(t.Context())} {
		require.ErrorContains(t, err, "cudaStreamPerThread")
	}
}

func TestAWaitLastsAsLongAsTheWork(t *testing.T) {
	const work = 20 * time.Millisecond
	d := gputest.Open(t, 0)
	s, start := gputest.NewStream(t, d), time.Now()
	gputest.Work(t, s, work)
	mark, err := d.Mark(s.Handle())
	require.NoError(t, err)
	defer mark.Release()
	before := gputest.CallCounts()
	reached, err := mark.ReachedWithin(time.Hour)
	require.NoError(t, err)
	require.True(t, reached)
	require.GreaterOrEqual(t, time.Since(start), work)
	calls := gputest.CallsSince(before)
	require.EqualValues(t, 1, calls.Waits)
	require.EqualValues(t, 4, calls.All-calls.Polls, "the context is entered once")
}

// BenchmarkDelayAfterWork reports how long after the end of 500 microseconds of simulated work its wait returns.
func BenchmarkDelayAfterWork(b *testing.B) {
	const work = 500 * time.Microsecond
	d := gputest.Open(b, 0)
	s := gputest.NewStream(b, d)
	var delays []time.Duration
	for b.Loop() {
		start := time.Now()
		gputest.Work(b, s, work)
		mark, err := d.Mark(s.Handle())
		require.NoError(b, err)
		err = mark.Wait(b.Context(), time.Minute)
		delays = append(delays, time.Since(start)-work)
		require.NoError(b, err)
		mark.Release()
	}
	slices.Sort(delays)
	b.ReportMetric(delays[len(delays)/2].Seconds()*1e6, "median-delay-us")
}

func TestOwner(t *testing.T) {
	d := gputest.Open(t, 0)
	a, b := create(t, d, 1), create(t, d, 3*mib)
	for _, m := range []*gpu.Memory{a, b} {
		owner, offset := gpu.Owner(m.Bytes[9:])
		require.True(t, owner == m && offset == 9)
		owner, _ = gpu.Owner(gpu.Bytes(gpu.Address(m.Bytes), len(m.Bytes)+1))
		require.True(t, owner == nil)
	}
	a.Close()
	for _, other := range [][]byte{a.Bytes, make([]byte, 1), gputest.Alloc(t, d, 1)} {
		owner, _ := gpu.Owner(other)
		require.True(t, owner == nil)
	}
	_, err := a.FD()
	require.Error(t, err)
}

func TestImportNeedsPeerAccess(t *testing.T) {
	gputest.Simulated(t)
	d, peer := gputest.Open(t, 0), gputest.Open(t, 1)
	m := create(t, peer, 3*mib)
	fd, err := m.FD()
	require.NoError(t, err)
	require.True(t, d.CanAccess(peer))
	imported, err := d.Import(fd, 3*mib)
	require.NoError(t, err)
	defer imported.Close()
	requireOn(t, d, imported.Bytes)
	local, before := gputest.Alloc(t, d, 100), gputest.Counts()
	require.NoError(t, gputest.Copy(local, imported.Bytes[:100]))
	require.Equal(t, gputest.Counters{PeerBytes: 100}, gputest.Since(before))
	require.Error(t, d.Stream(0).Copy(imported.Bytes[:100], local), "it is read-only")

	t.Setenv("SERRY_TEST_CUDA_PEER", "0")
	require.False(t, d.CanAccess(peer))
	require.True(t, d.CanAccess(d))
	_, err = d.Import(fd, 3*mib)
	require.ErrorContains(t, err, "cuMemSetAccess on GPU 0 (0000:a0:00.0): CUDA_ERROR_INVALID_DEVICE")
}

func TestGPUsWithFewerFeatures(t *testing.T) {
	gputest.Simulated(t)
	d := gputest.Open(t, 0)
	t.Setenv("SERRY_TEST_CUDA_RDMA", "0")
	require.True(t, create(t, d, 1).Shareable(), "the RDMA flag is dropped if the driver refuses it")
	for _, feature := range []string{"VMM", "DMABUF", "FLUSH"} {
		t.Setenv("SERRY_TEST_CUDA_"+feature, "0")
	}
	d = gputest.Fresh(t, 0)
	require.False(t, d.CanShare() || d.CanRDMA() || d.CanDMABUF() || d.CanReceive(nil))
	m := create(t, d, 100)
	require.False(t, m.Shareable())
	require.NoError(t, gputest.Copy(m.Bytes, make([]byte, 100)))
	_, _, err := d.DMABUF(m.Bytes)
	require.ErrorContains(t, err, "open kernel modules")
}

func TestGPUDirect(t *testing.T) {
	d := gputest.Open(t, 0)
	for _, b := range [][]byte{gputest.Alloc(t, d, 5000)[3:], gputest.Expandable(t, d, 2)[mib+1 : 3*mib]} {
		require.NoError(t, d.SyncMemops(b))
		if !d.CanDMABUF() {
			continue
		}
		fd, offset, err := d.DMABUF(b)
		require.NoError(t, err)
		require.EqualValues(t, gpu.Address(b)%uint64(os.Getpagesize()), offset)
		require.NoError(t, os.NewFile(uintptr(fd), "dmabuf").Close())
	}
}

func TestFailedCreateLeaksNothing(t *testing.T) {
	gputest.Simulated(t)
	d := gputest.Open(t, 0)
	for _, call := range []string{"cuMemCreate", "cuMemAddressReserve", "cuMemMap", "cuMemSetAccess"} {
		before, stop := gputest.Counts(), gputest.Fail(t, call, gputest.OutOfMemory, 0)
		_, err := d.Create(1)
		stop()
		require.ErrorIs(t, err, gpu.ErrOutOfMemory)
		require.ErrorContains(t, err, call+" on GPU 0")
		require.Zero(t, gputest.Since(before).Live, call)
	}
	for _, n := range []int{0, -1, 1<<63 - 1} {
		_, err := d.Create(n)
		require.ErrorContains(t, err, "cannot allocate")
	}
}

func TestStickyError(t *testing.T) {
	gputest.Simulated(t)
	d := gputest.Fresh(t, 0)
	b := gputest.Alloc(t, d, 8)
	gputest.Poison(d)
	require.NoError(t, d.Err())
	require.ErrorIs(t, d.Stream(0).Copy(b[:4], b[4:]), gpu.ErrSticky)
	require.ErrorContains(t, d.Err(), "CUDA_ERROR_ILLEGAL_ADDRESS: the CUDA context is unusable: restart this process")
	_, err := gpu.Locate(b)
	require.ErrorIs(t, err, gpu.ErrSticky)
	requireOn(t, nil, make([]byte, 1))
	require.NoError(t, gputest.Open(t, 0).Err())
}

func TestWaitEndsWithItsContext(t *testing.T) {
	gputest.Use(t)
	s := gputest.NewStream(t, gputest.Open(t, 0))
	release := gputest.Hold(t, s)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, s.Synchronize(ctx), context.Canceled)
	release()
	require.NoError(t, s.Synchronize(t.Context()))
}

func TestCallsLeaveACaptureIntact(t *testing.T) {
	d := gputest.Open(t, 0)
	s, other := gputest.NewStream(t, d), gputest.NewStream(t, d)
	gputest.Capture(t, s, func() {
		for stream, want := range map[gpu.Stream]error{s: gpu.ErrCapture, other: nil, d.Stream(0): nil} {
			mark, err := d.Mark(stream.Handle())
			require.ErrorIs(t, err, want)
			mark.Release()
		}
		batch := other.NewBatch()
		batch.Zero(create(t, d, 1).Bytes)
		require.NoError(t, batch.Submit())
		require.NoError(t, other.Synchronize(t.Context()))
	})
}

func TestSteadyStateAllocatesNothing(t *testing.T) {
	d := gputest.Open(t, 0)
	s, src, pool, ctx := gputest.NewStream(t, d), gputest.Alloc(t, d, 1000), d.NewPool(), t.Context()
	defer pool.Close()
	e, err := d.NewEvent()
	require.NoError(t, err)
	defer e.Close()
	step := func() {
		b, _, err := pool.Get(len(src))
		on, located := gpu.Locate(src)
		if err != nil || located != nil || on != d || s.Copy(b, src) != nil || s.Record(e) != nil || e.Wait(ctx) != nil {
			t.Fail()
		}
		pool.Put(b)
	}
	step()
	before := gputest.Counts()
	require.Zero(t, testing.AllocsPerRun(50, step))
	require.Zero(t, gputest.Since(before).Allocations+gputest.Since(before).Syncs)
}

func TestPoolBlocksNeverOverlap(t *testing.T) {
	pool := gputest.Open(t, 0).NewPool()
	defer pool.Close()
	random, blocks := rand.New(rand.NewPCG(1, 2)), make([][]byte, 40)
	for range 3000 {
		i, n := random.IntN(len(blocks)), 1+random.IntN(1<<random.IntN(21))
		pool.Put(blocks[i])
		b, in, err := pool.Get(n)
		require.NoError(t, err)
		owner, offset := gpu.Owner(b)
		require.True(t, len(b) == n && owner == in && offset%256 == 0)
		blocks[i] = nil
		for _, other := range blocks {
			if gpu.Address(b) < gpu.Address(other)+uint64(len(other)) && gpu.Address(other) < gpu.Address(b)+uint64(n) {
				t.Fatal("two blocks overlap")
			}
		}
		blocks[i] = b
	}
	for _, b := range blocks {
		pool.Put(b)
	}
	require.Panics(t, func() { pool.Put(blocks[0]) })
	size := pool.Size()
	for range size / (2 * mib) {
		_, _, err := pool.Get(2 * mib)
		require.NoError(t, err)
	}
	require.Equal(t, size, pool.Size(), "free blocks were not merged")
}

func TestPoolReusesAChunkForSlightlyLargerBlocks(t *testing.T) {
	gputest.Simulated(t)
	p := gputest.Open(t, 0).NewPool()
	defer p.Close()
	for n := 40 << 20; n < 48<<20; n += 1 << 20 {
		b, _, err := p.Get(n)
		require.NoError(t, err)
		p.Put(b)
	}
	require.LessOrEqual(t, p.Size(), 50<<20)
}

func TestPoolUsesTheLastMemory(t *testing.T) {
	gputest.Simulated(t)
	t.Setenv("SERRY_TEST_CUDA_MEMORY", "10485760")
	pool, before := gputest.Open(t, 7).NewPool(), gputest.Counts()
	var last []byte
	for range 5 {
		var err error
		last, _, err = pool.Get(2 * mib)
		require.NoError(t, err)
	}
	_, _, err := pool.Get(1)
	require.ErrorIs(t, err, gpu.ErrOutOfMemory)
	require.ErrorContains(t, err, "--gpu-memory-utilization")
	pool.Put(last)
	last, _, err = pool.Get(3)
	require.NoError(t, err)
	require.NoError(t, gputest.Copy(last, []byte("abc")))
	require.True(t, bytes.Equal(gputest.Download(t, last), []byte("abc")))
	pool.Close()
	require.Zero(t, gputest.Since(before).Live)
	_, _, err = pool.Get(1)
	require.ErrorContains(t, err, "closed")
}

func TestMemoryWhoseFreeWouldWaitIsReused(t *testing.T) {
	gputest.Simulated(t)
	t.Setenv("SERRY_TEST_CUDA_VMM", "0")
	d := gputest.Fresh(t, 0)
	before := gputest.Counts()
	for _, n := range []int{3000, 4096, 100} {
		pinned, err := d.Pinned(n)
		require.NoError(t, err)
		require.Len(t, pinned, n)
		d.FreePinned(pinned)
		create(t, d, mib).Close()
	}
	require.Equal(t, gputest.Counters{Allocations: 2, Live: 2}, gputest.Since(before))
}

func TestTheProgramEmptiesItsCacheOnlyAsALastResort(t *testing.T) {
	gputest.Simulated(t)
	d := gputest.Open(t, 5)
	t.Setenv("SERRY_TEST_CUDA_MEMORY", "25165824") // 24 MiB
	cache, err := d.Alloc(16 * mib)
	require.NoError(t, err)
	gpu.OnExhaustion(func(full *gpu.Device) {
		full.Free(cache)
		cache = nil
	})
	defer gpu.OnExhaustion(nil)
	pool := d.NewPool()
	defer pool.Close()
	_, _, err = pool.Get(8 * mib)
	require.NoError(t, err)
	require.NotNil(t, cache, "the block fits without its spare room")
	_, _, err = pool.Get(8 * mib)
	require.NoError(t, err)
	require.Nil(t, cache)
	_, _, err = pool.Get(16 * mib)
	require.ErrorIs(t, err, gpu.ErrOutOfMemory)
}

func TestLastingBlocksLeaveTheFreeSpaceWhole(t *testing.T) {
	pool := gputest.Open(t, 0).NewPool()
	defer pool.Close()
	require.NoError(t, pool.GrowTo(4*mib))
	brief := pool.Take(2 * mib)
	lasting, err := pool.GetLasting(1000)
	require.NoError(t, err)
	pool.Put(brief)
	rest := pool.Take(4*mib - 1024)
	require.Equal(t, gpu.Address(rest)+4*mib-1024, gpu.Address(lasting))
	pool.Put(lasting)
	pool.Put(rest)
	require.NotNil(t, pool.Take(4*mib))
}
