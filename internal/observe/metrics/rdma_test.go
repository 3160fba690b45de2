package metrics

import (
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/hardware/hardwaretest"
)

func TestCountersOfRDMAPorts(t *testing.T) {
	tree := hardwaretest.New(t)
	tree.NIC("sys/devices/virtual", "rxe0", "veth0")
	tree.NIC("sys/devices/virtual", "mlx5_0", "eth0")
	for file, line := range map[string]string{
		"rxe0/ports/1/hw_counters/sent_pkts":       "17", // Soft-RoCE has no counters directory
		"rxe0/ports/1/hw_counters/lifespan":        "10",
		"mlx5_0/ports/1/counters/port_xmit_data":   "5",
		"mlx5_0/ports/1/counters/link_downed":      "1",
		"mlx5_0/ports/1/hw_counters/link_downed":   "1",
		"mlx5_0/ports/1/hw_counters/out_of_buffer": "3",
		"mlx5_0/ports/1/state":                     "1: DOWN",
	} {
		tree.Write("sys/class/infiniband/"+file, line)
	}
	w := httptest.NewRecorder()
	New(func() Snapshot { return Snapshot{} }).Handler().ServeHTTP(w, httptest.NewRequest("GET", "/metrics", nil))
	for _, line := range []string{
		`serry_rdma_port_counter_total{counter="sent_pkts",device="rxe0",port="1"} 17`,
		`serry_rdma_port_counter_total{counter="port_xmit_data",device="mlx5_0",port="1"} 5`,
		`serry_rdma_port_counter_total{counter="out_of_buffer",device="mlx5_0",port="1"} 3`,
		`serry_rdma_port_active{device="mlx5_0",port="1"} 0`,
		`serry_rdma_port_active{device="rxe0",port="1"} 1`,
	} {
		require.Contains(t, w.Body.String(), line+"\n")
	}
	require.NotContains(t, w.Body.String(), "lifespan")
}
