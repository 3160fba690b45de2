package gputest_test

import (
	"bytes"
	"encoding/binary"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
)

var probes = ".target sm_80\n.entry probe_increment(\n.entry probe_warp_sum(\n.entry probe_diverge(\n.entry without_source("

func launch(t *testing.T, s gpu.Stream, kernel string, blocks, threads int, dst, src []byte) error {
	f, err := s.Device().Function(&probes, kernel)
	require.NoError(t, err)
	params, _ := binary.Append(nil, binary.NativeEndian, []uint64{gpu.Address(dst), gpu.Address(src)})
	batch := s.NewBatch()
	require.NoError(t, batch.Launch(f, blocks, 1, threads, params))
	require.NoError(t, batch.Submit())
	return s.Synchronize(t.Context())
}

func zero(s gpu.Stream, b []byte) error {
	batch := s.NewBatch()
	batch.Zero(b)
	return batch.Submit()
}

func numbers(n int, f func(i uint32) uint32) (b []byte) {
	for i := range uint32(n) {
		b = binary.NativeEndian.AppendUint32(b, f(i))
	}
	return b
}

func TestHostAccessFaults(t *testing.T) {
	gputest.Simulated(t)
	b := gputest.Alloc(t, gputest.Open(t, 0), 64)
	require.Equal(t, bytes.Repeat([]byte{0xff, 0x7f}, 32), gputest.Download(t, b))
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	require.Panics(t, func() { t.Log(b[3]) })
	require.Panics(t, func() { b[3] = 1 })
	gputest.Backing(b)[3] = 9
	require.EqualValues(t, 9, gputest.Download(t, b)[3])
	require.Nil(t, gputest.Backing(make([]byte, 8)))
}

func TestMissingWaitReadsStaleData(t *testing.T) {
	gputest.Simulated(t)
	d := gputest.Open(t, 0)
	producer, consumer := gputest.NewStream(t, d), gputest.NewStream(t, d)
	e, err := d.NewEvent()
	require.NoError(t, err)
	defer e.Close()
	for _, wait := range []bool{false, true} {
		b, fresh, got := gputest.Upload(t, d, []byte("old")), []byte("new"), make([]byte, 3)
		require.NoError(t, producer.Copy(b, fresh))
		require.NoError(t, producer.Record(e))
		if wait {
			require.NoError(t, consumer.Wait(e))
		}
		require.NoError(t, consumer.Copy(got, b))
		require.Equal(t, make([]byte, 3), got, "nothing has run yet")
		require.NoError(t, consumer.Synchronize(t.Context()))
		require.Equal(t, wait, bytes.Equal(got, fresh))
	}
}

func TestLegacyStreamWaitsForBlockingStreamsOnly(t *testing.T) {
	gputest.Simulated(t)
	d := gputest.Open(t, 0)
	handle := make([]byte, 8)
	require.Zero(t, gputest.Call(d, "cuStreamCreateWithPriority", handle, 0, 0))
	blocking := d.Stream(uintptr(binary.NativeEndian.Uint64(handle)))
	defer blocking.Close()
	b := gputest.Upload(t, d, []byte{1, 1})
	require.NoError(t, zero(blocking, b[:1]))
	require.NoError(t, zero(gputest.NewStream(t, d), b[1:]))
	require.NoError(t, d.Stream(0).Synchronize(t.Context()))
	require.Equal(t, []byte{0, 1}, gputest.Download(t, b))
}

func TestContextsAreChecked(t *testing.T) {
	gputest.Simulated(t)
	const invalidContext = 201
	require.Equal(t, invalidContext, gputest.Call(nil, "cuMemAlloc_v2", make([]byte, 8), 16))
	d, other := gputest.Open(t, 0), gputest.Open(t, 1)
	e, err := d.NewEvent()
	require.NoError(t, err)
	defer e.Close()
	require.ErrorContains(t, d.Stream(gputest.NewStream(t, other).Handle()).Record(e), "same GPU as the memory")
	f, err := other.Function(&probes, "probe_increment")
	require.NoError(t, err)
	batch := d.Stream(0).NewBatch()
	require.NoError(t, batch.Launch(f, 1, 1, 1, nil))
	require.ErrorContains(t, batch.Submit(), "CUDA_ERROR_INVALID_HANDLE")
	require.Equal(t, invalidContext, gputest.Call(nil, "cuCtxPopCurrent_v2", 0), "a context was left current")
}

