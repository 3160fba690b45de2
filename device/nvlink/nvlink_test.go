package nvlink

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/hardware"
)

func TestDirect(t *testing.T) {
	uuid := func(i byte) [16]byte { return [16]byte{0xab, 4: 0xcd, 15: i} }
	gpus := []hardware.GPU{
		{UUID: "GPU-ab000000-cd00-0000-0000-000000000000", PCI: hardware.PCI{Address: "a", Root: "0", Node: 0}, NVLinks: map[string]int{"d": 4}},
		{UUID: "GPU-ab000000-cd00-0000-0000-000000000001", PCI: hardware.PCI{Address: "b", Root: "1", Node: 0}},
		{UUID: "GPU-ab000000-cd00-0000-0000-000000000002", PCI: hardware.PCI{Address: "c", Root: "2", Node: 1}},
		{UUID: "GPU-ab000000-cd00-0000-0000-000000000003", PCI: hardware.PCI{Address: "d", Root: "3", Node: 1}},
	}
	require.NoError(t, direct(gpus, uuid(0), uuid(1)), "PCIe within a node")
	require.ErrorContains(t, direct(gpus, uuid(0), uuid(2)), "a and c are on different NUMA nodes")
	require.NoError(t, direct(gpus, uuid(0), uuid(3)), "NVLink between nodes")
	require.NoError(t, direct(gpus, uuid(0), uuid(9)), "the driver decides for a GPU that NVML does not list")
	gpus[0].SwitchLinks, gpus[2].SwitchLinks = 12, 12
	require.NoError(t, direct(gpus, uuid(0), uuid(2)), "NVSwitch")
}
