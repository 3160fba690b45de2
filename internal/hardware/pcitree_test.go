package hardware_test

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/hardware"
	"github.com/serry-project/serry/internal/hardware/hardwaretest"
	"github.com/serry-project/serry/internal/hardware/sysfs"
)

const twoSwitches = `<!-- a comment -->
<system version="1">
  <cpu numaid="0" arch="x86_64">
    <pci busid="ffff:ff:01.0"><pci busid="000A:00:00.0"><gpu dev="0"/></pci><pci busid="0101:00:00.0"/></pci>
    <pci busid="ffff:ff:02.0"><pci busid="000B:00:00.0"/><pci busid="0100:00:00.0"/></pci>
  </cpu>
</system>`

func useTree(t *testing.T, tree *hardwaretest.Tree, xml string) {
	tree.Write("topo.xml", xml)
	t.Setenv("NCCL_TOPO_FILE", filepath.Join(tree.Dir, "topo.xml"))
}

// A virtual machine gives each device a host bridge of its own.
func TestNCCLTopologyFileShowsTheSwitches(t *testing.T) {
	tree := hardwaretest.New(t)
	tree.Node(0, "0-7", "10")
	for i := range 2 {
		tree.Device(fmt.Sprintf("pci%04x:00/%04[1]x:00:00.0", 10+i), "0x10de", "0x030200", 0)
		nic := tree.Device(fmt.Sprintf("pci010%d:00/010%[1]d:00:00.0", i), "0x15b3", "0x020700", 0)
		tree.NIC(nic, fmt.Sprint("mlx5_", i), fmt.Sprint("ib", i))
	}
	h := read()
	require.Empty(t, h.Within("pxb", h.GPUs[0].PCI, h.NICNames()))

	useTree(t, tree, twoSwitches)
	h = read()
	require.Equal(t, []string{"mlx5_1"}, h.Within("pxb", h.GPUs[0].PCI, h.NICNames()))
	require.Equal(t, "0 / 1: same PCIe switch", ranking(h, nil)["cuda:1"])

	useTree(t, tree, "<system>")
	_, err := sysfs.PCITree()
	require.ErrorContains(t, err, "NCCL_TOPO_FILE="+tree.Dir)
}

func TestNCCLTopologyFileWithoutGPUsKeepsThemBesideTheirNICs(t *testing.T) {
	tree := hardwaretest.EightGPUs(t)
	nic := read().NICs[2].PCI
	useTree(t, tree, fmt.Sprintf(`<system><cpu numaid="0"><pci busid="%s"><pci busid="%s"/></pci></cpu></system>`, nic.Bridges[3], nic.Address))
	h := read()
	require.Equal(t, "cpu:0", h.NICs[2].PCI.Root)
	for i, g := range h.GPUs {
		require.Equal(t, []string{fmt.Sprint("mlx5_", i)}, h.Within("pix", g.PCI, h.NICNames()))
	}
}

func TestParsePCITreeRefusals(t *testing.T) {
	for text, want := range map[string]string{
		"":                        "want XML",
		`{"cpu:0": [[], []]}`:     "want XML",
		"<graphs/>":               "<system>",
		"<system><cpu/></system>": "no numaid",
		`<system><cpu numaid="0"><pci/></cpu></system>`:                                                                       "no busid",
		`<system><cpu numaid="0">` + strings.Repeat(`<pci busid="a">`, 20) + strings.Repeat("</pci>", 20) + "</cpu></system>": "more than 16 switches",
	} {
		_, err := hardware.ParsePCITree([]byte(text))
		require.ErrorContains(t, err, want)
	}
}

func FuzzParsePCITree(f *testing.F) {
	f.Add([]byte(twoSwitches))
	f.Fuzz(func(t *testing.T, data []byte) {
		tree, _ := hardware.ParsePCITree(data)
		for address, p := range tree {
			require.Equal(t, address, tree.Place(p).Address)
			require.Equal(t, hardware.PIX, hardware.Between(p, p))
		}
	})
}
