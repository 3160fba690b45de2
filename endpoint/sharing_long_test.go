//go:build linux && long

package endpoint_test

import (
	"testing"

	"github.com/serry-project/serry/internal/harness"
)

// The same between two hosts, where the subject misses the default timeout.
func TestEvictionLeavesTheOtherUsersAcrossHosts(t *testing.T) {
	hosts := harness.Hosts(t, 2)
	scene{
		subject: []harness.Option{hosts[0].In()}, others: []harness.Option{hosts[1].In()},
		othersIP: hosts[1].IP, link: "tcp", late: true,
	}.run(t)
}
