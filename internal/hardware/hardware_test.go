package hardware_test

import (
	"encoding/json"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding/unicode"

	"github.com/serry-project/serry/internal/hardware"
	"github.com/serry-project/serry/internal/hardware/hardwaretest"
	"github.com/serry-project/serry/internal/hardware/sysfs"
)

// ranking returns "preferred / others: reason" for each location, without the prefix of the names.
func ranking(h *hardware.Host, override hardware.Matrix) map[string]string {
	lines := map[string]string{}
	for _, c := range h.Rank(h.NICNames(), override) {
		lists := strings.Join(c.Preferred, " ") + " / " + strings.Join(c.Others, " ")
		lines[c.Location] = strings.ReplaceAll(lists, "mlx5_", "") + ": " + c.Reason
	}
	return lines
}

func read() *hardware.Host {
	h := sysfs.Host()
	h.GPUs = sysfs.GPUs()
	return h
}

func TestEightGPUs(t *testing.T) {
	tree := hardwaretest.EightGPUs(t)
	h := read()
	require.Equal(t, hardware.Node{ID: 1, CPUs: "56-111,168-223", MemoryBytes: 512 << 30, Distances: map[int]int{0: 21, 1: 10}}, h.Nodes[1])
	require.Equal(t, []hardware.Port{{Number: 1, State: "ACTIVE", LinkLayer: "Ethernet", Gbps: 400, Interface: "eth3"}}, h.NICs[3].Ports)
	require.Len(t, h.GPUs, 8)
	require.Len(t, sysfs.Interfaces(), 8)
	var row []hardware.Distance
	for _, nic := range h.NICs {
		row = append(row, hardware.Between(h.GPUs[5].PCI, nic.PCI))
	}
	require.Equal(t, "[SYS SYS SYS SYS PXB PIX NODE NODE]", fmt.Sprint(row))
	require.Equal(t, hardware.PHB, hardware.Between(h.GPUs[0].PCI, sysfs.Position("0000:30:00.0")))

	got := ranking(h, nil)
	require.Len(t, got, 10)
	require.Equal(t, "0 1 2 3 / 4 5 6 7: same NUMA node", got["cpu:0"])
	require.Equal(t, "4 5 6 7 / 0 1 2 3: same NUMA node", got["cpu:1"])
	require.Equal(t, "5 / 4 6 7 0 1 2 3: same PCIe switch", got["cuda:5"])

	tree.Write("sys/class/infiniband/mlx5_5/ports/1/state", "1: DOWN")
	tree.Write("sys/class/infiniband/mlx5_0/ports/1/rate", "25 Gb/sec (1X EDR)")
	got = ranking(read(), nil)
	require.Equal(t, "4 / 6 7 1 2 3 0 5: several PCIe switches, no host bridge; mlx5_5 is down", got["cuda:5"])
	require.Equal(t, "1 2 3 / 4 6 7 0 5: same NUMA node; mlx5_0 is too slow", got["cpu:0"])

	got = ranking(h, hardware.Matrix{"cpu:0": {{"mlx5_7", "gone"}, {"mlx5_6"}}, "cpu:1": {{"gone"}, {"mlx5_2"}}, "*": {{"gone"}, nil}})
	require.Equal(t, "7 / 6 0 1 2 3 4 5: set by the topology file", got["cpu:0"])
	require.Contains(t, got["cpu:1"], "2 / 4 5 6 7 0 1 3: the topology file's second list")
	require.Contains(t, got["cuda:0"], "0 / 1 2 3 4 5 6 7: same PCIe switch; the topology file has no usable device")

	h.GPUs[2].UUID = "GPU-abcdef"
	h.NumberGPUs("6, GPU-abc,-1,3")
	got = ranking(h, nil)
	require.Len(t, got, 4)
	require.Contains(t, got["cuda:0"], "6 /")
	require.Contains(t, got["cuda:1"], "2 /")
}

