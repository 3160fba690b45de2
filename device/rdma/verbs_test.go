//go:build linux && cgo

package rdma_test

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/rails"
)

func inVM() bool { return os.Getenv("SERRY_TEST_RDMA_VM") != "" }

func needVM(t *testing.T) {
	if !inVM() {
		t.Skip("runs only under scripts/rdma-vm.sh")
	}
}

// hostPair returns the two ends of the guest's first rail, or else this host's first port twice.
func hostPair(t *testing.T) pair {
	cfg, err := rails.Config("")
	require.NoError(t, err)
	s := rdma.Discover(cfg)
	if inVM() {
		require.Len(t, s.Adapters, 4, "%v", s)
		return pair{a: s.Adapters[0], b: s.Adapters[1]}
	}
	if len(s.Adapters) == 0 {
		t.Skip(s.Absent, s.Problems)
	}
	return pair{a: s.Adapters[0], b: s.Adapters[0], libfabric: s.Adapters[0].Port().Fabric == rdma.EFA}
}

func TestRDMAAdapter(t *testing.T) {
	long.Only(t)
	p := hostPair(t)
	t.Logf("%+v -> %+v", p.a.Port(), p.b.Port())
	runSuite(t, p)
}

func cpuTime(t *testing.T) time.Duration {
	var u unix.Rusage
	require.NoError(t, unix.Getrusage(unix.RUSAGE_SELF, &u))
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

func TestRDMAIdleWaitSleeps(t *testing.T) {
	long.Only(t)
	b := newBench(t, hostPair(t))
	if b.a.Port().Fabric == rdma.EFA {
		t.Skip("EFA is polled")
	}
	c, _ := b.connect()
	local, remote := b.register(b.near, random(1), 0), b.register(b.far, random(1), both)
	require.NoError(t, b.do(c, device.Read, request(local, remote, 0, 1)))
	woken := make(chan error, 1)
	go func() { woken <- c.Wait() }()
	before := cpuTime(t)
	time.Sleep(2 * time.Second)
	require.Less(t, cpuTime(t)-before, 300*time.Millisecond)
	require.Empty(t, woken)
	c.Close()
	require.ErrorIs(t, <-woken, device.ErrClosed)
}

func TestRDMAPinsMappings(t *testing.T) {
	long.Only(t)
	b := newBench(t, hostPair(t))
	const n = 5 << 20
	mapping, err := unix.Mmap(-1, 0, n, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS)
	require.NoError(t, err)
	defer unix.Munmap(mapping)
	copy(mapping[4<<20:], random(1<<20))
	c, _ := b.connect()
	local, remote := b.register(b.near, random(n), 0), b.register(b.far, mapping, device.RemoteRead)
	require.NoError(t, b.do(c, device.Read, request(local, remote, 4<<20, 1<<20)))
	b.same(mapping[4<<20:], local.bytes[4<<20:])
	remote.deregister()

	require.NoError(t, unix.Mprotect(mapping, unix.PROT_READ))
	_, err = b.far.Register(mapping, both, true)
	require.ErrorContains(t, err, "read-only")
}

func ip(t *testing.T, args string) {
	out, err := exec.Command("ip", strings.Fields(args)...).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

func onlyProblem(t *testing.T, cfg rdma.Config, want string) {
	t.Helper()
	s := rdma.Discover(cfg)
	require.Empty(t, s.Adapters)
	require.Len(t, s.Problems, 1)
	require.ErrorContains(t, s.Problems[0], want)
}

func TestRDMADiscover(t *testing.T) {
	long.Only(t)
	needVM(t)
	s := rdma.Discover(rdma.Config{Devices: "^rxe0,rxe3:1"})
	require.Empty(t, s.Problems)
	require.Len(t, s.Adapters, 2)
	port := s.Adapters[1].Port()
	require.Equal(t, "rxe2 RoCE 198.51.100.1/24", port.Device+" "+port.Fabric.String()+" "+port.IP.String())
	require.Positive(t, port.Gbps)
	onlyProblem(t, rdma.Config{Devices: "mlx5_0"}, `unknown RDMA device "mlx5_0"`)
	onlyProblem(t, rdma.Config{Devices: "rxe1", GIDIndex: new(9)}, "rxe1 port 1: no usable GID at index 9")
	onlyProblem(t, rdma.Config{Devices: "rxe1", PKeyIndex: 1}, "rxe1 port 1: no partition key")
	onlyProblem(t, rdma.Config{Port: 2}, "exclude every port")
}

// TestRDMAPortChanges keeps its domains while a link goes down and up, its GID moves, and its MTU shrinks.
func TestRDMAPortChanges(t *testing.T) {
	long.Only(t)
	needVM(t)
	b := newBench(t, hostPair(t))
	local, remote := b.register(b.near, random(1<<16), 0), b.register(b.far, random(1<<16), both)
	read := request(local, remote, 0, 1<<16)
	usable := func(want bool) {
		require.Eventually(t, func() bool {
			c, err := b.near.NewConn()
			if err == nil {
				c.Close()
			}
			return (err == nil) == want
		}, patience, 20*time.Millisecond)
	}
	old, _ := b.connect()
	defer func() {
		ip(t, "link set veth0 mtu 9000 up")
		ip(t, "addr flush dev veth0 scope global")
		ip(t, "addr add 192.0.2.1/24 dev veth0")
		usable(true)
	}()
	ip(t, "link set veth0 down")
	usable(false)
	onlyProblem(t, rdma.Config{Devices: "rxe0"}, "rxe0 port 1: the port is down")
	require.Error(t, b.do(old, device.Read, read))

	ip(t, "addr del 192.0.2.1/24 dev veth0")
	ip(t, "link set veth0 mtu 1500 up")
	require.Eventually(t, func() bool {
		_, err := b.near.NewConn()
		return err != nil && strings.Contains(err.Error(), "lost its address 192.0.2.1")
	}, patience, 20*time.Millisecond)
	ip(t, "addr add 203.0.113.1/24 dev veth0") // takes the old index
	usable(true)
	ip(t, "addr add 192.0.2.1/24 dev veth0")
	require.Eventually(t, func() bool {
		return len(rdma.Discover(rdma.Config{Devices: "rxe0", GIDIndex: new(2)}).Adapters) == 1
	}, patience, 20*time.Millisecond)
	c, _ := b.connect()
	require.NoError(t, b.do(c, device.Read, read))
	b.same(remote.bytes, local.bytes)
}

// TestRDMAMemlock runs itself again as a user without CAP_IPC_LOCK.
func TestRDMAMemlock(t *testing.T) {
	long.Only(t)
	needVM(t)
	if os.Getuid() == 0 {
		out, err := exec.Command("sh", "-c", "chmod a+rw /dev/infiniband/*").CombinedOutput()
		require.NoError(t, err, "%s", out)
		child := exec.Command("/proc/self/exe", "-test.run", "^TestRDMAMemlock$")
		child.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 65534, Gid: 65534}}
		out, err = child.CombinedOutput()
		require.NoError(t, err, "%s", out)
		return
	}
	b := newBench(t, hostPair(t))
	require.NoError(t, unix.Setrlimit(unix.RLIMIT_MEMLOCK, &unix.Rlimit{Cur: 1 << 20, Max: 1 << 20}))
	_, err := b.near.Register(make([]byte, 2<<20), both, true)
	require.ErrorIs(t, err, rdma.ErrMemlock)
	onlyProblem(t, rdma.Config{}, "cannot use rxe0, rxe1, rxe2, rxe3: this process may lock 1024 KiB")
}
