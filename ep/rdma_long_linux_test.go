package ep

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/rails"
)

// TestRDMASteadyState runs across the guest's first rail, or from this host's first port to itself.
func TestRDMASteadyState(t *testing.T) {
	long.Only(t)
	cfg, err := rails.Config("")
	require.NoError(t, err)
	found, other := rdma.Discover(cfg), 0
	if os.Getenv("SERRY_TEST_RDMA_VM") != "" {
		other = 1
	} else if len(found.Adapters) == 0 || found.Adapters[0].Port().Fabric == rdma.EFA {
		t.Skip("needs InfiniBand or RoCE", found.Absent, found.Problems)
	}
	t.Cleanup(func() { require.Zero(t, rdma.Live()) })
	newHosts(t, found.Adapters[0], found.Adapters[other]).checkSteadyState()
}
