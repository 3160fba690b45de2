//go:build linux

package transfer_test

import (
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/testing/long"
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
			done, _ := b.Poll()
			require.False(r, done, "the fault came after the transfer")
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

// cut takes an interface down, or makes it lose all packets silently. It returns the repair.
func (r *twoRails) cut(name string, silently bool) (heal func()) {
	link, err := netlink.LinkByName(name)
	require.NoError(r, err)
	if !silently {
		require.NoError(r, netlink.LinkSetDown(link))
		return func() { require.NoError(r, netlink.LinkSetUp(link)) }
	}
	root := netlink.QdiscAttrs{LinkIndex: link.Attrs().Index, Handle: netlink.MakeHandle(1, 0), Parent: netlink.HANDLE_ROOT}
	loss := netlink.NewNetem(root, netlink.NetemQdiscAttrs{Loss: 100})
	require.NoError(r, netlink.QdiscAdd(loss))
	return func() { require.NoError(r, netlink.QdiscDel(loss)) }
}

func receivedPackets(t *testing.T, device string) int {
	b, err := os.ReadFile("/sys/class/infiniband/" + device + "/ports/1/hw_counters/rcvd_pkts")
	require.NoError(t, err)
	n, err := strconv.Atoi(strings.TrimSpace(string(b)))
	require.NoError(t, err)
	return n
}

func TestRDMAEqualRailsShareTheBytes(t *testing.T) {
	long.Only(t)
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
	long.Only(t)
	r := newTwoRails(t, 16<<20)
	for _, fault := range []struct {
		name, link string
		silent     bool
		op         transfer.Op
	}{
		{"far link down, in a write", "veth1", false, transfer.Write},
		{"own link down, in a read", "veth0", false, transfer.Read},
		{"silent loss, in a write", "veth0", true, transfer.Write},
		{"silent loss, in a read", "veth1", true, transfer.Read},
	} {
		t.Run(fault.name, func(t *testing.T) {
			r.T = t
			r.untilBothCarry()
			bytes := r.roundTrip(fault.op, func() { t.Cleanup(r.cut(fault.link, fault.silent)) })
			t.Logf("the rails and TCP carried %v", bytes)
			require.Zero(t, bytes[2])
			require.Zero(t, r.roundTrip(0, nil)[0])
		})
	}
	t.Run("both rails", func(t *testing.T) {
		r.T = t
		r.untilBothCarry()
		bytes := r.roundTrip(transfer.Write, func() {
			t.Cleanup(r.cut("veth1", false))
			t.Cleanup(r.cut("veth2", true))
		})
		require.NotZero(t, bytes[2], "without a rail, TCP carries the rest")
		require.Equal(t, "tcp", r.peer.Transport())
	})
	r.T = t
	r.untilBothCarry()
	require.Equal(t, "rdma", r.peer.Transport())
}

func TestRDMATargetIsStoppedUnregistersAndDies(t *testing.T) {
	long.Only(t)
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
