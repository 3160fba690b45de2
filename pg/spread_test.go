package pg

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCrowded(t *testing.T) {
	require.Empty(t, crowded(nil, []int{0, 1}, 1, 1))
	require.Empty(t, crowded(nil, []int{1, 1}, 0, 1), "of two only one moves")
	require.Equal(t, []int{1}, crowded(nil, []int{1, 1}, 1, 1))
	require.Equal(t, []int{1, 5}, crowded(nil, []int{1, 1, 5}, 1, 1), "not to the core of a third")
	require.Empty(t, crowded(nil, []int{0, 1, 0, 0}, 2, 2))
	require.Equal(t, []int{0}, crowded(nil, []int{0, 1, 0, 0}, 3, 2))
}
