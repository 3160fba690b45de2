package doctor

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/hardware"
	"github.com/serry-project/serry/internal/hardware/hardwaretest"
	"github.com/serry-project/serry/internal/hardware/sysfs"
	"github.com/serry-project/serry/internal/transport/rails"
)

func TestExaminePCIe(t *testing.T) {
	tree := hardwaretest.EightGPUs(t)
	gpus := []hardware.GPU{{PCI: sysfs.Position(hardwaretest.GPUAddress(0))}, {Index: 4, PCI: sysfs.Position(hardwaretest.GPUAddress(4))}}
	examine := func() checks.PCIe { return examinePCIe(sysfs.Host(), gpus, []string{"mlx5_1"}) }
	require.Equal(t, checks.PCIe{Level: "pxb", FarGPUs: []string{"4"}, ACSUnknown: true}, examine())

	// Each port has the capability AER, and then ACS.
	configure := func(port string, control byte) {
		config := make([]byte, 4096)
		copy(config[0x100:], []byte{0x01, 0, 0x81, 0x14})
		copy(config[0x148:], []byte{0x0d, 0, 0x01, 0, 0x7f, 0, control, 0})
		tree.Write("sys/bus/pci/devices/"+port+"/config", string(config))
	}
	nic, _ := sysfs.Host().NIC("mlx5_1")
	for _, end := range []hardware.PCI{gpus[0].PCI, gpus[1].PCI, nic.PCI} {
		for _, port := range end.Bridges {
			configure(port, 0)
		}
	}
	tree.Write("sys/bus/pci/devices/"+nic.PCI.Address+"/iommu_group/type", "identity")
	require.Equal(t, checks.PCIe{Level: "pxb", FarGPUs: []string{"4"}}, examine())

	t.Setenv("NCCL_NET_GDR_LEVEL", "SYS")
	configure(nic.PCI.Bridges[2], 0x1d)
	tree.Write("sys/bus/pci/devices/"+nic.PCI.Address+"/iommu_group/type", "DMA-FQ")
	require.Equal(t, checks.PCIe{Level: "sys", Translated: true, Redirecting: nic.PCI.Bridges[2:3]}, examine())
}

func TestGraceUsesGPUDirect(t *testing.T) {
	hardwaretest.Grace(t)
	examine := func(devices ...string) checks.PCIe { return examinePCIe(sysfs.Host(), sysfs.GPUs(), devices) }
	p := examine("mlx5_0", "mlx5_2")
	require.Equal(t, checks.PCIe{Level: "phb", Grace: true, Translated: true}, p)
	findings := checks.Run(checks.Facts{RDMA: checks.RDMA{GPUs: 4, Ports: make([]checks.Port, 1), PCIe: p}})
	require.Contains(t, fmt.Sprint(findings), "{iommu ok the SMMU translates")
	require.Equal(t, []string{"2", "3"}, examine("mlx5_0").FarGPUs, "the ports of the other CPU are too far")

	for name, value := range map[string]string{"NCCL_NET_GDR_C2C": "0", "SERRY_RDMA_GDR_LEVEL": "pxb"} {
		t.Run(name, func(t *testing.T) {
			t.Setenv(name, value)
			require.Len(t, examine("mlx5_0", "mlx5_2").FarGPUs, 4)
		})
	}
}

func TestPathsWithGPUMemory(t *testing.T) {
	gputest.Simulated(t)
	network := &rdmatest.Network{Timeout: time.Minute, GPU: func(m rdma.GPUMemory) ([]byte, error) { return gputest.Backing(m.Bytes), nil }}
	adapter := network.NewAdapter(rdma.Port{Device: "sim0", Number: 1, Fabric: rdma.EFA})
	rdmatest.Install(t, &rails.Discover, adapter)
	listener, err := Listen(t.Context(), "127.0.0.1:0", "")
	require.NoError(t, err)
	defer listener.Close()
	h := &Host{ports: []rdma.Port{adapter.Port()}, Facts: checks.Facts{CUDA: checks.CUDA{GPUs: make([]checks.GPU, 1)}}}
	for want, state := range map[string]rdmatest.State{
		`^ok GPU 0: verified; reads at .* over rdma sim0 -> sim0 \(100%\)$`: {},
		"^failure GPU 0: .*sim0 -> sim0 connects, but fails its requests":   {CallsCUDA: true},
	} {
		adapter.Set(state)
		var got string
		h.testGPUs(t.Context(), listener.Addr(), time.Minute, func(f checks.Finding) { got += fmt.Sprint(f.Level, " ", f.Detail) })
		require.Regexp(t, want, got)
	}
}
