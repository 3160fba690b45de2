package rma

import (
	"bytes"
	"context"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/transport/rails"
)

// newFabric returns two hosts with so many ports of 400 Gb/s. With railOnly, only ports of equal number reach each other.
func newFabric(t *testing.T, fabric rdma.Fabric, ports int, railOnly bool, o railOptions) *cluster {
	c := &cluster{network: &rdmatest.Network{Timeout: 20 * time.Millisecond}}
	for _, list := range []*[]*rdmatest.Adapter{&c.here, &c.there} {
		for i := range ports {
			port := infiniBand(i, 0).Port
			port.Fabric = fabric
			a := c.network.NewAdapter(port)
			state := rdmatest.State{Rate: 50e9}
			if railOnly {
				state.Plane = i
			}
			a.Set(state)
			t.Cleanup(func() { require.Equal(t, rdmatest.Usage{Bytes: a.Usage().Bytes}, a.Usage()) })
			*list = append(*list, a)
		}
	}
	if o.route == nil {
		o.route = inMemory
	}
	c.railPair = newRailPair(t, asAdapters(c.here), asAdapters(c.there), o)
	return c
}

// offer registers and pins memory of the target.
func (c *cluster) offer(b []byte) device.Key {
	key := c.register(b)
	require.NoError(c.t, c.server.options.Rails.Pin(key, true))
	return key
}

// pinnedThere returns the bytes that the target has pinned, without the buffers for test reads.
func (c *cluster) pinnedThere() (bytes int) {
	for _, a := range c.there {
		u := a.Usage()
		bytes += u.Pinned - u.Domains*2*rails.ProbeBytes
	}
	return bytes
}

// onNodes makes memory prefer the first or the last two of four ports, by the parity of its length.
func onNodes(b []byte) uint64 { return 0b11 << (len(b) % 2 * 2) }

func TestEachRegionTakesThePortsThatHaveIt(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		const n = 4 << 20
		c := newFabric(t, rdma.InfiniBand, 4, false, railOptions{prefer: onNodes, preferThere: onNodes})
		near, far, local := random(n), random(n+1), make([]byte, n)
		c.pin(local)
		farKey := c.offer(far)
		require.NoError(t, do(t, c.remote, device.Read, farKey, local))
		require.True(t, bytes.Equal(far[:n], local))
		require.ElementsMatch(t, []string{"0-2", "1-3"}, c.used())
		require.Zero(t, c.there[0].Usage().Domains, "the target's ports were known from the start")

		// This region is registered later, and one batch has small parts of both.
		nearKey := c.offer(near)
		pinned := c.pinnedThere()
		var requests []device.Request
		var want []byte
		for at := 0; at < n; at += n / 64 {
			key, memory := nearKey, near
			if len(requests)%3 == 0 {
				key, memory = farKey, far
			}
			requests = append(requests, device.Request{Key: key, Offset: uint64(at), Local: local[at:][:n/64]}, device.Request{})
			want = append(want, memory[at:][:n/64]...)
		}
		c.repeat(requests, 1, 0)
		require.True(t, bytes.Equal(want, local))
		c.repeat([]device.Request{{Key: nearKey, Local: local}}, 1, 0)
		require.ElementsMatch(t, []string{"0-0", "1-1", "0-2", "1-3"}, c.used())
		require.Equal(t, pinned, c.pinnedThere())
		require.Empty(t, c.log.String())
	})
}

func TestRailOnlyNetworkPinsOnTheFarPorts(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		const n = 4 << 20
		c := newFabric(t, rdma.InfiniBand, 4, true, railOptions{prefer: onNodes, preferThere: onNodes})
		memory, local := random(n+1), make([]byte, n)
		c.pin(local)
		require.NoError(t, do(t, c.remote, device.Read, c.offer(memory), local))
		require.True(t, bytes.Equal(memory[:n], local))
		require.ElementsMatch(t, []string{"0-0", "1-1"}, c.used())
		require.Contains(t, c.log.String(), "may be slower")
	})
}

