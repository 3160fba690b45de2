//go:build linux

package endpoint_test

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/hardware/sysfs"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/rails"
)

// The same between two hosts, where the subject misses the default timeout.
func TestEvictionLeavesTheOtherUsersAcrossHosts(t *testing.T) {
	long.Only(t)
	hosts := harness.Hosts(t, 2)
	scene{
		subject: []harness.Option{hosts[0].In()}, others: []harness.Option{hosts[1].In()},
		othersIP: hosts[1].IP, link: "tcp", late: true,
	}.run(t)
}

// The same over RDMA, where the subject is stopped, evicted and continued.
func TestRDMAEvictionLeavesTheOtherUsers(t *testing.T) {
	long.Only(t)
	set, err := rails.Open("rdma", "", slog.New(slog.DiscardHandler))
	set.Close()
	if err != nil {
		t.Skip(err)
	}
	t.Setenv("SERRY_LINKS", "rdma")
	before, _ := sysfs.ReceivedPackets()
	scene{othersIP: "127.0.0.1", link: "tcp", stopped: true}.run(t)
	if after, counted := sysfs.ReceivedPackets(); counted {
		require.Greater(t, after-before, uint64(30*len(pattern)/4096))
	}
}
