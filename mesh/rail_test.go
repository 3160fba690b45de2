//go:build linux

package mesh

import (
	"bytes"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/transport/rails"
)

func simulateRails(t *testing.T, n int, timeout time.Duration) (adapters []*rdmatest.Adapter) {
	network := &rdmatest.Network{Timeout: timeout}
	for i := range n {
		a := network.NewAdapter(rdma.Port{Device: fmt.Sprint("sim", i), Number: 1, Fabric: rdma.InfiniBand, Subnet: uint64(i)})
		t.Cleanup(func() { require.Zero(t, a.Usage().Domains+a.Usage().Conns) })
		adapters = append(adapters, a)
	}
	rdmatest.Install(t, &rails.Discover, adapters...)
	return adapters
}

// traffic sends numbered frames of many sizes, in both directions of a link between two hosts.
type traffic struct {
	t        *testing.T
	meshes   [2]*Mesh
	peers    [2]*Peer
	handlers [2]*rec
	sent     uint64
	received [2]atomic.Uint64
}

func numbered(n uint64) *device.Frame {
	return frame(n, bytes.Repeat([]byte{byte(n)}, []int{8, 0, 5000, 100, 70000}[n%5]))
}

func newTraffic(t *testing.T, change func(*Config)) *traffic {
	x := &traffic{t: t}
	for i := range x.handlers {
		x.handlers[i] = newRec()
		x.handlers[i].frame = func(_ *Peer, f *device.Frame) {
			if n := x.received[i].Add(1) - 1; f.Seq != n || !bytes.Equal(f.Payload, numbered(n).Payload) {
				t.Errorf("got frame %d of %d bytes, want frame %d", f.Seq, len(f.Payload), n)
			}
		}
	}
	x.meshes[0], x.meshes[1], x.peers[0], x.peers[1] = pair(t, x.handlers[0], x.handlers[1], func(c *Config) {
		far()(c)
		c.HeartbeatEvery, c.HeartbeatLimit = 10*time.Millisecond, time.Hour
		if change != nil {
			change(c)
		}
	})
	return x
}

func (x *traffic) send(frames int) {
	for range frames {
		for _, p := range x.peers {
			require.NoError(x.t, p.Send(numbered(x.sent)))
		}
		x.sent++
	}
}

func (x *traffic) await(what string, done func() bool) {
	x.t.Helper()
	require.Eventually(x.t, done, time.Minute, time.Millisecond, what)
}

// settle waits until all frames have arrived, and both ends have the given transport.
func (x *traffic) settle(transport string) {
	x.t.Helper()
	x.await("frames over "+transport, func() bool {
		for i, p := range x.peers {
			if s := p.Status(); s.Frames != transport || s.State != "up" || x.received[i].Load() != x.sent {
				return false
			}
		}
		return true
	})
}

// failOver cuts the rails while frames are being sent, and then restores them.
func (x *traffic) failOver(cut func(bool)) {
	x.send(20)
	x.settle("rdma")
	for range 2 {
		x.send(20)
		cut(true)
		x.send(20)
		x.settle("tcp")
		cut(false)
		x.send(20)
		x.settle("rdma")
	}
}

func TestFramesGoOnOverTCPWhenTheRailFails(t *testing.T) {
	a := simulateRails(t, 1, 5*time.Millisecond)[0]
	newTraffic(t, nil).failOver(func(cut bool) { a.Set(rdmatest.State{Cut: cut}) })
}

func TestALinkTakesAnotherRail(t *testing.T) {
	adapters := simulateRails(t, 2, 5*time.Millisecond)
	x := newTraffic(t, nil)
	x.send(5)
	x.settle("rdma")
	if adapters[0].Usage().Conns == 0 {
		adapters[0], adapters[1] = adapters[1], adapters[0]
	}
	adapters[0].Set(rdmatest.State{Cut: true})
	x.send(5)
	x.await("the other rail", func() bool { return adapters[0].Usage().Conns == 0 && adapters[1].Usage().Conns == 2 })
	x.settle("rdma")
}

func TestHeartbeatsPassARailThatStandsStill(t *testing.T) {
	a := simulateRails(t, 1, time.Hour)[0]
	x := newTraffic(t, nil)
	x.send(5)
	x.settle("rdma")
	a.Set(rdmatest.State{Cut: true})
	x.send(5)
	heard, last, news := make(chan time.Duration, 1), time.Duration(0), 0
	x.await("heartbeats on the rail's socket", func() bool {
		x.meshes[0].loop.do(func() { heard <- x.peers[0].heard })
		if at := <-heard; at > last {
			last, news = at, news+1
		}
		return news > 5
	})
	require.Less(t, x.received[0].Load(), x.sent)
	x.peers[0].Forget() // otherwise Close would wait for the broken rail
}

// The adapter never reports the rail's failure, so the link's own deadline must move it back to TCP.
func TestALinkLeavesARailThatStandsStill(t *testing.T) {
	a := simulateRails(t, 1, time.Hour)[0]
	x := newTraffic(t, func(c *Config) { c.HeartbeatLimit = time.Second })
	x.send(5)
	x.settle("rdma")
	a.Set(rdmatest.State{Cut: true})
	x.send(5)
	x.settle("tcp")
}