func TestRegionIsDividedAmongPorts(t *testing.T) {
	const n = 12<<20 + 5
	for _, x := range []struct {
		name     string
		fabric   rdma.Fabric
		railOnly bool
		room     int
		want     []string
	}{
		{"the near ports have room", rdma.InfiniBand, false, 8 << 20, []string{"0-2", "1-3"}},
		{"it needs all ports", rdma.EFA, false, 5 << 20, []string{"0-0", "1-1", "0-2", "1-3"}},
		{"rail-only", rdma.InfiniBand, true, 8 << 20, []string{"2-2", "3-3"}},
	} {
		t.Run(x.name, func(t *testing.T) {
			onVirtualClock(t, func(t *testing.T) {
				c := newFabric(t, x.fabric, 4, x.railOnly, railOptions{prefer: func([]byte) uint64 { return 0b11 }, preferThere: onNodes})
				for i, a := range c.there {
					state := rdmatest.State{Memlock: x.room}
					if x.railOnly {
						state.Plane = i
					}
					a.Set(state)
				}
				memory := make([]byte, n)
				key := c.offer(memory)
				require.Equal(t, n, c.pinnedThere())
				data, back := random(n-7), make([]byte, n-7)
				c.repeat([]device.Request{{Op: device.Write, Key: key, Offset: 7, Local: data}}, 1, 0)
				require.True(t, bytes.Equal(data, memory[7:]))
				c.repeat([]device.Request{{Key: key, Offset: 7, Local: back}}, 1, 0)
				require.True(t, bytes.Equal(data, back))
				require.ElementsMatch(t, x.want, c.used())
				require.Equal(t, n, c.pinnedThere())

				require.ErrorIs(t, do(t, c.remote, device.Read, key, make([]byte, n+1)), device.ErrRange)
				next, err := c.table.Rekey(key)
				require.NoError(t, err)
				require.ErrorIs(t, do(t, c.remote, device.Write, key, data), device.ErrKey)
				c.roundTrip(next, n)
				require.Equal(t, n, c.pinnedThere())
			})
		})
	}
}

func TestStripesOfAFailedPortMoveToOthers(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		const n = 8 << 20
		c := newFabric(t, rdma.InfiniBand, 4, false, railOptions{})
		for _, a := range c.there {
			a.Set(rdmatest.State{Memlock: n - 1})
		}
		key := c.offer(make([]byte, n))
		c.roundTrip(key, n)
		c.there[1].Set(rdmatest.State{Cut: true})
		c.roundTrip(key, n)
		_, tcp := c.carried()
		require.Zero(t, tcp)
	})
}

func TestTransientRegionIsPinnedOnce(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		const shares, n = 8, 900_000 // several slices, and one piece
		c := newFabric(t, rdma.InfiniBand, 4, false, railOptions{})
		memory, local := random(shares*n), make([]byte, shares*n)
		var requests []device.Request
		for at := 0; at < len(memory); at += n {
			key, err := c.table.Register(device.Span{Bytes: memory[at:][:n], Transient: true}, device.RemoteRead)
			require.NoError(t, err)
			requests = append(requests, device.Request{Key: key, Local: local[at:][:n]})
		}
		c.repeat(requests, 1, 0)
		require.True(t, bytes.Equal(memory, local))
		require.Equal(t, len(memory), c.pinnedThere())
		require.Len(t, c.used(), 4)
	})
}

// oldHellos clears the words that the hellos of 0.2.0 lack, in both directions.
type oldHellos struct {
	net.Conn
	sent, received bool
}

func withoutFeatures(b []byte) []byte {
	h, _ := readHello(bytes.NewReader(b))
	h.words = [4]uint64{2: h.words[2]}
	return h.encode()
}

func (c *oldHellos) Write(b []byte) (int, error) {
	if !c.sent {
		c.sent, b = true, withoutFeatures(b)
	}
	return c.Conn.Write(b)
}

func (c *oldHellos) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if !c.received && n == helloBytes {
		c.received = true
		copy(b, withoutFeatures(b))
	}
	return n, err
}

func TestPeerWithoutLayoutsIsServedOnAnyPort(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		c := newFabric(t, rdma.InfiniBand, 4, false, railOptions{prefer: onNodes, preferThere: onNodes, route: func(x *target) Route {
			return Route{Network: []Path{{Dial: func(ctx context.Context) (net.Conn, error) {
				conn, err := inMemory(x).Network[0].Dial(ctx)
				return &oldHellos{Conn: conn}, err
			}}}}
		}})
		c.roundTrip(c.offer(make([]byte, 4<<20+1)), 4<<20)
		require.ElementsMatch(t, []string{"0-0", "1-1"}, c.used())
	})
}
