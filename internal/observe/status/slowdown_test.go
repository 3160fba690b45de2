package status

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestCausesAreToldApart(t *testing.T) {
	type by = map[int]float64
	// late makes all ranks wait for rank 4, which does the given work.
	late := func(w Work) func(*Rank) {
		return func(r *Rank) {
			r.WaitShare, r.WaitShareFor = 0.7, by{4: 0.7}
			if r.Rank == 4 {
				r.WaitShare, r.WaitShareFor, r.Work = 0, nil, w
			}
		}
	}
	// mutual makes the last host and the others wait for each other.
	mutual := func(share float64) func(*Rank) {
		return func(r *Rank) {
			r.WaitShare, r.WaitShareFor = share, by{4: share, 5: share}
			if r.Rank >= 4 {
				r.WaitShareFor = by{0: share, 2: share}
			}
		}
	}
	healthy := Work{Share: 0.2, RowsPerSecond: 400}
	for _, c := range []struct {
		change func(*Rank)
		want   string
	}{
		{late(Work{Share: 1, RowsPerSecond: 400}), "rank 4 is slow: its experts take 2.5 ms for a row"},
		{late(Work{Share: 0.2, RowsPerSecond: 80, Speed: 20}), "rank 4 is slow: its experts run at 20%"},
		{late(Work{Share: 0.9, RowsPerSecond: 1600, Busiest: -1, OneSource: true}), "rank 4 serves one busy rank: it gets 4.0"},
		{late(Work{Share: 0.9, RowsPerSecond: 1600, Busiest: 7}), "rank 4 has a hot expert (expert 7): it gets 4.0"},
		{late(healthy), "rank 4 is a straggler"},
		{mutual(0.9), "host 10.0.0.2 (ranks 4-5) has a slow"},
		{mutual(0.5), ""}, // they compute in turn
		{func(r *Rank) { r.WaitShare, r.WaitShareFor = 0.9, by{0: 0.8, 2: 0.7, 4: 0.9} }, ""}, // all ports are slow
	} {
		var w World
		for rank := range 6 {
			r := at(rank, 1, 7, 0)
			r.Address, r.Work = fmt.Sprintf("10.0.0.%d:%d", rank/2, 1000+rank), healthy
			c.change(&r)
			w.Ranks = append(w.Ranks, r)
		}
		w.Judge(time.Second)
		var out strings.Builder
		require.NoError(t, w.Print(&out))
		_, verdict, _ := strings.Cut(out.String(), w.Sentence+"\n")
		require.Contains(t, verdict, c.want)
		require.Equal(t, min(len(c.want), 1), strings.Count(verdict, "\n"), verdict)
	}
}
