package rma

import (
	"bytes"
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/devicetest"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/rails"
)

// newOneRail returns two hosts with one simulated port each.
func newOneRail(t *testing.T, fabric rdma.Fabric, o railOptions) *cluster {
	c := &cluster{network: &rdmatest.Network{Timeout: 20 * time.Millisecond}}
	for _, list := range []*[]*rdmatest.Adapter{&c.here, &c.there} {
		a := c.network.NewAdapter(rdma.Port{Device: "sim0", Number: 1, Fabric: fabric})
		t.Cleanup(func() { require.Equal(t, rdmatest.Usage{Bytes: a.Usage().Bytes}, a.Usage()) })
		*list = append(*list, a)
	}
	c.railPair = newRailPair(t, asAdapters(c.here), asAdapters(c.there), o)
	return c
}

func TestConformanceOnSimulatedEFA(t *testing.T) {
	long.Slow(t)
	devicetest.RunQueues(t, func(t *testing.T) devicetest.Target {
		c := newOneRail(t, rdma.EFA, railOptions{forced: true})
		c.here[0].Set(rdmatest.State{Rate: 2e9})
		target := c.conformance(true)
		target.Stall = c.network.Hold
		return target
	})
}

// A read that is cancelled goes on in the adapter. It must reach neither the caller's memory nor the buffer of a later read.
func TestEFAReadOutlastsItsLane(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		const n = 1 << 20
		c := newOneRail(t, rdma.EFA, railOptions{route: inMemory})
		key, local := c.register(bytes.Repeat([]byte{1}, n)), make([]byte, n)
		c.pin(local)
		require.NoError(t, do(t, c.remote, device.Read, key, local[:1]))
		resume, q, before := c.network.Hold(), c.remote.NewQueue(), c.here[0].Usage().Bytes
		q.Post(1, []device.Request{{Key: key, Local: local}})
		synctest.Wait()
		require.NoError(t, q.Drain(t.Context()))
		c.cut()
		synctest.Wait()
		rail := c.set.Rails()[0]
		require.Nil(t, rail.Spare(nil), "the buffer of a pending read is free")
		clear(local)
		resume()
		synctest.Wait()
		require.Greater(t, c.here[0].Usage().Bytes, before, "the read did not go on")
		require.NotContains(t, local, byte(1))
		spare := rail.Spare(nil)
		require.NotNil(t, spare, "the buffer stays in quarantine")
		rail.Put(spare)
	})
}

// A cancelled write goes on in the adapter. The target refuses it by its key, which costs another initiator no more than a new grant.
func TestEFAWriteIsFencedByItsKey(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		c := newOneRail(t, rdma.EFA, railOptions{route: inMemory, forced: true})
		memory := make([]byte, 1000)
		key := c.register(memory)
		otherSet := rails.New([]rdma.Adapter{c.network.NewAdapter(c.here[0].Port())}, true, nil)
		defer otherSet.Close()
		other := NewRemote(inMemory(c.target), Options{Rails: otherSet})
		defer other.Close()
		for _, r := range []*Remote{c.remote, other} {
			require.NoError(t, do(t, r, device.Write, key, make([]byte, 1)))
		}
		c.here[0].Set(rdmatest.State{Rate: 1})
		q := c.remote.NewQueue()
		q.Post(1, []device.Request{{Op: device.Write, Key: key, Local: bytes.Repeat([]byte{1}, len(memory))}})
		synctest.Wait()
		c.here[0].Set(rdmatest.State{}) // for later requests
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.NoError(t, q.Drain(ctx))
		require.NoError(t, do(t, other, device.Write, key, []byte{2}))
		time.Sleep(time.Duration(2*len(memory)) * time.Second)
		require.Equal(t, append([]byte{2}, make([]byte, len(memory)-1)...), memory)
		require.Equal(t, "rdma", other.Caps().Name)
	})
}

// Closing a connection on EFA stops nothing, so a closed server must also end the grants that it has given.
func TestEFAWriteDoesNotLandAfterClose(t *testing.T) {
	onVirtualClock(t, func(t *testing.T) {
		c := newOneRail(t, rdma.EFA, railOptions{route: inMemory, forced: true})
		memory := make([]byte, 1000)
		key := c.register(memory)
		require.NoError(t, do(t, c.remote, device.Write, key, make([]byte, 1)))
		resume := c.network.Hold()
		c.remote.NewQueue().Post(1, []device.Request{{Op: device.Write, Key: key, Local: bytes.Repeat([]byte{1}, len(memory))}})
		synctest.Wait()
		c.server.Close()
		resume()
		time.Sleep(time.Second)
		require.NotContains(t, memory, byte(1))
	})
}

func TestForcedRailThatFailsEveryRequestIsAnError(t *testing.T) {
	gputest.Simulated(t)
	for _, forced := range []bool{false, true} {
		m := newGPUMemory(t)
		c := newOneRail(t, rdma.EFA, railOptions{forced: forced})
		c.network.GPU = new(gpuDirect).register
		c.here[0].Set(rdmatest.State{CallsCUDA: true})
		key, local := c.register(random(1000)), m.shared(gputest.Open(t, 0), make([]byte, 1000))
		c.roundTrip(key, 1000)
		err := do(t, c.remote, device.Read, key, local)
		if _, tcp := c.carried(); forced {
			require.ErrorContains(t, err, "sim0 -> sim0 connects, but fails its requests: cannot post a request: Invalid argument (RDMA is forced")
			require.Zero(t, tcp)
			c.roundTrip(key, 1000)
		} else {
			require.NoError(t, err)
			require.NotZero(t, tcp)
			require.Contains(t, c.log.String(), "using TCP")
		}
	}
}

func TestRekeyKeepsTheRegistrations(t *testing.T) {
	for _, fabric := range []rdma.Fabric{rdma.InfiniBand, rdma.EFA} {
		onVirtualClock(t, func(t *testing.T) {
			c := newOneRail(t, fabric, railOptions{route: inMemory, forced: true})
			memory := make([]byte, 4<<20)
			old := c.register(memory)
			require.NoError(t, c.server.options.Rails.Pin(old, true))
			require.NoError(t, do(t, c.remote, device.Write, old, make([]byte, 1)))
			resume, q, before := c.network.Hold(), c.remote.NewQueue(), c.there[0].Usage().Registrations
			q.Post(1, []device.Request{{Op: device.Write, Key: old, Local: []byte{1}}})
			synctest.Wait()
			next, err := c.table.Rekey(old)
			require.NoError(t, err)
			if fabric == rdma.EFA {
				before-- // the piece that was granted
			}
			require.Equal(t, before, c.there[0].Usage().Registrations)
			resume()
			require.ErrorIs(t, await(t, q), device.ErrKey)
			require.Zero(t, memory[0])
			c.roundTrip(next, len(memory))
			c.table.Revoke(next)
			require.Equal(t, 1, c.there[0].Usage().Registrations, "only the probe stays")
			_, err = c.table.Rekey(next)
			require.ErrorIs(t, err, device.ErrKey)
		})
	}
}
