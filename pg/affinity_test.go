package pg

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/topo"
)

func TestCrowded(t *testing.T) {
	require.Empty(t, crowded(nil, []int{0, 1}, 1, 1))
	require.Empty(t, crowded(nil, []int{1, 1}, 0, 1), "of two only one moves")
	require.Equal(t, []int{1}, crowded(nil, []int{1, 1}, 1, 1))
	require.Equal(t, []int{1, 5}, crowded(nil, []int{1, 1, 5}, 1, 1), "not to the core of a third")
	require.Empty(t, crowded(nil, []int{0, 1, 0, 0}, 2, 2))
	require.Equal(t, []int{0}, crowded(nil, []int{0, 1, 0, 0}, 3, 2))
}

func TestSpreadStaysNear(t *testing.T) {
	var top topo.Topology // a made-up machine with 2 NUMA nodes, 2 caches per node, 2 cores per cache, and 2 threads per core
	for n := range 16 {
		top = append(top, topo.CPU{Core: n &^ 1, LLC: topo.Cache{First: n &^ 3, Bytes: 1 << 20}, Node: n / 8})
	}
	s := spreader{full: []int{14}}
	first := func(beyond []int) bool {
		for n := range top {
			if !slices.Contains(beyond, n) {
				s.full = append(s.full, n)
				return true
			}
		}
		return false
	}
	for s.move(top, 14, first) {
	}
	require.Equal(t, []int{14, 12, 8, 10, 13, 15, 9, 11}, s.full)
}
