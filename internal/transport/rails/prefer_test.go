package rails

import (
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/hardware/hardwaretest"
)

func TestPreferenceFollowsTheNUMANode(t *testing.T) {
	hardwaretest.EightGPUs(t)
	p, err := NewPreference([]string{"mlx5_7", "mlx5_0", "mlx5_0", "mlx5_4"})
	require.NoError(t, err)
	require.EqualValues(t, 0b0110, p.forNodes([]int{0}))
	require.EqualValues(t, 0b1001, p.forNodes([]int{1}))
	require.EqualValues(t, 0b1111, p.forNodes([]int{0, 1}), "an interleaved buffer")
	require.EqualValues(t, 0b1111, p.forNodes([]int{-1}))
	require.NotZero(t, p.For(nil))
	require.NotZero(t, p.For(make([]byte, 1)))

	p, err = NewPreference(slices.Repeat([]string{"not in sysfs"}, 64))
	require.NoError(t, err)
	require.Equal(t, ^uint64(0), p.For(nil))
	_, err = NewPreference(make([]string, 65))
	require.ErrorContains(t, err, "SERRY_RDMA_DEVICES")
}

func TestPreferenceHonoursTheTopologyFile(t *testing.T) {
	tree := hardwaretest.EightGPUs(t)
	tree.Write("topo.json", `{"cpu:0": [["mlx5_4"], ["mlx5_0"]]}`)
	t.Setenv("MC_CUSTOM_TOPO_JSON", filepath.Join(tree.Dir, "topo.json"))
	devices := []string{"mlx5_0", "mlx5_4", "mlx5_5"}
	p, err := NewPreference(devices)
	require.NoError(t, err)
	require.EqualValues(t, 0b010, p.forNodes([]int{0}))
	require.EqualValues(t, 0b110, p.forNodes([]int{1}), "a location that the file leaves out")

	for value, want := range map[string]string{
		`{"*": [["ib0"], []]}`:             `SERRY_TOPOLOGY: it names "ib0", but this host has mlx5_0, mlx5_1`,
		filepath.Join(tree.Dir, "no.json"): "no.json: no such file",
		tree.Dir:                           "not a regular file",
	} {
		t.Setenv("SERRY_TOPOLOGY", value)
		_, err = NewPreference(devices)
		require.ErrorContains(t, err, want)
	}
}
