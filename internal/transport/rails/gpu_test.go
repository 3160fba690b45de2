package rails

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu/gputest"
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

func TestGPUDirectEndsAtTheLevel(t *testing.T) {
	gputest.Simulated(t)
	hardwaretest.EightGPUs(t)
	for level, want := range map[string]uint64{"": 0b10011, "LOC": 0, "0": 0, "PIX": 0b10001, "2": 0b10011, "PHB": 0b10111, "SYS": 0b11111, "5": 0b11111, "far": 0b10011} {
		t.Setenv("NCCL_NET_GDR_LEVEL", level)
		p, err := NewPreference([]string{"mlx5_0", "mlx5_1", "mlx5_2", "mlx5_4", "software"})
		require.NoError(t, err)
		d := gputest.Fresh(t, 0)
		d.PCI = hardwaretest.GPUAddress(0)
		require.Equal(t, want, p.Direct(d), level)
	}
}