func TestKernels(t *testing.T) {
	gputest.Simulated(t)
	d := gputest.Open(t, 0)
	s := gputest.NewStream(t, d)
	src, dst := gputest.Upload(t, d, numbers(192, func(i uint32) uint32 { return i })), gputest.Alloc(t, d, 4*192)
	before := gputest.Counts()
	require.NoError(t, launch(t, s, "probe_increment", 3, 64, dst, src))
	require.EqualValues(t, 1, gputest.Since(before).Launches)
	require.Equal(t, numbers(192, func(i uint32) uint32 { return i + 1 }), gputest.Download(t, dst))
	require.ErrorIs(t, launch(t, gputest.Fresh(t, 0).Stream(0), "probe_diverge", 1, 32, nil, nil), gpu.ErrSticky)
	require.NoError(t, launch(t, s, "probe_warp_sum", 3, 64, dst, src))
	require.Equal(t, numbers(192, func(i uint32) uint32 { return i/32*32*32 + 496 }), gputest.Download(t, dst))

	t.Setenv("SERRY_TEST_CUDA_RACES", "1")
	require.NoError(t, launch(t, s, "probe_warp_sum", 3, 64, dst, dst))
	racing := gputest.Fresh(t, 0)
	words := gputest.Alloc(t, racing, 4*96)
	require.ErrorIs(t, launch(t, racing.Stream(0), "probe_warp_sum", 2, 32, words[4*32:], words), gpu.ErrSticky)

	_, err := d.Function(&probes, "without_source")
	require.ErrorContains(t, err, "CUDA_ERROR_NOT_FOUND")
	_, err = d.Function(new(".target sm_80"), "probe_increment")
	require.ErrorContains(t, err, "CUDA_ERROR_NOT_FOUND")
}

func TestKernelFaultsAreSticky(t *testing.T) {
	gputest.Simulated(t)
	for name, dst := range map[string]func(d *gpu.Device) []byte{
		"past the end": func(d *gpu.Device) []byte { return gputest.Alloc(t, d, 127) },
		"misaligned":   func(d *gpu.Device) []byte { return gputest.Alloc(t, d, 256)[2:] },
		"host memory":  func(*gpu.Device) []byte { return make([]byte, 128) },
		"another GPU":  func(*gpu.Device) []byte { return gputest.Alloc(t, gputest.Open(t, 1), 128) },
		"read-only": func(d *gpu.Device) []byte {
			m, err := d.Create(1)
			require.NoError(t, err)
			defer m.Close()
			fd, err := m.FD()
			require.NoError(t, err)
			imported, err := d.Import(fd, 1)
			require.NoError(t, err)
			t.Cleanup(imported.Close)
			return imported.Bytes
		},
	} {
		d := gputest.Fresh(t, 0)
		require.ErrorIs(t, launch(t, d.Stream(0), "probe_increment", 1, 32, dst(d), gputest.Alloc(t, d, 128)), gpu.ErrSticky, name)
		_, err := d.Alloc(1)
		require.ErrorIs(t, err, gpu.ErrSticky, name)
	}
}

func TestUnmappingUnderPendingWorkFaults(t *testing.T) {
	gputest.Simulated(t)
	d := gputest.Fresh(t, 0)
	m, err := d.Create(1)
	require.NoError(t, err)
	require.NoError(t, zero(d.Stream(0), m.Bytes))
	m.Close()
	require.ErrorIs(t, d.Stream(0).Synchronize(t.Context()), gpu.ErrSticky)
}

func TestForbiddenCallsInvalidateACapture(t *testing.T) {
	gputest.Simulated(t)
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	d := gputest.Open(t, 0)
	s, side, b, out := gputest.NewStream(t, d), gputest.NewStream(t, d), gputest.Alloc(t, d, 1), make([]byte, 8)
	require.Zero(t, gputest.Call(d, "cuEventCreate", out, 0))
	event := binary.NativeEndian.Uint64(out)
	call := func(function string, args ...any) func() int {
		return func() int { return gputest.Call(d, function, args...) }
	}
	record := func(on gpu.Stream) func() int { return call("cuEventRecord", event, on.Handle()) }
	wait := func(on gpu.Stream) func() int { return call("cuStreamWaitEvent", on.Handle(), event, 0) }
	fill := call("cuMemsetD8Async", gpu.Address(b), 0, 1, side.Handle())
	const global, relaxed, invalidated = 0, 2, 901
	for name, c := range map[string]struct {
		mode      int
		calls     []func() int
		last, end int // the results of the last call, and of cuStreamEndCapture
	}{
		"an allocation":               {global, []func() int{call("cuMemAlloc_v2", out, 16)}, 900, invalidated},
		"a relaxed allocation":        {relaxed, []func() int{call("cuMemAlloc_v2", out, 16)}, 0, 0},
		"a wait for the stream":       {relaxed, []func() int{call("cuStreamSynchronize", s.Handle())}, 900, invalidated},
		"a wait for the context":      {relaxed, []func() int{call("cuCtxSynchronize")}, 900, invalidated},
		"a query of a captured event": {relaxed, []func() int{record(s), call("cuEventQuery", event)}, 907, invalidated},
		"a dependency on other work":  {global, []func() int{record(side), wait(s)}, 905, invalidated},
		"a fork without a join":       {global, []func() int{record(s), wait(side), fill}, 0, 904},
		"a fork and a join":           {global, []func() int{record(s), wait(side), fill, record(side), wait(s)}, 0, 0},
	} {
		require.Zero(t, gputest.Call(d, "cuStreamBeginCapture_v2", s.Handle(), c.mode), name)
		last := 0
		for _, call := range c.calls {
			require.Zero(t, last, name)
			last = call()
		}
		require.Equal(t, []int{c.last, c.end}, []int{last, gputest.Call(d, "cuStreamEndCapture", s.Handle(), out)}, name)
	}
}

