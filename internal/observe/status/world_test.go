package status

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/waitfor"
)

// at is a rank that has entered an operation of a group and completed the one before it, or waits there for others.
func at(rank int, group ID, entered uint64, seconds float64, waits ...int) Rank {
	g := Group{ID: group, Active: []int{0, 1, 2}, Entered: entered, Completed: entered - 1, Operation: "barrier"}
	if len(waits) > 0 {
		g.Waits = []Wait{{Seq: entered, What: waitfor.Op{Group: uint64(group), Seq: entered}.String(), For: waits, Seconds: seconds}}
	} else {
		g.Completed = entered
	}
	return Rank{Rank: rank, Incarnation: 1, PID: 100 + rank, State: Running, Groups: []Group{g}}
}

func in(s State, r Rank) Rank {
	r.State = s
	return r
}

func lost(rank int) Rank { return Rank{Rank: rank, State: Out, Lost: true, Why: "it died"} }

// TestAdviceForTheLost: who asks to be let in need not be started again.
func TestAdviceForTheLost(t *testing.T) {
	asks := Rank{Rank: 2, PID: 77, State: Out, Lost: true}
	w := World{Active: []int{0}, Ranks: []Rank{at(0, 1, 7, 0), lost(1), asks, lost(3)}}
	w.Judge(time.Second)
	require.Equal(t, []string{"rank 2, pid 77, is waiting to join: if that takes long, check that all members call Boundary",
		"restart ranks 1,3; `serry run --max-restarts` does so automatically"}, w.Advice)
}

func TestJudge(t *testing.T) {
	held := at(2, 1, 6, 0)
	held.Boundary = 9
	message := at(0, 1, 6, 2, 1)
	message.Groups[0].Waits[0].Seq = waitfor.Message(1, 5, false)
	combines, computes := at(0, 5, 7, 3, 1), at(1, 5, 7, 0)
	combines.Groups[0].Waits[0].Seq, computes.Groups[0].Completed, computes.Groups[0].Owes = waitfor.Half(7, 1), 6, 7
	for name, c := range map[string]struct {
		ranks    []Rank
		culprits []int
		sentence string
	}{
		"a moment":                        {[]Rank{at(0, 1, 7, 0.1, 2), at(1, 1, 7, 0.1, 2), at(2, 1, 6, 0)}, nil, "no rank is stuck: none has waited for 1s or longer"},
		"one computes":                    {[]Rank{at(0, 1, 7, 3, 1, 2), at(1, 1, 7, 2, 2), at(2, 1, 6, 0)}, []int{2}, "rank 2 is late: it has not arrived at op 7 of group 1, and is not blocked in serry"},
		"one computes between the halves": {[]Rank{combines, computes}, []int{1}, "rank 1 is late: it has not arrived at the combine of op 7 of group 5, and is not blocked in serry"},
		"behind another":                  {[]Rank{at(0, 1, 7, 3, 1), at(1, 5, 2, 3, 2), at(2, 1, 6, 0)}, []int{2}, "rank 2 is late: it has not arrived at op 2 of group 5, and is not blocked in serry"},
		"stopped a moment":                {[]Rank{at(0, 1, 7, 0.1, 2), at(1, 1, 7, 0.1, 2), in(Stopped, at(2, 1, 6, 0))}, []int{2}, "rank 2 is late: others wait for it in op 7 of group 1, and it does not respond"},
		"dead":                            {[]Rank{at(0, 1, 7, 0.1, 2), at(1, 1, 7, 0.1, 2), in(Dead, at(2, 1, 6, 0))}, []int{2}, "rank 2 is dead, and others wait for it in op 7 of group 1"},
		"not missed":                      {[]Rank{at(0, 1, 7, 0), in(Silent, at(1, 1, 7, 0)), at(2, 1, 7, 0)}, []int{1}, "rank 1: silent, but no rank is waiting for it yet"},
		"a ring":                          {[]Rank{at(0, 5, 1, 3, 1), at(1, 6, 1, 3, 0), at(2, 1, 6, 3, 0, 1)}, []int{0, 1}, "deadlock: rank 0 waits in op 1 of group 5 for rank 1, rank 1 waits in op 1 of group 6 for rank 0"},
		"all have arrived":                {[]Rank{at(0, 1, 7, 3, 1), at(1, 1, 7, 0), at(2, 1, 7, 0)}, nil, "rank 0 waits in op 7 of group 1 for rank 1, but every rank has arrived or is in a Boundary: the data is in transit, or a link is broken"},
		"held in a Boundary":              {[]Rank{at(0, 1, 7, 3, 2), at(1, 1, 7, 3, 2), held}, []int{2}, "rank 2 waits in a Boundary, while others wait for it in op 7 of group 1"},
		"a message":                       {[]Rank{message, at(1, 1, 6, 0)}, []int{1}, "rank 1 is late: another rank waits for it in a receive with tag 5 of group 1, and it is not blocked in serry"},
		"dropped":                         {[]Rank{at(0, 1, 7, 0), in(Out, at(1, 1, 6, 0))}, nil, "no rank is stuck: none has waited for 1s or longer"},
		"lost":                            {[]Rank{at(0, 1, 7, 0), lost(1), at(2, 1, 7, 0)}, []int{1}, "rank 1 is lost: the other ranks continue without it"},
		"lost, and one computes":          {[]Rank{at(0, 1, 7, 3, 3), lost(1), lost(2), at(3, 1, 6, 0)}, []int{3, 1, 2}, "rank 3 is late: it has not arrived at op 7 of group 1, and is not blocked in serry; ranks 1-2 are lost: the other ranks continue without them"},
		"nobody, after a loss":            {[]Rank{in(Out, at(1, 1, 6, 0)), lost(2)}, []int{2}, "no rank of this world is left; rank 2 is lost"},
		"nobody":                          {[]Rank{in(Out, at(1, 1, 6, 0))}, nil, "no rank of this world is left"},
	} {
		w := World{ID: strings.Repeat("ab", 16), Epoch: 3, Active: []int{0, 1, 2}, Size: 3, Ranks: c.ranks}
		w.Judge(time.Second)
		require.Equal(t, c.sentence, w.Sentence, name)
		require.Equal(t, c.culprits, w.Culprits, name)
		require.Equal(t, !strings.HasPrefix(c.sentence, "no rank is stuck"), w.Stuck, name)

		var out bytes.Buffer
		require.NoError(t, w.Print(&out))
		require.Contains(t, out.String(), "world abababab, epoch 3, active ranks 0-2 of 3\n", name)
		require.Contains(t, out.String(), "\n"+c.sentence+"\n", name)
		b, err := json.Marshal(&w)
		require.NoError(t, err)
		var again World
		require.NoError(t, json.Unmarshal(b, &again))
		require.Equal(t, w, again, name)
	}
}
