package topology

import (
	"encoding/xml"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/hardware/hardwaretest"
)

// textOf returns the text with single spaces between the words of each line.
func textOf(t *testing.T, r *Report) string {
	var b, out strings.Builder
	require.NoError(t, r.WriteText(&b))
	for line := range strings.Lines(b.String()) {
		out.WriteString(strings.Join(strings.Fields(line), " ") + "\n")
	}
	return out.String()
}

// labelsOf returns the texts in the SVG.
func labelsOf(t *testing.T, r *Report) []string {
	var b strings.Builder
	require.NoError(t, r.WriteSVG(&b))
	var svg struct {
		Texts []string `xml:"text"`
	}
	require.NoError(t, xml.Unmarshal([]byte(b.String()), &svg))
	return svg.Texts
}

func TestEightGPUs(t *testing.T) {
	tree := hardwaretest.EightGPUs(t)
	tree.Write("sys/class/infiniband/mlx5_7/ports/1/state", "1: DOWN")
	tree.Write("proc/driver/nvidia/gpus/"+hardwaretest.GPUAddress(1)+"/information", "Model: \t <b>A&B</b>\nGPU UUID: \t GPU-1")
	t.Setenv("SERRY_TOPOLOGY", `{"cuda:0": [["mlx5_3", "mlx5_9"], []]}`)
	r, err := GatherCopy(tree.Dir)
	require.NoError(t, err)
	text := textOf(t, r)
	for _, line := range []string{
		"GPU2 NODE NODE X PXB SYS SYS SYS SYS NODE NODE PIX* PXB SYS SYS SYS SYS 0",
		"cpu:1 SYS SYS SYS SYS NODE NODE NODE NODE SYS SYS SYS SYS NODE* NODE* NODE* NODE 1",
		"mlx5_7 1 0000:d7:00.0 RoCE eth7, DOWN; not used",
		"cuda:0 mlx5_3 set by the topology file",
		"cuda:7 mlx5_6 several PCIe switches, no host bridge",
		`note: the topology file names "mlx5_9", which this host does not have`,
	} {
		require.Contains(t, text, "\n"+line+"\n")
	}
	require.Subset(t, labelsOf(t, r), []string{"<b>A&B</b>, cuda:1", "mlx5_4 mlx5_5 mlx5_6", "same PCIe switch", "pci0000:c0"})
}

func TestHostWithoutDevices(t *testing.T) {
	tree := hardwaretest.New(t)
	_, err := GatherCopy(tree.Dir)
	require.ErrorContains(t, err, "a copy of /sys")
	tree.Node(0, "0-3", "10")
	r, err := GatherCopy(tree.Dir)
	require.NoError(t, err)
	require.Equal(t, "name NUMA PCI address description\ncpu:0 0 - CPUs 0-3, 512 GiB\n\n"+withoutRDMA+"\n", textOf(t, r))
	require.Subset(t, labelsOf(t, r), []string{"CPUs 0-3, 512 GiB", withoutRDMA})
}
