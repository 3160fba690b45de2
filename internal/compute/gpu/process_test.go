//go:build linux && cgo

package gpu_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
)

const childVariable = "SERRY_TEST_GPU_CHILD"

func isChild() bool { return os.Getenv(childVariable) != "" }

// child returns a command that runs this test again in a new process.
func child(t *testing.T, env ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	cmd := exec.CommandContext(ctx, os.Args[0], "-test.v", "-test.run=^"+strings.ReplaceAll(t.Name(), "/", "$/^")+"$")
	cmd.Env = append(append(os.Environ(), childVariable+"=1"), env...)
	return cmd
}

// inNewProcess runs f in a process that has not loaded the driver, and returns its output.
func inNewProcess(t *testing.T, f func(), env ...string) string {
	if isChild() {
		f()
		t.SkipNow()
	}
	gputest.Simulated(t)
	out, err := child(t, env...).CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Contains(t, string(out), "--- SKIP: "+t.Name())
	return string(out)
}

func TestUnusableDriver(t *testing.T) {
	for name, c := range map[string]struct{ env, want string }{
		"missing":    {"SERRY_CUDA_DRIVER=libnone.so", "libnone.so: cannot open shared object file.*check SERRY_CUDA_DRIVER"},
		"other":      {"SERRY_CUDA_DRIVER=libc.so.6", "libc.so.6 is not a CUDA driver"},
		"off":        {"SERRY_CUDA=off", "SERRY_CUDA is off"},
		"misspelt":   {"SERRY_CUDA=maybe", `SERRY_CUDA="maybe"`},
		"all_hidden": {"CUDA_VISIBLE_DEVICES=", "CUDA_ERROR_NO_DEVICE: check nvidia-smi and CUDA_VISIBLE_DEVICES"},
	} {
		t.Run(name, func(t *testing.T) {
			inNewProcess(t, func() {
				_, err := gpu.Open(0)
				require.ErrorIs(t, err, gpu.ErrNoDriver)
				require.Regexp(t, c.want, err)
				require.False(t, gpu.Probe())
				requireOn(t, nil, make([]byte, 1))
			}, c.env)
		})
	}
}

// programAllocates does what a program with its own CUDA binding does.
func programAllocates(t *testing.T) []byte {
	require.Zero(t, gputest.Call(nil, "cuInit", 0))
	return gputest.AllocInNewContext(t, 0, 16)
}

func TestOldDriver(t *testing.T) {
	inNewProcess(t, func() {
		const want = "it supports CUDA 11.8, and serry needs 12.0; install NVIDIA's driver 525 or later"
		require.ErrorContains(t, gpu.Load(), want)
		requireOn(t, nil, make([]byte, 1))
		_, err := gpu.Locate(programAllocates(t))
		require.ErrorContains(t, err, want, "device memory must not be taken for host memory")
	}, "SERRY_TEST_CUDA_VERSION=11080")
}

func TestProbeNeverInitialises(t *testing.T) {
	out := inNewProcess(t, func() {
		require.False(t, gpu.Probe())
		maps, err := os.ReadFile("/proc/self/maps")
		require.NoError(t, err)
		require.NotContains(t, string(maps), "libcuda")
		const notInitialised = 3
		require.Equal(t, notInitialised, gputest.Call(nil, "cuDeviceGetCount", make([]byte, 4)))
		for range 2 { // the second finds the library open
			require.False(t, gpu.Probe())
		}
		require.Equal(t, notInitialised, gputest.Call(nil, "cuDeviceGetCount", make([]byte, 4)))
		b := programAllocates(t)
		require.True(t, gpu.Probe())
		require.NoError(t, gputest.Copy(b, make([]byte, len(b))))
		require.Zero(t, gpu.Devices()[0].Context(), "a primary context was created")
		gputest.Open(t, 1)
	})
	require.Equal(t, 1, strings.Count(out, "has not run on a GPU"), out)
}

func TestVisibleDevices(t *testing.T) {
	inNewProcess(t, func() {
		d := gputest.Open(t, 0)
		require.Equal(t, "GPU 0 (0000:a5:00.0)", d.String())
		uuid := d.UUID
		uuid[15] = 2
		require.Equal(t, 1, gpu.ByUUID(uuid).Ordinal)
		require.True(t, d.CanAccess(gpu.ByUUID(uuid)))
		require.Zero(t, gpu.ByUUID(uuid).Context(), "a context was created on the peer's GPU")
		uuid[15] = 0
		require.False(t, d.CanAccess(gpu.ByUUID(uuid)))
		_, err := gpu.Open(2)
		require.ErrorContains(t, err, "there is no GPU 2: this process sees 2")
	}, "CUDA_VISIBLE_DEVICES=5,2")
}

// export sends a descriptor and a legacy handle over a socket, and waits to be killed.
func export(t *testing.T, socket int) {
	d := gputest.Open(t, 0)
	m := create(t, d, 1)
	require.NoError(t, gputest.Copy(m.Bytes[:4], []byte("safe")))
	fd, err := m.FD()
	require.NoError(t, err)
	handle, offset, err := d.ExportIPC(gputest.Upload(t, d, []byte("..legacy"))[2:])
	require.NoError(t, err)
	require.Equal(t, 2, offset)
	require.NoError(t, unix.Sendmsg(socket, handle[:], unix.UnixRights(fd), nil, 0))
	time.Sleep(time.Minute)
}

func TestMemoryOfADeadProcess(t *testing.T) {
	if isChild() {
		export(t, 3)
	}
	d := gputest.Fresh(t, 0)
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	require.NoError(t, err)
	defer unix.Close(pair[0])
	cmd := child(t)
	cmd.ExtraFiles, cmd.Stdout = []*os.File{os.NewFile(uintptr(pair[1]), "socket")}, os.Stderr
	require.NoError(t, cmd.Start())
	require.NoError(t, cmd.ExtraFiles[0].Close())

	var handle gpu.IPCHandle
	control := make([]byte, unix.CmsgSpace(4))
	_, _, _, _, err = unix.Recvmsg(pair[0], handle[:], control, 0)
	require.NoError(t, err)
	messages, err := unix.ParseSocketControlMessage(control)
	require.NoError(t, err)
	fds, err := unix.ParseUnixRights(&messages[0])
	require.NoError(t, err)
	safe, err := d.Import(fds[0], 1)
	require.NoError(t, err)
	defer safe.Close()
	require.NoError(t, unix.Close(fds[0]))
	legacy, err := d.OpenIPC(handle)
	require.NoError(t, err)
	defer legacy.Close()
	require.Equal(t, "legacy", string(gputest.Download(t, legacy.Bytes[2:8])))

	require.NoError(t, cmd.Process.Kill())
	require.Equal(t, "signal: killed", fmt.Sprint(cmd.Wait()))
	require.Equal(t, "safe", string(gputest.Download(t, safe.Bytes[:4])))
	if !gputest.Real() { // undefined on a GPU
		require.ErrorIs(t, gputest.Copy(make([]byte, 8), legacy.Bytes), gpu.ErrSticky)
	}
}
