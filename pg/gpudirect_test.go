package pg

import (
	"encoding/binary"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/transport/rails"
)

// With real GPUs the ranks use this host's own adapters, and may not fall back to TCP.
func TestGPUCollectivesTakeGPUDirect(t *testing.T) {
	gputest.Use(t)
	const ranks, n = 3, 1 << 19
	var adapter *rdmatest.Adapter
	links := "rdma"
	if !gputest.Real() {
		network := &rdmatest.Network{Timeout: 20 * time.Millisecond, GPU: func(m rdma.GPUMemory) ([]byte, error) { return gputest.Backing(m.Bytes), nil }}
		adapter, links = network.NewAdapter(rdma.Port{Device: "sim0", Number: 1, Fabric: rdma.InfiniBand, Gbps: 400}), "auto"
		rdmatest.Install(t, &rails.Discover, adapter)
		t.Cleanup(func() { require.Equal(t, rdmatest.Usage{Bytes: adapter.Usage().Bytes}, adapter.Usage()) })
	} else if len(rails.Discover(rdma.Config{}).Adapters) == 0 {
		t.Skip("this host has no usable RDMA port")
	}
	filled := func(v float32) []byte {
		b, _ := binary.Append(nil, binary.LittleEndian, v)
		return slices.Repeat(b, n)
	}
	var in, out [ranks][]byte
	for r := range ranks {
		d := gputest.Open(t, r)
		in[r], out[r] = gputest.Upload(t, d, filled(float32(r+1))), gputest.Alloc(t, d, 4*n)
	}
	ctx := gpu.WithStream(within(t, 3*time.Minute), 0)
	ws, err := joinOnOwnHosts(t, links, links, links)
	require.NoError(t, err)
	sum := func(ws []*World, want float32) {
		before, sent := gputest.Counts(), 0
		if adapter != nil {
			sent = adapter.Usage().Bytes
		}
		all(t, ws, func(w *World) error {
			_, err := w.AllReduce(ctx, Buffer{dtype.F32, out[w.Rank()]}, Buffer{dtype.F32, in[w.Rank()]}, Sum)
			return err
		})
		if counts := gputest.Since(before); adapter != nil {
			require.Zero(t, counts.HostBytes+counts.PeerBytes)
			require.NotZero(t, counts.Flushes)
			require.GreaterOrEqual(t, adapter.Usage().Bytes-sent, 2*(len(ws)-1)*4*n)
		}
		for r := range ws {
			require.NoError(t, gpuHolds(out[r], filled(want)), "rank %d", r)
		}
	}
	sum(ws, 6)
	require.NoError(t, ws[2].Close())
	sum(ws[:2], 3)
}
