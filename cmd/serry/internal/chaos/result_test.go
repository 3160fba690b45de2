package chaos

import (
	"bytes"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestColumns: a fault that takes nobody's time does not push the rows below it out of their columns.
func TestColumns(t *testing.T) {
	r := Result{Ranks: 4, Hosts: 1, Resume: Millis{Count: 30}, ByPoint: map[string]Point{
		"agent.commit": {10, Millis{Count: 10, P50: 1, P99: 2, Max: 3}}, "pause": {Faults: 7}, "random": {20, Millis{Count: 20, P50: 4, P99: 5, Max: 6}},
	}}
	var out bytes.Buffer
	r.Print(&out)
	lines := strings.Split(out.String(), "\n")
	require.Contains(t, lines[0], "4 ranks on 1 host,")
	require.Equal(t, strings.Index(lines[1], "p99"), strings.Index(lines[2], "2.0"))
	require.Equal(t, strings.Index(lines[1], "p99"), strings.Index(lines[4], "5.0"), out.String())
}