func TestALinkWithoutDataTakesNoRail(t *testing.T) {
	a := simulateRails(t, 1, time.Hour)[0]
	x := newTraffic(t, nil)
	x.await("heartbeats", func() bool { in, _ := x.peers[0].Bytes(); return in > 1000 })
	require.Zero(t, a.Usage().Conns)
}

func TestIdleRailDoesNotWakeTheLoop(t *testing.T) {
	simulateRails(t, 1, time.Hour)
	x := newTraffic(t, func(c *Config) { c.HeartbeatEvery, c.HeartbeatLimit = time.Hour, 2*time.Hour })
	x.send(5)
	x.settle("rdma")
	x.await("the loops to sleep", func() bool {
		turns := func() uint64 { return x.meshes[0].loop.iterations.Load() + x.meshes[1].loop.iterations.Load() }
		before := turns()
		time.Sleep(50 * time.Millisecond)
		return turns() == before
	})
	x.send(5)
	x.settle("rdma")
}

func TestACallerPollsTheRail(t *testing.T) {
	simulateRails(t, 1, time.Hour)
	x := newTraffic(t, func(c *Config) { c.HeartbeatEvery, c.HeartbeatLimit = time.Hour, 2*time.Hour })
	x.send(5)
	x.settle("rdma")
	m := x.meshes[0]
	for range 20 {
		m.Attend(true)
		x.send(10)
		for deadline := time.Now().Add(time.Minute); x.received[0].Load() < x.sent; m.Poll() {
			require.True(t, time.Now().Before(deadline))
		}
		x.send(3)
		m.Attend(false) // from here on, the event loop reads the frames again
		x.settle("rdma")
	}
}

func TestCloseDeliversWhatIsOnTheRail(t *testing.T) {
	simulateRails(t, 1, time.Hour)
	x := newTraffic(t, func(c *Config) { c.HeartbeatEvery, c.HeartbeatLimit = time.Hour, 2*time.Hour })
	x.send(5)
	x.settle("rdma")
	x.send(2)
	require.NoError(t, x.meshes[0].Close())
	x.handlers[1].wait(t, "died a")
	require.Equal(t, DeathClosed, x.peers[1].Death())
	require.Equal(t, x.sent, x.received[1].Load())
}

func TestForgetDestroysTheQueuePair(t *testing.T) {
	a := simulateRails(t, 1, time.Hour)[0]
	x := newTraffic(t, nil)
	x.send(5)
	x.settle("rdma")
	x.peers[0].Forget()
	x.await("both ends to close", func() bool { return a.Usage().Conns == 0 })
}

// A caller that does not attend takes a frame before the loop has noticed it. The next frame must still wake the loop.
func TestPollRDMALeavesTheRailArmed(t *testing.T) {
	simulateRails(t, 1, time.Hour)
	x := newTraffic(t, func(c *Config) { c.HeartbeatEvery, c.HeartbeatLimit = time.Hour, 2*time.Hour })
	x.send(5)
	x.settle("rdma")
	m := x.meshes[0]
	require.NoError(t, m.loop.ep.Mod(m.loop.data.FD(), 0, tokenData))
	x.send(1)
	x.await("the caller's frame", func() bool { m.PollRDMA(); return x.received[0].Load() == x.sent })
	require.NoError(t, m.loop.ep.Mod(m.loop.data.FD(), host.ReadyIn, tokenData))
	x.send(1)
	x.settle("rdma")
}

func TestALinkTriesTheOtherPartnersOfAPort(t *testing.T) {
	network, hosts := &rdmatest.Network{Timeout: 5 * time.Millisecond}, 0
	real := rails.Discover
	t.Cleanup(func() { rails.Discover = real })
	rails.Discover = func(rdma.Config) (s rdma.Survey) {
		hosts++
		for i := range 2 {
			a := network.NewAdapter(rdma.Port{Device: fmt.Sprint("sim", i), Number: 1, Fabric: rdma.InfiniBand})
			a.Set(rdmatest.State{Plane: (i + hosts) % 2}) // the two hosts' ports are cabled crosswise
			s.Adapters = append(s.Adapters, a)
		}
		return s
	}
	x := newTraffic(t, nil)
	require.Equal(t, 2, hosts)
	x.send(5)
	x.settle("rdma")
}

func TestBytesOnARailAreCountedApart(t *testing.T) {
	a := simulateRails(t, 1, 5*time.Millisecond)[0]
	x := newTraffic(t, nil)
	const round = 75000 // the approximate bytes that each round sends, in five frames
	carried := func(transport string) (onRail, onTCP int64) {
		x.send(5)
		x.settle(transport)
		before := x.peers[0].Status()
		x.send(5)
		x.settle(transport)
		s := x.peers[0].Status()
		return min(s.RDMAIn-before.RDMAIn, s.RDMAOut-before.RDMAOut), s.In - s.RDMAIn - before.In + before.RDMAIn
	}
	onRail, onTCP := carried("rdma")
	require.Greater(t, onRail, int64(round))
	require.Zero(t, onTCP)
	a.Set(rdmatest.State{Cut: true})
	onRail, onTCP = carried("tcp")
	require.Zero(t, onRail)
	require.Greater(t, onTCP, int64(round))
	require.Greater(t, x.peers[0].Status().RDMAIn, int64(round))
}
