package telemetry

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/mesh"
)

func TestFramesOnARailCountAsRDMA(t *testing.T) {
	links := map[string]traffic{}
	addStatus(links, mesh.PeerStatus{Link: "tcp", In: 1, Out: 2})
	require.Equal(t, map[string]traffic{"tcp": {in: 1, out: 2}}, links)
	addStatus(links, mesh.PeerStatus{Link: "tcp", In: 110, Out: 220, RDMAIn: 100, RDMAOut: 200, Reconnects: 1})
	require.Equal(t, map[string]traffic{"tcp": {11, 22, 1}, "rdma": {in: 100, out: 200}}, links)
}
