package doctor

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/transfer"
)

func TestDefaultPathWarnsOfTCPBesideRDMA(t *testing.T) {
	ports := []rdma.Port{{Device: "a"}}
	o := outcome{gbps: 12, timed: []transfer.PathStatus{{Name: "host:1"}, {Name: "a -> b", Transport: "rdma", Read: 3}}}
	require.Equal(t, checks.Finding{Check: "default path", Level: checks.OK, Detail: "reads of host memory at 12.00 Gb/s over rdma a -> b (100%)"}, o.ofDefaults(ports, "fix"))
	o.timed[0].Transport, o.timed[0].Read = "tcp", 1
	require.Equal(t, checks.Warning, o.ofDefaults(ports, "fix").Level)
	require.Contains(t, o.ofDefaults(ports, "fix").Detail, "tcp host:1 (25%)")
	require.Equal(t, checks.OK, o.ofDefaults(nil, "fix").Level)
}
