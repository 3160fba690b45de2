package rma

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
)

// onVirtualClock runs a test whose sleeps and timeouts take no time.
func onVirtualClock(t *testing.T, test func(*testing.T)) {
	real := now
	defer func() { now = real }() // after the last goroutine of the test
	synctest.Test(t, func(t *testing.T) {
		born := time.Now()
		now = func() time.Duration { return time.Since(born) + time.Second }
		test(t)
	})
}

// cabled is a port, and the plane of the network that it is cabled to.
type cabled struct {
	rdma.Port
	plane int
}

func roce(number int, ip string, gbps float64, plane int) cabled {
	return cabled{rdma.Port{Device: fmt.Sprint("mlx5_", number), Number: 1, Fabric: rdma.RoCE, IP: netip.MustParsePrefix(ip), Gbps: gbps}, plane}
}

func infiniBand(number, plane int) cabled {
	return cabled{rdma.Port{Device: fmt.Sprint("mlx5_", number), Number: 1, Fabric: rdma.InfiniBand, Gbps: 400}, plane}
}

// layout returns the ports of host 1 or 2.
type layout func(host int) []cabled

func fourPorts(port func(host, i int) cabled) layout {
	return func(h int) []cabled { return []cabled{port(h, 0), port(h, 1), port(h, 2), port(h, 3)} }
}

func (l layout) and(port func(host int) cabled) layout {
	return func(h int) []cabled { return append(l(h), port(h)) }
}

func (l layout) adapters(n *rdmatest.Network, host int) (list []rdma.Adapter) {
	for _, p := range l(host) {
		a := n.NewAdapter(p.Port)
		a.Set(rdmatest.State{Plane: p.plane, Rate: p.Gbps * 1e9 / 8})
		list = append(list, a)
	}
	return list
}

var (
	routedRails = fourPorts(func(h, i int) cabled { return roce(i, fmt.Sprintf("10.%d.%d.1/31", i, h), 400, 0) })
	railOnly    = fourPorts(func(_, i int) cabled { return infiniBand(i, i) })
)

func masks(here, there uint64) railOptions {
	return railOptions{prefer: func([]byte) uint64 { return here }, preferThere: func([]byte) uint64 { return there }}
}

// used names the paths that have carried data, such as "0-2" for mlx5_0 -> mlx5_2.
func (p *railPair) used() (names []string) {
	for _, x := range p.remote.Stats().Paths {
		if x.Read+x.Written > 0 && x.Transport != "rdma" {
			names = append(names, x.Transport)
		} else if x.Read+x.Written > 0 {
			names = append(names, strings.NewReplacer("mlx5_", "", " -> ", "-").Replace(x.Name))
		}
	}
	return names
}

// repeat runs a batch so many times, with a pause after each.
func (p *railPair) repeat(requests []device.Request, times int, pause time.Duration) {
	q := p.remote.NewQueue()
	for range times {
		q.Post(1, requests)
		require.NoError(p.t, await(p.t, q))
		time.Sleep(pause)
	}
}

func TestLayoutsWithHostMemory(t *testing.T) {
	const straight = "0-0 1-1 2-2 3-3"
	for _, c := range []struct {
		name      string
		layout    layout
		preferred uint64
		want      string
	}{
		{"routed", routedRails, anyRail, straight},
		{"a management port", routedRails.and(func(h int) cabled { return roce(4, fmt.Sprintf("172.16.0.%d/24", h), 25, 1) }), 0xf, straight},
		{"an unused link-local port", routedRails.and(func(h int) cabled { return roce(4, fmt.Sprintf("fe80::%d/64", h), 400, h) }), anyRail, straight},
		{"an NVSwitch port", routedRails.and(func(h int) cabled { return infiniBand(4, h) }), anyRail, straight},
		{"shifted names", fourPorts(func(h, i int) cabled { return infiniBand(i+h-1, i) }), anyRail, "0-1 1-2 2-3 3-4"},
		{"crossed cables", fourPorts(func(h, i int) cabled { return infiniBand(i, (i+h)%4) }), anyRail, "0-3 1-0 2-1 3-2"},
		{"only link-local ports work", layout(func(h int) []cabled {
			return []cabled{infiniBand(0, h), roce(1, fmt.Sprintf("fe80::%d/64", h), 400, 0)}
		}), anyRail, "1-1"},
	} {
		for _, timeout := range []time.Duration{470 * time.Millisecond, 2 * time.Minute} {
			t.Run(fmt.Sprint(c.name, " ", timeout), func(t *testing.T) {
				onVirtualClock(t, func(t *testing.T) {
					n, o := &rdmatest.Network{NoData: true, Timeout: timeout}, masks(c.preferred, c.preferred)
					o.route = inMemory
					p := newRailPair(t, c.layout.adapters(n, 1), c.layout.adapters(n, 2), o)
					requests, start := p.blocks(128), time.Now()
					p.repeat(requests, 1, 0)
					require.Less(t, time.Since(start), 2*testTimeout)
					p.repeat(requests, 5, time.Second)
					require.ElementsMatch(t, strings.Fields(c.want), p.used())
					require.Empty(t, p.log.String())
				})
			})
		}
	}
}

