package rma

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/devicetest"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
)

// newFarGPUs returns two hosts whose ports are too far from all GPUs, and checks at the end that none was given GPU memory.
func newFarGPUs(t *testing.T, fabric rdma.Fabric) *cluster {
	c, kernel := newOneRail(t, fabric, railOptions{forced: true}), new(gpuDirect)
	c.network.GPU = kernel.register
	none, log := func(*gpu.Device) uint64 { return 0 }, slog.New(slog.NewTextHandler(&c.log, nil))
	c.set.LimitGPUDirect(none, log)
	c.server.options.Rails.LimitGPUDirect(none, log)
	t.Cleanup(func() { require.Zero(t, kernel.byPeermem.Load()+kernel.byDMABuf.Load()) })
	return c
}

func TestFarGPUsAreStagedThroughTheHost(t *testing.T) {
	gputest.Simulated(t)
	const n = 9<<20 + 5 // more than all bounce buffers
	for _, fabric := range []rdma.Fabric{rdma.InfiniBand, rdma.EFA} {
		here, there := gputest.Fresh(t, 0), gputest.Fresh(t, 1)
		m := newGPUMemory(t)
		c := newFarGPUs(t, fabric)
		local, memory := m.tensor(here, make([]byte, n)), m.tensor(there, make([]byte, n))
		key := c.register(memory)
		require.NoError(t, c.server.options.Rails.Pin(key, true))
		c.pin(local)
		read, write := exchangeGPU(m, c.remote, key, local, memory)
		_, tcp := c.carried()
		require.Equal(t, [3]int64{2 * n, 2 * n, 0}, [3]int64{read.HostBytes, write.HostBytes, int64(tcp)})
		require.Equal(t, 2, strings.Count(c.log.String(), "too far from a GPU"), "once for each GPU: %s", c.log.String())
		c.table.Revoke(key)
		require.ErrorIs(t, do(t, c.remote, device.Read, key, local), device.ErrKey)
		require.ErrorIs(t, do(t, c.remote, device.Write, key, local), device.ErrKey)
	}
}

func TestConformanceThroughBounceBuffers(t *testing.T) {
	long.Slow(t)
	gputest.Simulated(t)
	devicetest.RunQueues(t, func(t *testing.T) devicetest.Target {
		m := newGPUMemory(t)
		c := newFarGPUs(t, rdma.InfiniBand)
		c.here[0].Set(rdmatest.State{Rate: 2e9})
		target := c.conformance(false)
		target.Stall = c.network.Hold
		return m.place(target, "host", "tensor")
	})
}
