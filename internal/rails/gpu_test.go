package rails

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/gpu/gputest"
	"github.com/serry-project/serry/internal/hardware/hardwaretest"
)

func TestGPUPrefersTheNearestNIC(t *testing.T) {
	gputest.Simulated(t)
	hardwaretest.EightGPUs(t)
	p, err := NewPreference([]string{"mlx5_7", "mlx5_1", "mlx5_0", "mlx5_4"})
	require.NoError(t, err)
	for position, want := range map[int]uint64{0: 0b0100, 1: 0b0010, 7: 0b0001} {
		d := gputest.Fresh(t, 2) // its ordinal says nothing about its position
		d.PCI = hardwaretest.GPUAddress(position)
		require.Equal(t, want, p.For(gputest.Alloc(t, d, 1)), position)
	}
}
