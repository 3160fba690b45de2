package owner

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSizeMustFitTheHostAndTheCgroup(t *testing.T) {
	const gib = 1 << 30
	require.NoError(t, checkSize(gib, 0, 0))
	require.NoError(t, checkSize(gib, 8*gib, 2*gib))
	require.ErrorContains(t, checkSize(4*gib, 8*gib, 2*gib), "the cgroup of this process")
	require.ErrorContains(t, checkSize(9*gib, 8*gib, 0), "may use only")
}
