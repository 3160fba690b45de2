package main

import (
	"bytes"
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"github.com/serry-project/serry/collectives/plan"

	"github.com/stretchr/testify/require"
)

func TestPlanAndScaleCommands(t *testing.T) {
	says := func(code int, line string) string {
		var out bytes.Buffer
		require.Equal(t, code, run(strings.Fields(line), &out, &out), "%s: %s", line, &out)
		return out.String()
	}
	var doc struct{ Rows []planned }
	require.NoError(t, json.Unmarshal([]byte(says(0, "plan --ranks 6 --hosts 3 --gbit 0.1 --ops all_gather --bytes 16MiB --json")), &doc))
	require.Equal(t, plan.TwoLevel, doc.Rows[0].ID)
	require.Contains(t, says(0, "plan --hosts 4 --all"), "needs AnyOrder")
	require.Contains(t, says(0, "plan --ranks 1"), "one-shot")
	require.Contains(t, says(0, "plan --list"), "rabenseifner")
	for _, bad := range []string{"--ranks 0", "--hosts 5", "--ops sum", "--bytes much", "--dtype f3", "--plan tree", "--plan ring", "--gbit -1"} {
		require.Contains(t, says(2, "plan "+bad), strings.Fields(bad)[0])
	}
	plot := filepath.Join(t.TempDir(), "scale.svg")
	require.Contains(t, says(0, "sim scale --ranks 2,5 --bytes 8 --plot "+plot), "reduce_scatter")
	require.FileExists(t, plot)
	says(2, "sim scale --ranks 1")
}
