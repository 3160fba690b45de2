package status

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestQuorumWaitBlamesNobody(t *testing.T) {
	cutOff := func(rank int, seconds float64, unreachable ...int) Rank {
		r := at(rank, 1, 7, seconds+1, unreachable...)
		r.Quorum = &QuorumWait{seconds, 30, unreachable}
		return r
	}
	for sentence, ranks := range map[string][]Rank{
		"ranks 0-1 cannot reach ranks 2-3 (4.5s of at most 30s)":                                         {cutOff(0, 4, 2, 3), cutOff(1, 4.5, 2, 3), {Rank: 2, State: Silent}, {Rank: 3, State: Silent}},
		"rank 0 cannot reach rank 1 (2s of at most 30s); rank 1 cannot reach rank 0 (3s of at most 30s)": {cutOff(0, 2, 1), cutOff(1, 3, 0)},
		"rank 1 cannot reach rank 0 (2s of at most 30s)":                                                 {at(0, 1, 6, 0), cutOff(1, 2, 0)},
	} {
		w := World{Ranks: ranks}
		w.Judge(time.Second)
		require.Equal(t, "waiting for a quorum: "+sentence, w.Sentence)
		require.True(t, w.Stuck)
		require.Empty(t, w.Culprits)
	}

	// The others have evicted the rank, which has yet to learn of it.
	w := World{Ranks: []Rank{at(0, 1, 9, 0), in(Out, cutOff(1, 2, 0))}}
	w.Judge(time.Second)
	require.Empty(t, w.NoQuorum)
}
