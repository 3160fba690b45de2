package ep

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/epport"
)

func TestOneBusySourceIsNoHotExpert(t *testing.T) {
	busiest := func(counts []int32, sent ...int) int {
		in := inbound{b: &Buffer{}, counts: counts}
		in.b.residents = []int{10, 11, 12, 13}
		for _, n := range sent {
			in.sources = append(in.sources, source{entries: interval{len(in.entries), len(in.entries) + n}})
			in.entries = append(in.entries, make([]entry, n)...)
		}
		return in.busiestExpert()
	}
	require.Equal(t, epport.OneSource, busiest([]int32{24, 30, 22, 24}, 2, 95, 3))
	require.Equal(t, 11, busiest([]int32{10, 70, 10, 10}, 2, 95, 3), "its tokens do have a hot expert")
	require.Equal(t, 11, busiest([]int32{24, 30, 22, 24}, 30, 40, 30))
	require.Equal(t, -1, busiest(nil, 0, 0))
}