// A GPU beside port 0 reads from one beside the peer's port 3.
func TestLayoutsWithGPUs(t *testing.T) {
	gputest.Simulated(t)
	for _, c := range []struct {
		name   string
		layout layout
		want   string
	}{
		{"fat tree", fourPorts(func(_, i int) cabled { return infiniBand(i, 0) }), "0-3"},
		{"a subnet for each rail", fourPorts(func(h, i int) cabled { return roce(i, fmt.Sprintf("10.%d.0.%d/24", i, h), 400, 0) }), "0-3"},
		{"a management port", routedRails.and(func(h int) cabled { return roce(4, fmt.Sprintf("172.16.0.%d/24", h), 25, 1) }), "0-3"},
		{"rail-only", railOnly, "3-3"},
		{"two planes", fourPorts(func(_, i int) cabled { return infiniBand(i, i/3) }), "3-3"},
	} {
		t.Run(c.name, func(t *testing.T) {
			m, direct := newGPUMemory(t), new(gpuDirect)
			n := &rdmatest.Network{Timeout: time.Millisecond, GPU: direct.register}
			p := newRailPair(t, c.layout.adapters(n, 1), c.layout.adapters(n, 2), masks(1<<0, 1<<3))
			local, memory := m.tensor(gputest.Open(t, 0), make([]byte, 1<<19)), m.tensor(gputest.Open(t, 1), make([]byte, 1<<19))
			key := p.register(memory)
			require.NoError(t, p.server.options.Rails.Pin(key, true))
			p.pin(local)
			before := direct.byPeermem.Load()
			exchangeGPU(m, p.remote, key, local, memory)
			require.Equal(t, []string{c.want}, p.used())
			require.Equal(t, before, direct.byPeermem.Load(), "a distant port was given GPU memory")
			require.Equal(t, c.want != "0-3", strings.Contains(p.log.String(), "may be slower"), p.log.String())
		})
	}
}

func TestUnreachableRailIsSeldomDialled(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		n, l := &rdmatest.Network{NoData: true, Timeout: 470 * time.Millisecond}, routedRails.and(func(h int) cabled { return infiniBand(4, h) })
		p := newRailPair(t, l.adapters(n, 1), l.adapters(n, 2), railOptions{route: inMemory})
		p.repeat(p.blocks(160), 100, time.Second) // enough for all rails
		p.remote.mu.Lock()
		defer p.remote.mu.Unlock()
		x := p.remote.pool.all[1]
		require.Equal(t, "mlx5_4 -> mlx5_4", x.Name)
		require.InDelta(t, 5, x.failures, 2)
	})
}

func TestRailRecoversFromOneSlowBatch(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		n := &rdmatest.Network{NoData: true, Latency: 10 * time.Microsecond}
		here := simulated(t, n, 1, 4)
		set := func(rate float64) {
			for _, a := range here[1:] {
				a.Set(rdmatest.State{Rate: rate})
			}
		}
		here[0].Set(rdmatest.State{Rate: 50e9})
		p := newRailPair(t, asAdapters(here), asAdapters(simulated(t, n, 2, 4)), railOptions{route: inMemory})
		requests := p.blocks(512)
		set(50e9)
		p.repeat(requests, 2, 0)
		set(5e6)
		p.repeat(requests, 1, 0)
		set(50e9)
		p.repeat(requests, 20, 10*time.Millisecond)
		before, _ := p.carried()
		p.repeat(requests, 4, 0)
		after, _ := p.carried()
		for i := range after {
			require.InEpsilon(t, 32<<20, after[i]-before[i], 0.2, "rail %d", i)
		}
	})
}

func TestConnectionsOfARailComeAndGo(t *testing.T) {
	for _, c := range []struct {
		device, variable string
		want             int
	}{{"mlx5_0", "", 1}, {"mlx5_bond_0", "", 2}, {"mlx5_0", "3", 3}, {"mlx5_bond_0", "1", 1}, {"mlx5_0", "16", 4}} {
		t.Setenv("NCCL_IB_QPS_PER_CONNECTION", c.variable)
		onVirtualClock(t, func(t *testing.T) {
			n, port := &rdmatest.Network{NoData: true}, rdma.Port{Device: c.device, Fabric: rdma.InfiniBand}
			here, there := n.NewAdapter(port), n.NewAdapter(port)
			here.Set(rdmatest.State{Rate: 1e9})
			p := newRailPair(t, []rdma.Adapter{here}, []rdma.Adapter{there}, railOptions{route: inMemory})
			requests := p.blocks(128)
			for range 2 {
				p.repeat(requests, 3, idleAfter/2)
				require.Equal(t, c.want, there.Usage().Conns, "%+v", c)
				time.Sleep(2 * idleAfter)
				require.Zero(t, here.Usage().Conns+there.Usage().Conns)
			}
			require.NotContains(t, p.used(), "tcp")
		})
	}
}

func TestAdjacentRequestsAreMerged(t *testing.T) {
	var b chainBuilder
	for _, r := range []rdma.Request{
		{Local: 0, Remote: 100, Length: 10}, {Local: 10, Remote: 110, Length: 10},
		{Local: 21, Remote: 120, Length: 1}, {Local: 22, Remote: 122, Length: 1},
		{Local: 23, Remote: 123, Length: 1, RemoteKey: 1}, {Local: 24, Remote: 124, Length: 1, RemoteKey: 1, LocalKey: 1},
		{Local: 25, Remote: 125, Length: maxSliceBytes, RemoteKey: 1, LocalKey: 1},
	} {
		b.push(r)
	}
	require.Len(t, b.requests, 6)
	require.Equal(t, rdma.Request{Remote: 100, Length: 20}, b.requests[0])
}
