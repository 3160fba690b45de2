package status

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestStragglers(t *testing.T) {
	type by = map[int]float64
	waits := func(rank int, all float64, others by) Rank {
		r := at(rank, 1, 7, 0)
		r.WaitShare, r.WaitShareFor = all, others
		return r
	}
	for name, c := range map[string]struct {
		ranks []Rank
		want  []Straggler
	}{
		"one is slow":        {[]Rank{waits(0, 0.9, by{1: 0.02, 2: 0.88}), waits(1, 0.85, by{2: 0.85}), waits(2, 0, nil)}, []Straggler{{2, 0.88}}},
		"one passes it on":   {[]Rank{waits(0, 0.9, by{1: 0.9}), waits(1, 0.88, by{2: 0.88}), waits(2, 0.01, nil)}, []Straggler{{2, 0.87}}},
		"a slow host":        {[]Rank{waits(0, 0.5, by{2: 0.5, 3: 0.5}), waits(1, 0.5, by{2: 0.5, 3: 0.5}), waits(2, 0, nil), waits(3, 0, nil)}, []Straggler{{2, 0.5}, {3, 0.5}}},
		"slow and much data": {[]Rank{waits(0, 0.9, by{1: 0.9}), waits(1, 0.5, by{0: 0.5})}, []Straggler{{1, 0.4}}},
		"a slow network":     {[]Rank{waits(0, 0.9, by{1: 0.9}), waits(1, 0.85, by{0: 0.85})}, nil},
		"a little slower":    {[]Rank{waits(0, 0.15, by{1: 0.15}), waits(1, 0, nil)}, nil},
		"one has no work":    {[]Rank{waits(0, 0.9, by{1: 0.9, 2: 0.9}), waits(1, 0, nil), waits(2, 0, nil)}, nil},
		"one takes no part":  {[]Rank{waits(0, 0.9, by{1: 0.9}), waits(1, 0.9, by{0: 0.9}), waits(2, 0, nil)}, nil},
		"it is out":          {[]Rank{waits(0, 0.9, by{2: 0.9}), waits(1, 0.9, by{2: 0.9}), in(Out, waits(2, 0, nil))}, nil},
	} {
		w := World{Ranks: c.ranks}
		w.Judge(time.Second)
		require.Equal(t, c.want, w.Stragglers, name)
		require.False(t, w.Stuck, name)
		var out strings.Builder
		require.NoError(t, w.Print(&out))
		require.Equal(t, len(c.want), strings.Count(out.String(), "is a straggler"), name)
	}
}
