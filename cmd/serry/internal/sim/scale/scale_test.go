package scale

import (
	"testing"

	"github.com/serry-project/serry/collectives/plan"

	"github.com/stretchr/testify/require"
)

func TestNearTheBounds(t *testing.T) {
	costs := plan.Costs{Copy: 0.03, Reduce: 0.03, Latency: 2000, Message: 5000, Byte: 0.25}
	for _, ranks := range []int{2, 21, 64} {
		rows, err := Measure(t.Context(), costs, ranks, []int{8, 256 << 10})
		require.NoError(t, err)
		require.Len(t, rows, 11)
		for _, r := range rows {
			require.Greater(t, r.Ratio(), 0.6, "%+v", r) // the bound lets no latency overlap with sending
			if r.Bytes == 8 && (ranks == 2 || r.Op == "barrier" || r.Op == "all_reduce" || r.Op == "all_gather") {
				require.Less(t, r.Ratio(), 1.1, "%+v", r)
				require.Equal(t, r.Rounds, r.Messages, "%+v", r)
			} else if r.Bytes == 8 && ranks != 21 {
				require.Equal(t, 2*r.Rounds, r.Messages, "%+v", r) // half are the completion hop
			}
		}
	}
}
