package rma

import (
	"bytes"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/devicetest"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/region"
)

// cluster is two hosts with two simulated rails.
type cluster struct {
	*railPair
	network     *rdmatest.Network
	here, there []*rdmatest.Adapter
}

func newCluster(t testing.TB, o railOptions) *cluster {
	c := &cluster{network: &rdmatest.Network{Timeout: 20 * time.Millisecond}}
	c.here, c.there = simulated(t, c.network, 1, 2), simulated(t, c.network, 2, 2)
	c.railPair = newRailPair(t, asAdapters(c.here), asAdapters(c.there), o)
	return c
}

func (p *railPair) conformance(pinned bool) devicetest.Target {
	require.NoError(p.t, do(p.t, p.remote, device.Read, p.register([]byte{1}), []byte{0}))
	require.Equal(p.t, "rdma", p.remote.Caps().Name)
	target := devicetest.Target{Registry: p.table, Remote: p.remote, Cut: p.cut, Gone: p.end, Allocates: pinned}
	if pinned {
		target.Remote = pinningRemote{p.remote, p}
	}
	return target
}

func TestConformanceOnSimulatedRails(t *testing.T) {
	long.Slow(t)
	for name, pinned := range map[string]bool{"staged": false, "pinned": true} {
		t.Run(name, func(t *testing.T) {
			devicetest.RunQueues(t, func(t *testing.T) devicetest.Target {
				c := newCluster(t, railOptions{})
				for _, a := range c.here { // so that requests are under way when the suite revokes and drains
					a.Set(rdmatest.State{Rate: 2e9})
				}
				target := c.conformance(pinned)
				target.Stall = c.network.Hold
				return target
			})
		})
	}
}

func TestRailFailsOverAndHeals(t *testing.T) {
	const size = 8 << 20
	c := newCluster(t, railOptions{forced: true})
	key, slow := c.register(make([]byte, size)), rdmatest.State{Rate: 200e6}
	c.here[0].Set(slow)
	c.here[1].Set(slow)
	c.untilAllRailsCarry(key, size)

	time.AfterFunc(5*time.Millisecond, func() { c.there[0].Set(rdmatest.State{Cut: true}) })
	for c.remote.Stats().Retries == 0 {
		c.roundTrip(key, size)
	}
	_, tcp := c.carried()
	require.Zero(t, tcp)
	require.Empty(t, c.log.String())

	c.there[1].Set(rdmatest.State{Cut: true})
	c.roundTrip(key, size)
	c.roundTrip(key, size)
	require.Equal(t, "tcp", c.remote.Caps().Name)
	require.Equal(t, 1, strings.Count(c.log.String(), "using TCP"), c.log.String())
	require.Contains(t, c.log.String(), "sim1 -> sim1: ")

	c.there[0].Set(rdmatest.State{})
	c.there[1].Set(rdmatest.State{})
	c.untilAllRailsCarry(key, size)
	require.Equal(t, "rdma", c.remote.Caps().Name)
}

func TestControlConnectionFailsOver(t *testing.T) {
	long.Slow(t)
	var first *proxy
	c := newCluster(t, railOptions{route: func(x *target) Route {
		var path Path
		first, path = x.proxied()
		return Route{Network: append([]Path{path}, x.route("tcp").Network...)}
	}})
	c.roundTrip(c.register(make([]byte, 100)), 100)
	first.silent.Lock()
	defer first.silent.Unlock()
	c.untilAllRailsCarry(c.register(make([]byte, 4<<20)), 4<<20)
}

func TestStaleGrantReachesNoLaterRegion(t *testing.T) {
	c := newCluster(t, railOptions{prefer: func([]byte) uint64 { return 1 }})
	memory := bytes.Repeat([]byte{1}, 1000)
	old, got := c.register(memory), make([]byte, len(memory))
	require.NoError(t, do(t, c.remote, device.Read, old, got))
	c.table.Revoke(old)
	copy(memory, bytes.Repeat([]byte{2}, len(memory)))
	require.NoError(t, c.server.options.Rails.Pin(c.register(memory), true)) // the same memory, slot and remote key
	require.ErrorIs(t, do(t, c.remote, device.Read, old, got), device.ErrKey)
	require.NotContains(t, got, byte(2))
	require.ErrorIs(t, do(t, c.remote, device.Write, old, got), device.ErrKey)
	require.NotContains(t, memory, byte(1))
	require.Empty(t, c.log.String())
}

