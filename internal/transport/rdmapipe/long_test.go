//go:build linux

package rdmapipe

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/rails"
)

// TestRDMAConformance runs across the guest's first rail, or from this host's first port to itself.
func TestRDMAConformance(t *testing.T) {
	long.Only(t)
	cfg, err := rails.Config("")
	require.NoError(t, err)
	found := rdma.Discover(cfg)
	other := 0
	if os.Getenv("SERRY_TEST_RDMA_VM") != "" {
		other = 1
	} else if len(found.Adapters) == 0 || found.Adapters[0].Port().Fabric == rdma.EFA {
		t.Skip("needs InfiniBand or RoCE", found.Absent, found.Problems)
	}
	conform(t, func(t *testing.T) (here, there rdma.Messenger) {
		t.Cleanup(func() { require.Zero(t, rdma.Live()) })
		return found.Adapters[0].(rdma.Messenger), found.Adapters[other].(rdma.Messenger)
	})
}