func TestNodeWithoutNICTakesTheNearest(t *testing.T) {
	tree := hardwaretest.New(t)
	tree.Node(0, "0", "10 12 32")
	tree.Node(2, "1", "12 10 32")
	tree.Node(10, "2", "32 32 10")
	tree.NIC(tree.Device("pci0000:00/0000:00:01.0", "0x15b3", "0x020000", 10), "mlx5_2", "eth0")
	tree.NIC(tree.Device("pci0000:00/0000:00:02.0", "0x15b3", "0x020000", 2), "mlx5_10", "eth1")
	h := read()
	require.Equal(t, []string{"mlx5_2", "mlx5_10"}, h.NICNames())
	require.Equal(t, "10 / 2: on the nearest other NUMA node", ranking(h, nil)["cpu:0"])
	require.Equal(t, hardware.SYS, hardware.Between(h.NICs[0].PCI, h.NICs[1].PCI))
}

func TestHostWithoutNUMAOrDevices(t *testing.T) {
	tree := hardwaretest.New(t)
	require.Equal(t, map[string]string{"cpu:0": " / : no usable RDMA device"}, ranking(read(), nil))
	tree.NIC("sys/devices/virtual", "rxe0", "veth0")
	require.Equal(t, map[string]string{"cpu:0": "rxe0 / : same NUMA node"}, ranking(read(), nil))
}

func TestPagesAreLocated(t *testing.T) {
	b := make([]byte, 1<<20)
	for i := range b {
		b[i] = 1
	}
	nodes := sysfs.NodesOf(b)
	runtime.KeepAlive(b)
	if len(nodes) == 0 {
		t.Skip("move_pages is not available")
	}
	require.Contains(t, sysfs.Host().Nodes[0].Distances, nodes[0])
}

const plain = `{"cpu:0": [["a", "b"], ["c"]], "cuda:1": [["c"], []]}`

func TestParseMatrix(t *testing.T) {
	utf16, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(plain + "\r\n")
	require.NoError(t, err)
	for _, text := range []string{plain, "\ufeff" + plain, utf16, "Local topology: \n" + plain + "\n", `{"name": "x", "priority_matrix": ` + plain + "}",
		`{"CPU: 0": [["a, b"], [" c"]], "gpu:01": [["c"]]}`} {
		m, err := hardware.ParseMatrix([]byte(text))
		require.NoError(t, err, text)
		require.Equal(t, hardware.Matrix{"cpu:0": {{"a", "b"}, {"c"}}, "cuda:1": {{"c"}, {}}}, m, text)
	}
	for text, want := range map[string]string{
		"":                                   "want a JSON object",
		"[" + plain + "]":                    "want a JSON object",
		"{}":                                 "no memory location",
		"{\n\"cpu:0\": [[], []],\n}":         "line 3",
		"{'cpu:0': [[], []]}":                "double quotes",
		`{"cpu0": [[], []]}`:                 `"cpu0" is not a memory location`,
		`{"cpu:0": ["a", "b"]}`:              "cpu:0: want a list",
		`{"cpu:0": [[], [], []]}`:            "cpu:0: want a list",
		`{"cpu:0": [[]], "cpu:0": [[], []]}`: "cpu:0 is listed twice",
		plain + strings.Repeat(" ", 1<<20):   "larger than 1 MiB",
	} {
		_, err := hardware.ParseMatrix([]byte(text))
		require.ErrorContains(t, err, want, "%.50s", text)
	}
}

func FuzzParseMatrix(f *testing.F) {
	f.Add([]byte(plain))
	f.Add([]byte(`x {"priority_matrix": {"*": [null]}}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		m, err := hardware.ParseMatrix(data)
		if err != nil {
			return
		}
		data, err = json.Marshal(m)
		require.NoError(t, err)
		again, err := hardware.ParseMatrix(data)
		require.NoError(t, err)
		require.Equal(t, m, again)
	})
}