func TestRegistrationEndsWithItsKey(t *testing.T) {
	c := newCluster(t, railOptions{})
	key := c.register(make([]byte, 5<<20))
	c.untilAllRailsCarry(key, 5<<20)
	require.Greater(t, c.there[0].Usage().Registrations, 1)
	c.table.Revoke(key)
	for _, a := range c.there {
		require.Equal(t, 2*rails.ProbeBytes, a.Usage().Pinned)
	}
}

func TestPinnedMemoryIsNotCopied(t *testing.T) {
	c := newCluster(t, railOptions{})
	memory, local := random(3<<20), make([]byte, 4<<20)
	c.pin(local)
	pinned := c.here[0].Usage().Pinned + c.here[1].Usage().Pinned
	q := c.remote.NewQueue()
	q.Post(1, []device.Request{{Key: c.register(memory), Offset: 7, Local: local[1000:][:len(memory)-7]}}) // across the borders of pieces
	require.NoError(t, await(t, q))
	require.True(t, bytes.Equal(memory[7:], local[1000:][:len(memory)-7]))
	require.Equal(t, pinned, c.here[0].Usage().Pinned+c.here[1].Usage().Pinned, "a staging buffer was made")
}

func TestMemoryTakesItsPreferredRail(t *testing.T) {
	near := [][]byte{make([]byte, 4<<20), make([]byte, 4<<20)}
	c := newCluster(t, railOptions{prefer: func(b []byte) uint64 {
		if b != nil && &b[0] == &near[1][0] {
			return 2
		}
		return 1
	}})
	key := c.register(make([]byte, 4<<20))
	for _, b := range near {
		c.pin(b)
	}
	queues := []device.Queue{c.remote.NewQueue(), c.remote.NewQueue()}
	queues[0].Post(1, []device.Request{{Key: key, Local: near[0]}})
	queues[1].Post(1, []device.Request{{Key: key, Local: near[1][:3<<20]}})
	require.NoError(t, await(t, queues[0]))
	require.NoError(t, await(t, queues[1]))
	onRails, _ := c.carried()
	require.Equal(t, []uint64{4 << 20, 3 << 20}, onRails)

	c.there[1].Set(rdmatest.State{Cut: true})
	require.NoError(t, do(t, c.remote, device.Read, key, near[1]))
	onRails, tcp := c.carried()
	require.Equal(t, []uint64{8 << 20, 3 << 20}, onRails)
	require.Zero(t, tcp)
}

func TestRailProblemsFallBackOrFail(t *testing.T) {
	infiniBand := func(n *rdmatest.Network) []rdma.Adapter {
		return []rdma.Adapter{n.NewAdapter(rdma.Port{Device: "ib0", Fabric: rdma.InfiniBand})}
	}
	withState := func(s rdmatest.State) func(*rdmatest.Network) []rdma.Adapter {
		return func(n *rdmatest.Network) []rdma.Adapter {
			list := simulated(t, n, 2, 1)
			list[0].Set(s)
			return asAdapters(list)
		}
	}
	for _, problem := range []struct {
		there func(*rdmatest.Network) []rdma.Adapter
		want  string
	}{
		{func(*rdmatest.Network) []rdma.Adapter { return nil }, "the peer has no usable RDMA port to connect to sim0 on RoCE at 10.0.0.1; run serry doctor there"},
		{infiniBand, "no port here (sim0 on RoCE at 10.0.0.1) is on the network of one of the peer's (ib0 on InfiniBand)"},
		{withState(rdmatest.State{Cut: true}), "sim0 -> sim0: a test read has failed"},
		{withState(rdmatest.State{Memlock: 1}), "at the peer: cannot register 8192 bytes with sim0: the limit on locked memory is too low"},
		{withState(rdmatest.State{Memlock: 100_000}), "at the peer: cannot register 1048576 bytes with sim0: the limit on locked memory is too low"},
	} {
		for _, forced := range []bool{false, true} {
			n := &rdmatest.Network{Timeout: time.Millisecond}
			p := newRailPair(t, asAdapters(simulated(t, n, 1, 1)), problem.there(n), railOptions{forced: forced})
			key := p.register(make([]byte, 1<<20))
			for range 3 {
				if forced {
					require.ErrorContains(t, do(t, p.remote, device.Read, key, make([]byte, 1<<20)), problem.want)
				} else {
					p.roundTrip(key, 1<<20)
				}
			}
			if !forced {
				require.Equal(t, 1, strings.Count(p.log.String(), "\n"), p.log.String())
				require.Contains(t, p.log.String(), problem.want)
			}
		}
	}
}

