package main

import (
	"bytes"
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/topology"
	"github.com/serry-project/serry/internal/hardware"
	"github.com/serry-project/serry/internal/hardware/hardwaretest"
)

// printed runs the command in this process, and returns its stdout, or its stderr if that is empty.
func printed(t *testing.T, code int, argv ...string) string {
	t.Helper()
	var out, errs bytes.Buffer
	require.Equal(t, code, run(argv, &out, &errs), "%s%s", &out, &errs)
	if out.Len() == 0 {
		return errs.String()
	}
	return out.String()
}

func TestTopo(t *testing.T) {
	require.Contains(t, printed(t, 0, "topo", "-m", "--devices", "none"), "over TCP between hosts")
	require.Contains(t, printed(t, 0, "topo", "--svg"), "</svg>")
	require.Contains(t, printed(t, exitUsage, "topo", "--svg", "--json"), "json svg")

	dir := hardwaretest.EightGPUs(t).Dir
	var report topology.Report
	require.NoError(t, json.Unmarshal([]byte(printed(t, 0, "topo", "--json", "--root", dir)), &report))
	require.Len(t, report.Matrix.Rows, 18)
	require.Equal(t, []string{"mlx5_7"}, report.Choices[9].Preferred)

	saved := printed(t, 0, "topo", "--mooncake", "--root", dir)
	matrix, err := hardware.ParseMatrix([]byte(saved))
	require.NoError(t, err)
	require.Equal(t, hardware.MatrixOf(report.Choices), matrix)
	t.Setenv("SERRY_TOPOLOGY", saved)
	require.Contains(t, printed(t, 0, "topo", "--root", dir), "set by the topology file")
	t.Setenv("SERRY_TOPOLOGY", saved[:20])
	require.Contains(t, printed(t, exitFailed, "topo", "--root", dir), "topology file SERRY_TOPOLOGY: line 3")
}
