package rma

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/devicetest"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/rails"
)

// TestRDMAConformance runs across the guest's first rail, or from this host's first port to itself.
func TestRDMAConformance(t *testing.T) {
	long.Only(t)
	cfg, err := rails.Config("")
	require.NoError(t, err)
	cfg.MemoryBytes = 2 << 20 // so that regions have several pieces
	found := rdma.Discover(cfg)
	here, there := 0, 0
	if os.Getenv("SERRY_TEST_RDMA_VM") != "" {
		there = 1
	} else if len(found.Adapters) == 0 {
		t.Skip(found.Absent, found.Problems)
	}
	conformOn(t, found.Adapters[here], found.Adapters[there])
}

// interrupting lists the cases that end a request in mid-flight. The tcp provider lets a write go on after its memory is deregistered,
// and crashes if an endpoint closes during a read.
var interrupting = []string{"NothingLandsAfterRevoke", "NoBytesOfTheNextOwner", "Cut", "Close"}

func TestConformanceOnLibfabric(t *testing.T) {
	long.Only(t)
	found := rdma.Discover(rdma.Config{Provider: "tcp", Devices: "=lo", MemoryBytes: 2 << 20})
	if len(found.Adapters) == 0 {
		t.Skip(found.Absent, found.Problems)
	}
	conformOn(t, found.Adapters[0], found.Adapters[0], interrupting...)
}

func conformOn(t *testing.T, here, there rdma.Adapter, without ...string) {
	for name, pinned := range map[string]bool{"staged": false, "pinned": true} {
		t.Run(name, func(t *testing.T) {
			devicetest.RunQueues(t, func(t *testing.T) devicetest.Target {
				if slices.Contains(without, filepath.Base(t.Name())) {
					t.Skip("the provider cannot stop a request that has begun")
				}
				t.Cleanup(func() { require.Zero(t, rdma.Live()) })
				p := newRailPair(t, []rdma.Adapter{here}, []rdma.Adapter{there}, railOptions{forced: true})
				t.Cleanup(func() {
					_, tcp := p.carried()
					require.Zero(t, tcp, p.log.String())
				})
				return p.conformance(pinned)
			})
		})
	}
}