// FuzzControl feeds a session messages after a valid connect, and the initiator's decoders the same bytes.
func FuzzControl(f *testing.F) {
	gputest.Simulated(f)
	fuzzGPU := gputest.Open(f, 0)
	var ports codec.Encoder
	AppendPorts(&ports, []rdma.Port{simulated(f, new(rdmatest.Network), 1, 1)[0].Port()})
	f.Add([]byte(ports))
	f.Add([]byte{controlPorts})
	f.Add(append([]byte{controlGrant}, make([]byte, 24)...))
	f.Add(append([]byte{controlLocate}, make([]byte, 24)...))
	var layout codec.Encoder
	appendGrant(&layout, rails.Grant{Size: 1, Layout: rails.Layout{Ports: 6, Shift: 20, Firm: true}})
	f.Add([]byte(layout))
	f.Add(append([]byte{controlFence}, make([]byte, 8)...))
	f.Add(append([]byte{controlBounce, 0, bounceFill}, bytes.Repeat([]byte{1, 0, 0, 0}, 9)...))
	connect := []byte{controlConnect, 0, 8, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8}
	f.Add(connect)
	f.Fuzz(func(t *testing.T, b []byte) {
		if ports, err := ParsePorts(&codec.Decoder{Rest: b}); err == nil {
			rails.Pairs(ports, ports)
		}
		_, _ = parseAnswer(b)
		d := codec.Decoder{Rest: b}
		if g := parseGrant(&d); !d.Bad && g.Layout.Ports != 0 {
			ports, bytes := g.Layout.At(g.Size)
			require.True(t, ports&g.Layout.Ports != 0 && bytes > 0)
		}
		set := rails.New(asAdapters(simulated(t, new(rdmatest.Network), 1, 1)), false, nil)
		defer set.Close()
		c, _ := net.Pipe()
		x := &railSession{server: NewServer(region.NewTable(), Options{Rails: set}), control: control{conn: c}}
		x.farGPU = fuzzGPU
		defer x.freeBounces()
		defer x.fence()
		for _, request := range [][]byte{b, connect, b} {
			var answer codec.Encoder
			if x.answer(&codec.Decoder{Rest: request}, &answer) == nil {
				_, err := parseAnswer(answer)
				require.NotErrorIs(t, err, errCorrupt)
			}
		}
	})
}

// A chain can find no spare staging buffer for one part, and one for the next, which a completion has just returned.
func TestRailLaneKeepsTheStageThatItHasFound(t *testing.T) {
	c := newCluster(t, railOptions{})
	c.untilAllRailsCarry(c.register(make([]byte, 4<<20)), 4<<20)
	c.remote.mu.Lock()
	l := c.remote.pool.best(c.remote.pool.choose(anyRail)).carrier.(*railLane)
	c.remote.mu.Unlock()
	l.sending.Lock()
	defer l.sending.Unlock()
	require.NoError(t, l.obtain(lacksStage, new(slice)))
	found := l.chain.stage
	require.NoError(t, l.obtain(lacksStage, new(slice)))
	require.True(t, found == l.chain.stage, "the first buffer stays registered for good")
}

func TestRailReturnsAfterItsDeviceIsReset(t *testing.T) {
	c := newCluster(t, railOptions{prefer: func([]byte) uint64 { return 1 }})
	memory, early := random(1<<20), make([]byte, 1<<20)
	key := c.register(memory)
	c.pin(early)
	require.NoError(t, do(t, c.remote, device.Read, key, early))
	for _, a := range []*rdmatest.Adapter{c.here[0], c.there[0], c.here[0]} {
		a.Reset()
		late := make([]byte, len(memory))
		c.pin(late)
		for _, local := range [][]byte{early, late} {
			before, _ := c.carried()
			for after, deadline := before, time.Now().Add(time.Minute); after[0] == before[0]; after, _ = c.carried() {
				require.True(t, time.Now().Before(deadline), "the rail is not used: %+v", c.remote.Stats().Paths)
				clear(local)
				require.NoError(t, do(t, c.remote, device.Read, key, local))
				require.True(t, bytes.Equal(memory, local))
			}
		}
	}
}
