package rails

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
)

// withVariables leaves only the given RDMA variables in the environment.
func withVariables(t *testing.T, assignments string) {
	for _, kv := range os.Environ() {
		if name, _, _ := strings.Cut(kv, "="); strings.HasPrefix(name, "SERRY_RDMA_") || strings.HasPrefix(name, "MC_") || strings.HasPrefix(name, "NCCL_IB_") {
			t.Setenv(name, "")
		}
	}
	for kv := range strings.FieldsSeq(assignments) {
		name, value, _ := strings.Cut(kv, "=")
		t.Setenv(name, value)
	}
}

func TestConfigDevices(t *testing.T) {
	for _, c := range []struct{ variables, argument, devices, off string }{
		{},
		{variables: "NCCL_IB_HCA=^=mlx5_1:2", devices: "^=mlx5_1:2"},
		{variables: "NCCL_IB_HCA=mlx5 MC_TE_FILTERS=a,b MC_TE_FILTERS_EXCLUDE=a", devices: "=a,b"},
		{variables: "NCCL_IB_HCA=mlx5 MC_TE_FILTERS_EXCLUDE=a", devices: "=^a"},
		{variables: "SERRY_RDMA_DEVICES=rxe MC_TE_FILTERS=a MC_TE_FILTERS_EXCLUDE=b NCCL_IB_DISABLE=1", devices: "rxe"},
		{variables: "SERRY_RDMA_DEVICES=all NCCL_IB_DISABLE=1"},
		{variables: "SERRY_RDMA_DEVICES=none NCCL_IB_DISABLE=1", argument: " mlx5_1 ", devices: "=mlx5_1"},
		{variables: "NCCL_IB_HCA=mlx5 NCCL_IB_DISABLE=1", off: "NCCL_IB_DISABLE is set"},
		{variables: "NCCL_IB_HCA=mlx5 NCCL_IB_DISABLE=0", devices: "mlx5"},
		{variables: "SERRY_RDMA_DEVICES=None", off: "SERRY_RDMA_DEVICES is None"},
		{argument: "none", off: "the device list is none"},
	} {
		withVariables(t, c.variables)
		cfg, err := Config(c.argument)
		require.NoError(t, err, c)
		require.Equal(t, c.devices, cfg.Devices, c)
		require.Equal(t, c.off, cfg.Off, c)
	}
}

func TestConfigValues(t *testing.T) {
	withVariables(t, "NCCL_IB_GID_INDEX=-1 MC_IB_TC=-1 MC_IB_SL=-1")
	cfg, err := Config("")
	require.NoError(t, err)
	require.Equal(t, rdma.Config{MTU: 4096, Timeout: 14}, cfg)

	withVariables(t, "NCCL_IB_GID_INDEX=3 MC_GID_INDEX=0 NCCL_IB_TC=106 NCCL_IB_SL=5 NCCL_IB_TIMEOUT=15 MC_IB_PORT=2 MC_MTU=1024 "+
		"MC_PKEY_INDEX=1 MC_MAX_MR_SIZE=1099511627776 MC_IB_PCI_RELAXED_ORDERING=0 SERRY_RDMA_PROVIDER=tcp")
	cfg, err = Config("")
	require.NoError(t, err)
	require.Equal(t, rdma.Config{Port: 2, GIDIndex: new(0), MTU: 1024, TrafficClass: 106, ServiceLevel: 5, PKeyIndex: 1, Timeout: 15,
		MemoryBytes: 1 << 40, StrictOrder: true, Provider: "tcp"}, cfg)

	withVariables(t, "NCCL_IB_SL=16 MC_GID_INDEX=three")
	cfg, err = Config("")
	require.Equal(t, rdma.Config{MTU: 4096, Timeout: 14}, cfg)
	require.ErrorContains(t, err, `NCCL_IB_SL="16"`)
	require.ErrorContains(t, err, `MC_GID_INDEX="three"`)
}

func TestOnlyAnInheritedTimeoutIsBounded(t *testing.T) {
	t.Setenv("NCCL_IB_TIMEOUT", "22")
	for own, want := range map[string]int{"": 16, "20": 20} {
		t.Setenv("SERRY_RDMA_TIMEOUT", own)
		cfg, err := Config("")
		require.NoError(t, err)
		require.Equal(t, want, cfg.Timeout)
	}
}
