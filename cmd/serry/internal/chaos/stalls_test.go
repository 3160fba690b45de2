package chaos

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestStalls(t *testing.T) {
	s := stalls{all: [][2]int64{{50, 60}, {10, 20}, {15, 30}}}
	require.Equal(t, int64(20), s.in(0, 50))
	require.Equal(t, int64(8), s.in(22, 50))
	require.Equal(t, int64(5), s.in(52, 57))
	require.Zero(t, s.in(60, 100))
	w := watchStalls()
	w.end()
	w.end()
}