func TestCounters(t *testing.T) {
	gputest.Simulated(t)
	d, other := gputest.Open(t, 0), gputest.Open(t, 1)
	before := gputest.Counts()
	b, err := d.Alloc(100)
	require.NoError(t, err)
	s := gputest.NewStream(t, d)
	require.NoError(t, s.Copy(b[:1], []byte{1}))
	require.NoError(t, s.Copy(b[:20], b[20:40]))
	require.NoError(t, s.Copy(b[:4], gputest.Alloc(t, other, 4)), "staged, without peer access to it")
	require.NoError(t, d.FlushWrites())
	d.Free(b)
	require.Equal(t, gputest.Counters{HostBytes: 5, DeviceBytes: 20, Allocations: 2, Syncs: 1, Flushes: 1, Live: 1}, gputest.Since(before))
}

func TestLoadingAndFreeingStopTheOtherCallsOfTheContext(t *testing.T) {
	gputest.Simulated(t)
	for name, call := range map[string]func(d *gpu.Device, pinned []byte){
		"load": func(d *gpu.Device, _ []byte) { _, _ = d.Function(&probes, "probe_increment") },
		"free": func(d *gpu.Device, pinned []byte) { gputest.Call(d, "cuMemFreeHost", gpu.Address(pinned)) },
	} {
		d := gputest.Fresh(t, 0)
		pinned, err := d.Pinned(1)
		require.NoError(t, err)
		release, before := gputest.Hold(t, gputest.NewStream(t, d)), gputest.Counts()
		var both sync.WaitGroup
		both.Go(func() { call(d, pinned) })
		require.Eventually(t, func() bool { return gputest.Since(before).Syncs > 0 }, time.Minute, time.Millisecond, name)
		var passed atomic.Bool
		both.Go(func() { passed.Store(d.Check() == nil) })
		require.Never(t, passed.Load, 50*time.Millisecond, time.Millisecond, name)
		release()
		both.Wait()
		require.True(t, passed.Load(), name)
	}
}

func TestSharedMemoryIsFlushedForAllGPUs(t *testing.T) {
	gputest.Simulated(t)
	for ordering, want := range map[string][2]bool{"0": {true, true}, "100": {false, true}, "200": {}} {
		t.Setenv("SERRY_TEST_CUDA_ORDERING", ordering)
		d := gputest.Fresh(t, 0)
		shared, err := d.Create(1)
		require.NoError(t, err)
		t.Cleanup(shared.Close)
		require.Equal(t, want, [2]bool{d.NeedsFlush(gputest.Alloc(t, d, 1)), d.NeedsFlush(shared.Bytes)})
		before := gputest.Counts()
		require.NoError(t, d.FlushWrites())
		require.Equal(t, want[1], gputest.Since(before).Flushes == 1)
		const toOwner = 100
		require.Equal(t, gputest.InvalidValue, gputest.Call(d, "cuFlushGPUDirectRDMAWrites", 0, toOwner))
	}
}

// CUDA allows both calls to wait for other streams. make test-gpu puts what a real driver does in its report.
func TestMappingBesideABusyStream(t *testing.T) {
	d := gputest.Open(t, 0)
	beside := func(name string, call func()) {
		release, began := gputest.Hold(t, gputest.NewStream(t, d)), time.Now()
		defer release()
		timer := time.AfterFunc(5*time.Second, release)
		call()
		t.Logf("%s took %v; it waited for another stream: %t", name, time.Since(began), !timer.Stop())
	}
	var m *gpu.Memory
	var err error
	beside("cuMemCreate with cuMemSetAccess", func() { m, err = d.Create(64 << 20) })
	require.NoError(t, err)
	beside("cuMemUnmap", m.Close)
	require.NoError(t, d.Check())
}
