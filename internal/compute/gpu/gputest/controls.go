package gputest

import (
	"encoding/binary"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// Call calls any function of the driver with d's context current, or with no context if d is nil, and returns its CUresult. Each argument
// is an int, a uint64, a uintptr, or a []byte, whose address is passed.
func Call(d *gpu.Device, function string, args ...any) int {
	var pinner runtime.Pinner
	defer pinner.Unpin()
	values := make([]uint64, len(args))
	for i, arg := range args {
		switch v := arg.(type) {
		case int:
			values[i] = uint64(v)
		case uintptr:
			values[i] = uint64(v)
		case []byte:
			pinner.Pin(&v[0])
			values[i] = gpu.Address(v)
		default:
			values[i] = arg.(uint64)
		}
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if d != nil {
		call("cuCtxPushCurrent_v2", uint64(d.Context()))
		defer call("cuCtxPopCurrent_v2", 0)
	}
	return int(int32(call(function, values...)))
}

func must(t testing.TB, d *gpu.Device, function string, args ...any) {
	t.Helper()
	require.Zero(t, Call(d, function, args...), function)
}

func words(values ...uint64) (b []byte) {
	for _, v := range values {
		b = binary.NativeEndian.AppendUint64(b, v)
	}
	return b
}

// Counters count what this process has asked of the test driver. They stay 0 on real GPUs.
type Counters struct {
	Launches    int64
	HostBytes   int64 // copied to, from or through host memory, and accessed there by kernels
	DeviceBytes int64 // copied within a GPU
	PeerBytes   int64 // copied directly between GPUs
	Allocations int64 // allocations of device or pinned memory, imports, host registrations and module loads
	Syncs       int64 // device-wide synchronisations, which include freeing memory
	Flushes     int64 // flushes of GPUDirect writes
	Live        int64 // allocations not yet freed
}

// Counts returns the counters.
func Counts() (c Counters) {
	if !gpu.Loaded() {
		return c
	}
	b := make([]byte, binary.Size(c))
	Call(nil, "serry_test_counts", b)
	_, _ = binary.Decode(b, binary.NativeEndian, &c)
	return c
}

// Since returns how much the counters have grown since the snapshot before.
func Since(before Counters) Counters {
	c := Counts()
	return Counters{
		c.Launches - before.Launches, c.HostBytes - before.HostBytes, c.DeviceBytes - before.DeviceBytes, c.PeerBytes - before.PeerBytes,
		c.Allocations - before.Allocations, c.Syncs - before.Syncs, c.Flushes - before.Flushes, c.Live - before.Live,
	}
}

// Calls count this process's calls of the test driver. They stay 0 on real GPUs.
type Calls struct {
	All     int64 // all calls, including those that enter and leave a context
	Polls   int64 // event queries
	Waits   int64 // recorded events that a query has found unfinished, and synchronisations of a stream or a context
	Copies  int64
	Imports int64 // imports of a peer's memory
	Unmaps  int64
}

// CallCounts returns the counts of calls.
func CallCounts() (c Calls) {
	if !gpu.Loaded() {
		return c
	}
	b := make([]byte, binary.Size(c))
	Call(nil, "serry_test_calls", b)
	_, _ = binary.Decode(b, binary.NativeEndian, &c)
	return c
}

// CallsSince returns the calls that were made since the snapshot before.
func CallsSince(before Calls) Calls {
	c := CallCounts()
	return Calls{
		c.All - before.All, c.Polls - before.Polls, c.Waits - before.Waits, c.Copies - before.Copies, c.Imports - before.Imports,
		c.Unmaps - before.Unmaps,
	}
}

// Work puts work on a stream of the test driver that ends after d, as a kernel would.
func Work(t testing.TB, s gpu.Stream, d time.Duration) {
	t.Helper()
	Simulated(t)
	must(t, s.Device(), "serry_test_work", s.Handle(), int(d))
}

// Some CUresults for Fail.
const (
	InvalidValue   = 1
	OutOfMemory    = 2
	IllegalAddress = 700 // sticky for package gpu, so inject it only into a context from Fresh
	NotSupported   = 801
)

// Fail injects an error into a driver function, such as cuMemCreate or cuMemAlloc_v2. In this process, the next `after` calls still
// succeed. Later ones return code, until the test ends or calls stop.
func Fail(t testing.TB, function string, code, after int) (stop func()) {
	t.Helper()
	Simulated(t)
	name := []byte(function + "\x00")
	Call(nil, "serry_test_fail", name, code, after, -1)
	stop = func() { Call(nil, "serry_test_fail", name, 0, 0, 0) }
	t.Cleanup(stop)
	return stop
}

// Fresh returns a new context on GPU i modulo the number of GPUs. Its features are read anew, and it can be poisoned without harm to
// other tests.
func Fresh(t testing.TB, i int) *gpu.Device {
	t.Helper()
	Use(t)
	b := AllocInNewContext(t, i%len(gpu.Devices()), 1)
	d, err := gpu.Locate(b)
	require.NoError(t, err)
	d.Free(b)
	return d
}

// AllocInNewContext allocates device memory as a program with its own context does, without package gpu.
func AllocInNewContext(t testing.TB, ordinal, n int) []byte {
	t.Helper()
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	out := words(0)
	must(t, nil, "cuCtxCreate_v2", out, 0, ordinal)
	defer call("cuCtxPopCurrent_v2", 0)
	must(t, nil, "cuMemAlloc_v2", out, n)
	return gpu.Bytes(binary.NativeEndian.Uint64(out), n)
}

// Poison gives a context of the test driver a sticky error, as a user's faulty kernel would. It lasts as long as the process.
func Poison(d *gpu.Device) {
	if code := Call(d, "serry_test_poison"); code != 0 && code != IllegalAddress {
		panic(fmt.Sprintf("cannot poison %v: error %d", d, code))
	}
}

// Hold blocks a stream after its queued work, as a long kernel would, until release is called. Freeing GPU memory waits for the stream, so
// call release before the test ends.
func Hold(t testing.TB, s gpu.Stream) (release func()) {
	t.Helper()
	gate, err := s.Device().Pinned(4) // never freed, since the stream may read it at any later time
	require.NoError(t, err)
	clear(gate)
	must(t, s.Device(), "cuStreamWaitValue32_v2", s.Handle(), gpu.Address(gate), 1, 0)
	release = sync.OnceFunc(func() { gate[0] = 1 })
	t.Cleanup(release)
	return release
}

// Capture runs f while s captures a graph in global mode, as torch.cuda.graph does. It fails the test if f breaks the capture, or puts
// anything on s.
func Capture(t testing.TB, s gpu.Stream, f func()) {
	t.Helper()
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	must(t, s.Device(), "cuStreamBeginCapture_v2", s.Handle(), 0)
	defer func() {
		graph, nodes := words(0), words(0)
		must(t, s.Device(), "cuStreamEndCapture", s.Handle(), graph)
		must(t, s.Device(), "cuGraphGetNodes", binary.NativeEndian.Uint64(graph), 0, nodes)
		must(t, s.Device(), "cuGraphDestroy", binary.NativeEndian.Uint64(graph))
		require.Zero(t, binary.NativeEndian.Uint64(nodes), "nodes in the graph")
	}()
	f()
}
