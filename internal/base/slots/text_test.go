package slots

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRanks(t *testing.T) {
	require.Equal(t, "ranks 0-3,5,7-8", Ranks([]int{0, 1, 2, 3, 5, 7, 8}))
	require.Equal(t, "rank 5", Ranks([]int{5}))
	require.Empty(t, List(nil))
}
