package pg

import (
	"encoding/binary"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/dtype"
	"github.com/serry-project/serry/internal/gpu"
	"github.com/serry-project/serry/internal/gpu/gputest"
	"github.com/serry-project/serry/internal/rails"
)

func TestGPUCollectivesTakeGPUDirect(t *testing.T) {
	gputest.Simulated(t)
	const ranks, n = 3, 1 << 19
	network := &rdmatest.Network{Timeout: 20 * time.Millisecond, GPU: func(m rdma.GPUMemory) ([]byte, error) { return gputest.Backing(m.Bytes), nil }}
	adapter := network.NewAdapter(rdma.Port{Device: "sim0", Number: 1, Fabric: rdma.InfiniBand, Gbps: 400})
	rdmatest.Install(t, &rails.Discover, adapter)
	t.Cleanup(func() { require.Equal(t, rdmatest.Usage{Bytes: adapter.Usage().Bytes}, adapter.Usage()) })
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
	ws, err := joinOnOwnHosts(t, "auto", "auto", "auto")
	require.NoError(t, err)
	sum := func(ws []*World, want float32) {
		before, sent := gputest.Counts(), adapter.Usage().Bytes
		all(t, ws, func(w *World) error {
			_, err := w.AllReduce(ctx, Buffer{dtype.F32, out[w.Rank()]}, Buffer{dtype.F32, in[w.Rank()]}, Sum)
			return err
		})
		counts := gputest.Since(before)
		require.Zero(t, counts.HostBytes+counts.PeerBytes)
		require.NotZero(t, counts.Flushes)
		require.GreaterOrEqual(t, adapter.Usage().Bytes-sent, 2*(len(ws)-1)*4*n)
		for r := range ws {
			require.NoError(t, gpuHolds(out[r], filled(want)), "rank %d", r)
		}
	}
	sum(ws, 6)
	require.NoError(t, ws[2].Close())
	sum(ws[:2], 3)
}
