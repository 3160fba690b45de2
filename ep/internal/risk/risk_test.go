package risk

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/route"
)

func TestLossesAndReplacements(t *testing.T) {
	const a, b, c = 10, 20, 30
	p := &route.Placement{Experts: 2, Ranks: 4, Replicas: [][]int{{0, 2}, {1, 3}}}
	firstHosts := []uint64{a, a, b, b}
	var w Watch
	for i, step := range []struct {
		what   string
		others []Member
		want   Verdict
	}{
		{"start", []Member{{2, 1, b}, {3, 1, b}}, Verdict{}},
		{"a host is lost", nil, Verdict{Experts: Experts{2, 2}}},
		{"one rank returns", []Member{{2, 2, b}}, Verdict{Experts: Experts{1, 1}, Vacant: []int{3}}},
		{"on a used host", []Member{{2, 2, b}, {3, 2, a}}, Verdict{Experts: Experts{0, 1}, Moved: []int{3}}},
		{"there again", []Member{{2, 2, b}, {3, 3, a}}, Verdict{Experts: Experts{0, 1}, Moved: []int{3}}},
		{"on a new host", []Member{{2, 2, b}, {3, 4, c}}, Verdict{}},
		{"a later loss", []Member{{3, 4, c}}, Verdict{Experts: Experts{1, 1}}},
	} {
		members, version := append([]Member{{0, 1, a}, {1, 1, a}}, step.others...), uint64(i+1)
		require.Equal(t, step.want, w.Examine(p, version, members, firstHosts), step.what)
		again := w.Examine(p, version, members, firstHosts)
		require.Equal(t, Verdict{Experts: step.want.Experts}, again, step.what)
	}
}

func TestPlacementWithoutProtectionGivesNoWarning(t *testing.T) {
	p := &route.Placement{Experts: 3, Ranks: 3, Replicas: [][]int{{0}, {1}, {2}}}
	var w Watch
	w.Examine(p, 1, []Member{{0, 1, 10}}, []uint64{10, 20, 30})
	got := w.Examine(p, 2, []Member{{0, 1, 10}, {1, 2, 10}}, []uint64{10, 20, 30})
	require.Equal(t, Verdict{Experts: Experts{3, 3}}, got)
}

func TestARankThatFillsAGapHasNotMoved(t *testing.T) {
	p := &route.Placement{Experts: 1, Ranks: 3, Replicas: [][]int{{0, 1}}}
	members := []Member{{0, 1, 7}, {1, 1, 7}, {2, 1, 7}}
	require.Empty(t, new(Watch).Examine(p, 1, members, []uint64{7, 0, 7}).Moved)
}
