package doctor

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
)

func TestExamineCUDA(t *testing.T) {
	gputest.Simulated(t)
	want := slices.Repeat([]checks.GPU{{Name: "simulated GPU", Capability: 90, Shares: true, Peers: 7}}, 8)
	t.Setenv("CUDA_DEVICE_MAX_CONNECTIONS", "1")
	require.Equal(t, checks.CUDA{Version: "12.0", GPUs: want, Connections: "1"}, examineCUDA())
	t.Setenv("SERRY_TEST_CUDA_PEER", "0")
	require.Zero(t, examineCUDA().GPUs[3].Peers)
	require.Zero(t, gpu.Devices()[0].Context(), "a context was created")
}
