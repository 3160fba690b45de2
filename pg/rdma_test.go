package pg

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/rendezvous"
)

func simulateRDMA(t *testing.T) *rdmatest.Adapter {
	t.Setenv("SERRY_RDMA_QPS", "1") // otherwise a second queue pair is set up whenever work has to wait
	a := (&rdmatest.Network{Timeout: 20 * time.Millisecond}).NewAdapter(rdma.Port{Device: "sim0", Number: 1, Fabric: rdma.InfiniBand, Gbps: 400})
	rdmatest.Install(t, &rails.Discover, a)
	t.Cleanup(func() { require.Equal(t, rdmatest.Usage{Bytes: a.Usage().Bytes}, a.Usage()) })
	return a
}

// joinOnOwnHosts joins a rank for each value of Config.Links.
func joinOnOwnHosts(t *testing.T, links ...string) ([]*World, error) {
	ctx, store := within(t, time.Minute), rendezvous.NewMem()
	var joining errgroup.Group
	ws := make([]*World, len(links))
	for r := range ws {
		e, err := endpoint.Open(ctx, endpoint.Config{SocketDir: t.TempDir()})
		require.NoError(t, err)
		t.Cleanup(func() {
			if ws[r] != nil {
				_ = ws[r].Close()
			}
			_ = e.Close()
		})
		joining.Go(func() (err error) {
			ws[r], err = Join(ctx, Config{Rank: r, Size: len(ws), Store: store, Endpoint: e, Links: links[r], Options: Options{Mode: Continue}})
			return err
		})
	}
	return ws, joining.Wait()
}

func TestLargeDataTakesRDMABetweenHosts(t *testing.T) {
	const n = 1 << 20
	adapter, ctx := simulateRDMA(t), within(t, time.Minute)
	ws, err := joinOnOwnHosts(t, "auto", "auto", "auto")
	require.NoError(t, err)
	sum := func(want float32) func(w *World) error {
		return func(w *World) error {
			b := slices.Repeat([]float32{float32(w.Rank() + 1)}, n)
			_, err := w.AllReduce(ctx, F32(b), F32(b), Sum)
			if err == nil && !slices.Equal(b, slices.Repeat([]float32{want}, n)) {
				t.Errorf("rank %d: the sum is not %v", w.Rank(), want)
			}
			return err
		}
	}
	all(t, ws, sum(6))
	require.GreaterOrEqual(t, adapter.Usage().Bytes, 4*4*n)
	for _, l := range ws[0].Links() {
		require.Equal(t, [2]string{"tcp", "rdma"}, [2]string{l.Link, l.Bulk})
	}

	require.NoError(t, ws[2].Close())
	all(t, ws[:2], sum(3))
	require.Eventually(t, func() bool { return adapter.Usage().Conns == 6 }, time.Minute, time.Millisecond, "both ends of the link, and of one connection for reads in each direction")
}

func TestForcedRDMANeedsItOnAllRanks(t *testing.T) {
	simulateRDMA(t)
	_, err := joinOnOwnHosts(t, "rdma", "tcp")
	require.ErrorContains(t, err, "rank 0 forces RDMA, but rank 1 has no usable RDMA port")
}
