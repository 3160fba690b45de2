//go:build long && linux

package transfer_test

import (
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/transfer"
)

// twoRails is an initiator and a target process at the two ends of both rails of scripts/rdma-vm.sh.
type twoRails struct {
	*testing.T
	target *process
	peer   *transfer.Peer
	key    transfer.Key
	local  []byte
	seed   byte
	late   bool // the transfer was over when the last fault took effect
}

func newTwoRails(t *testing.T, size int) *twoRails {
	if os.Getenv("SERRY_TEST_RDMA_VM") == "" {
		t.Skip("runs only under scripts/rdma-vm.sh")
	}
	t.Cleanup(func() { require.Zero(t, rdma.Live()) })
	r := &twoRails{T: t, target: spawn(t, spec{Links: "rdma", Devices: "rxe1,rxe3", Size: size}), local: make([]byte, size)}
	e := open(t, transfer.Config{Links: "rdma", Devices: "rxe0,rxe2", Timeout: limit})
	register(t, e, r.local)
	r.peer, r.key = connect(t, e, r.target.addr)
	return r
}

// carried returns the payload bytes of the two rails and of TCP.
func (r *twoRails) carried() (bytes [3]uint64) {
	for _, p := range r.peer.Paths() {
		i, isRail := map[string]int{"rxe0 -> rxe1": 0, "rxe2 -> rxe3": 1}[p.Name]
		if !isRail {
			i = 2
		}
		bytes[i] += p.Read + p.Written
	}
	return bytes
}

// roundTrip writes new bytes and reads them back, and returns what each path has carried. It calls during once the first rail has
// carried some of them in the direction op, while the rest is still under way. It then counts from that direction on.
func (r *twoRails) roundTrip(op transfer.Op, during func()) (bytes [3]uint64) {
	r.Helper()
	r.seed++
	data, before := random(r.seed, len(r.local)), r.carried()
	copy(r.local, data)
	for _, direction := range []transfer.Op{transfer.Write, transfer.Read} {
		start := r.carried()
		b, err := r.peer.Submit(one(direction, r.key, r.local), plain)
		require.NoError(r, err)
		if during != nil && direction == op {
			before = start
			require.Eventually(r, func() bool { return r.carried()[0] > start[0] }, limit, time.Millisecond)
			during()
			r.late, _ = b.Poll()
		}
		require.NoError(r, b.Wait(r.Context()))
		if direction == transfer.Write {
			require.Equal(r, digest(data), r.target.ask("digest"))
			clear(r.local)
		}
	}
	require.Equal(r, digest(data), digest(r.local))
	for i, n := range r.carried() {
		bytes[i] = n - before[i]
	}
	return bytes
}

func (r *twoRails) untilBothCarry() {
	r.Helper()
	for deadline := time.Now().Add(2 * limit); ; {
		if bytes := r.roundTrip(0, nil); bytes[0] > 0 && bytes[1] > 0 && bytes[2] == 0 {
			return
		}
		require.True(r, time.Now().Before(deadline), "a rail is not used: %+v", r.peer.Paths())
	}
}

// untilInTime starts with both rails, and repeats a trial whose fault came too late.
func (r *twoRails) untilInTime(trial func()) {
	for range 5 {
		r.untilBothCarry()
		if trial(); !r.late {
			return
		}
	}
	r.Fatal("the fault never hit a running transfer")
}

func (r *twoRails) run(command string) {
	words := strings.Fields(command)
	out, err := exec.Command(words[0], words[1:]...).CombinedOutput()
	require.NoError(r, err, "%s: %s", command, out)
}

func receivedPackets(t *testing.T, device string) int {
	b, err := os.ReadFile("/sys/class/infiniband/" + device + "/ports/1/hw_counters/rcvd_pkts")
	require.NoError(t, err)
	n, err := strconv.Atoi(strings.TrimSpace(string(b)))
	require.NoError(t, err)
	return n
}

func TestRDMAEqualRailsShareTheBytes(t *testing.T) {
	r := newTwoRails(t, 32<<20)
	r.untilBothCarry()
	before := [2]int{receivedPackets(t, "rxe0"), receivedPackets(t, "rxe2")}
	bytes := r.roundTrip(0, nil)
	packets := [2]int{receivedPackets(t, "rxe0") - before[0], receivedPackets(t, "rxe2") - before[1]}
	share := float64(bytes[0]) / float64(bytes[0]+bytes[1])
	t.Logf("the first rail carried %.1f%% of the bytes; the initiator's devices received %v packets", 100*share, packets)
	require.Zero(t, bytes[2])
	require.InDelta(t, 0.5, share, 0.1)
	require.GreaterOrEqual(t, packets[0]+packets[1], len(r.local)/4096, "the read did not go over RDMA")
}

func TestRDMARailIsCutAndHealed(t *testing.T) {
	r := newTwoRails(t, 16<<20)
	for _, fault := range []struct {
		name, cut, heal string
		op              transfer.Op
	}{
		{"far link down, in a write", "ip link set veth1 down", "ip link set veth1 up", transfer.Write},
		{"own link down, in a read", "ip link set veth0 down", "ip link set veth0 up", transfer.Read},
		{"silent loss, in a write", "tc qdisc add dev veth0 root netem loss 100%", "tc qdisc del dev veth0 root", transfer.Write},
		{"silent loss, in a read", "tc qdisc add dev veth1 root netem loss 100%", "tc qdisc del dev veth1 root", transfer.Read},
	} {
		r.untilInTime(func() {
			defer r.run(fault.heal)
			bytes := r.roundTrip(fault.op, func() { r.run(fault.cut) })
			t.Logf("%s: the rails and TCP carried %v", fault.name, bytes)
			require.Zero(t, bytes[2], fault.name)
			require.Zero(t, r.roundTrip(0, nil)[0], fault.name)
		})
	}
	r.untilInTime(func() {
		defer r.run("ip link set veth1 up")
		defer r.run("tc qdisc del dev veth2 root")
		bytes := r.roundTrip(transfer.Write, func() {
			r.run("ip link set veth1 down")
			r.run("tc qdisc add dev veth2 root netem loss 100%")
		})
		require.NotZero(t, bytes[2], "without a rail, TCP carries the rest")
		require.Equal(t, "tcp", r.peer.Transport())
	})
	r.untilBothCarry()
	require.Equal(t, "rdma", r.peer.Transport())
}

func TestRDMATargetIsStoppedUnregistersAndDies(t *testing.T) {
	r := newTwoRails(t, 4<<20)
	r.untilBothCarry()
	want := digest(r.local)
	clear(r.local)
	r.target.stop()
	require.NoError(t, r.peer.Transfer(t.Context(), one(transfer.Read, r.key, r.local), plain), "a stopped process can be read")
	require.Equal(t, want, digest(r.local))
	r.target.Signal(syscall.SIGCONT)

	require.Equal(t, "<nil>", r.target.ask("unregister"))
	clear(r.local)
	require.ErrorIs(t, r.peer.Transfer(t.Context(), one(transfer.Write, r.key, r.local), plain), transfer.ErrKey)
	require.Equal(t, want, r.target.ask("digest"))

	r.target.kill()
	require.ErrorIs(t, r.peer.Transfer(t.Context(), one(transfer.Read, r.key, r.local), plain), transfer.ErrPeerLost)
}
