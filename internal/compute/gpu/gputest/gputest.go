// Package gputest runs tests on a simulated CUDA driver, or with SERRY_TEST_GPU=1 on the real one.
//
// The test driver is a C++ library that package gpu loads in place of libcuda. It is stricter than a GPU:
//
//   - The host faults when it touches device memory, and new device memory is full of NaNs.
//   - Work runs only when the host asks for an event that depends on it, so a consumer that lacks a wait always runs before its
//     producer. The first query of pending work finds it not ready. Once a process has loaded the kernels of package
//     lanes, a thread runs its work at once instead, and a waiting gate lets the other streams run.
//   - Kernels are the shipped PTX, translated for the host. Each access is checked, and a fault is a sticky error.
//     Only three blocks of a launch are resident together.
//   - Memory exported by descriptor outlives its exporter. A legacy IPC mapping faults once its exporter has died.
//   - A missing context, or a stream, event or kernel of another context, is an error.
//   - A call that a stream capture forbids fails, and invalidates the capture.
//
// It honours CUDA_VISIBLE_DEVICES, and reads these variables at each use, with the prefix SERRY_TEST_CUDA_: GPUS (8), VERSION (12000),
// CAPABILITY (90), MEMORY (bytes of each GPU, for each process), PEER, ATOMICS, VMM, RDMA, DMABUF, FLUSH and READ_ONLY (1; 0 takes the
// feature away), POINTER_NEEDS_CONTEXT (0), IMPORT_HIDDEN (0; 1 allows the import of memory from a GPU that is not visible), and
// KERNELS (1; with 0 they do nothing, so that the host's time can be measured; a step of ep then sees the expert
// ids of the last step whose kernels ran). ORDERING (0) says for whom
// a NIC's writes need no flush: 100 is the owner, and 200 all GPUs. With MAPPING_WAITS (0), cuMemSetAccess
// and cuMemUnmap wait for all work. HOST_POINTERS (1) lets kernels access registered host memory,
// if it was registered as mapped.
// With RACES (0), a race between the threads of a kernel that shuffles is a fault. TIMER (1; 0 stops it) is the GPU's clock.
// Package gpu reads a GPU's features once, so a test that changes them uses Fresh or a new process.
//
// Tests in C and Python get the library's path from build.sh, and call the functions of driver/controls.cpp.
//
// The driver is never shipped. Its loads and frees wait for all streams. To run a program on it, set
// SERRY_CUDA_DRIVER to the path that build.sh prints.
//
// The tests of torch use its real CUDA build, with its allocator, streams and graphs. A stand-in takes the place of
// the CUDA runtime, and torch's CPU kernels that of its CUDA kernels (bindings/python/tests/gpu_bed). As with CUDA's lazy
// loading, the first launch of each of those kernels waits while a stream is held. Hardware queues are not simulated, so a
// held stream never delays another one. make test-long adds kills, mutations, and the graph classes of vLLM and SGLang.
//
// On hardware, make test-gpu reports the findings of serry doctor --ep-kernels, the tests on the real driver, and
// times. Those include a step replayed from a graph, with breaks and in kernels.
package gputest

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// builtVariable is the environment variable that passes the test driver's path to child processes.
const builtVariable = "SERRY_TEST_CUDA_LIBRARY"

// Real reports whether tests run on real GPUs.
func Real() bool { return os.Getenv("SERRY_TEST_GPU") == "1" }

func library() string { return knob.CUDADriver.Value() }

// Path builds the test driver if necessary, and returns its path.
var Path = sync.OnceValues(func() (string, error) {
	if path := os.Getenv(builtVariable); path != "" {
		return path, nil
	}
	_, file, _, _ := runtime.Caller(0)
	dir := filepath.Dir(file)
	for _, pattern := range []string{"build.sh", "driver/*", "ptx2cpp/*", "../kernels/*.ptx"} {
		sources, _ := filepath.Glob(filepath.Join(dir, pattern))
		for _, source := range sources {
			_, _ = os.Stat(source) // makes go test's cache depend on the file
		}
	}
	var stderr bytes.Buffer
	build := exec.Command(filepath.Join(dir, "build.sh"))
	build.Stderr = &stderr
	out, err := build.Output()
	if err != nil {
		return "", fmt.Errorf("building the test driver (needs g++): %w\n%s", err, &stderr)
	}
	return strings.TrimSpace(string(out)), nil
})

// Load is like Use, for a TestMain or a child process, which has no testing.TB.
var Load = sync.OnceValue(func() error {
	if !Real() {
		path, err := Path()
		if err != nil {
			return err
		}
		os.Setenv(builtVariable, path)
		os.Setenv(knob.CUDADriver.Name(), path)
	}
	return gpu.Load()
})

// Use loads the driver for the life of this process, and sets the environment so that child processes load it too. It skips the test in a
// build without cgo.
func Use(t testing.TB) {
	t.Helper()
	if !supported {
		t.Skip("GPUs need Linux and cgo")
	}
	require.NoError(t, Load())
}

// Need is like Use, but skips the test if the host has fewer than the given number of GPUs.
func Need(t testing.TB, gpus int) {
	t.Helper()
	Use(t)
	if n := len(gpu.Devices()); n < gpus {
		t.Skipf("needs %d GPUs, and this host has %d", gpus, n)
	}
}

// Simulated is like Use, but skips the test on real GPUs. It is for tests that need the test driver's counters, injected failures or
// variables, and for those that cause a sticky error, which on a real GPU would break the other tests of the process.
func Simulated(t testing.TB) {
	t.Helper()
	if Real() {
		t.Skip("needs the test driver: it counts calls, injects failures or simulates other hardware")
	}
	Use(t)
}

// Open calls Use, and returns the primary context of GPU i modulo the number of GPUs.
func Open(t testing.TB, i int) *gpu.Device {
	t.Helper()
	Use(t)
	d, err := gpu.Open(i % len(gpu.Devices()))
	require.NoError(t, err)
	return d
}
