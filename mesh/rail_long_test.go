//go:build linux

package mesh

import (
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/rails"
)

func TestRDMAFramesGoOnOverTCPWhenTheRailIsCut(t *testing.T) {
	long.Only(t)
	if os.Getenv("SERRY_TEST_RDMA_VM") == "" {
		t.Skip("runs only under scripts/rdma-vm.sh")
	}
	t.Cleanup(func() { require.Zero(t, rdma.Live()) })
	x := newTrafficOn(t, "=rxe0", "=rxe1")
	x.failOver(func(cut bool) {
		args := []string{"qdisc", "del", "dev", "veth0", "root"}
		if cut {
			args = []string{"qdisc", "add", "dev", "veth0", "root", "netem", "loss", "100%"}
		}
		out, err := exec.Command("tc", args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
	})
	x.send(4)
	require.NoError(t, x.meshes[0].Close())
	x.handlers[1].wait(t, "died a")
	require.Equal(t, x.sent, x.received[1].Load())
}

// newTrafficOn returns traffic between two meshes that each have their own RDMA devices.
func newTrafficOn(t *testing.T, devices ...string) *traffic {
	discover := rails.Discover
	t.Cleanup(func() { rails.Discover = discover })
	rails.Discover = func(cfg rdma.Config) rdma.Survey {
		cfg.Devices, devices = devices[0], devices[1:]
		return discover(cfg)
	}
	return newTraffic(t, func(c *Config) { c.HeartbeatEvery = 100 * time.Millisecond })
}
