package lockstep

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func ranked(claims ...Claim) []Claim {
	for i := range claims {
		claims[i].Rank, claims[i].Valid = i, true
	}
	return claims
}

func TestVote(t *testing.T) {
	a, b, joiner := Claim{Layer: 1}, Claim{Layer: 2}, Claim{Layer: 2, Admitted: 5}
	for name, c := range map[string]struct {
		claims []Claim
		wrong  []int
	}{
		"a minority":                    {ranked(b, a, a), []int{0}},
		"a tie":                         {ranked(a, a, b, b), nil},
		"no number is another number":   {ranked(a, a, Claim{}), []int{2}},
		"joiners do not vote":           {ranked(a, joiner, joiner), []int{1, 2}},
		"a joiner breaks no tie":        {ranked(a, b, joiner), nil},
		"probation comes first":         {ranked(a, a, b, joiner), []int{3}},
		"the first of the joiners wins": {ranked(joiner, Claim{Layer: 1, Admitted: 4}, joiner), []int{0, 2}},
		"a layer has its own placement": {ranked(a, a, Claim{Layer: 2, Placement: 1}), []int{2}},
		"a recoverable mismatch stays":  {ranked(Claim{Trusts: true}, Claim{}, Claim{Position: 1, Config: 1}), nil},
	} {
		s := Compare(c.claims)
		require.True(t, s.Disputed, name)
		require.ElementsMatch(t, c.wrong, Vote(c.claims, s.Trusted).Wrong.Slots(), name)
	}
}

func TestTrustTakesTwoIterations(t *testing.T) {
	agreed, differing := Compare(ranked(Claim{}, Claim{})), Compare(ranked(Claim{}, Claim{Position: 1}))
	require.False(t, differing.Disputed)
	second := Trust(0).After(&agreed, true).After(&agreed, true)
	require.False(t, second.After(&agreed, false).Holds())
	require.True(t, second.After(&agreed, true).Holds())
	require.False(t, second.After(&differing, false).After(&agreed, true).Holds())
}

func TestBoundaryWraps(t *testing.T) {
	require.EqualValues(t, 0, Compare(ranked(Claim{Boundary: 1<<16 - 1}, Claim{})).Boundary)
}
