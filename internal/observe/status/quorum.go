package status

import (
	"fmt"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/base/slots"
)

// QuorumWait is the wait of a rank that cannot reach a quorum.
type QuorumWait struct {
	Seconds     float64 `json:"seconds"`
	Limit       float64 `json:"limit_seconds"` // the time after which the rank gives up
	Unreachable []int   `json:"unreachable"`
}

// quorumVerdict returns the verdict while members wait for a quorum; ok is false if none does. It blames no rank, because a dead host
// cannot be told from a broken network, and the operations wait only as a consequence.
func quorumVerdict(members []*Rank) (v Verdict, ok bool) {
	type side struct { // the ranks that cannot reach the same set of others
		ranks   []int
		longest *QuorumWait
	}
	var sides []side
	for _, r := range members {
		if r.State == Stopped {
			v.Advice = append(v.Advice, r.advice())
		}
		if r.State != Running || r.Quorum == nil {
			continue
		}
		v.NoQuorum = append(v.NoQuorum, r.Rank)
		i := slices.IndexFunc(sides, func(s side) bool { return slices.Equal(s.longest.Unreachable, r.Quorum.Unreachable) })
		if i < 0 {
			i, sides = len(sides), append(sides, side{longest: r.Quorum})
		}
		sides[i].ranks = append(sides[i].ranks, r.Rank)
		if r.Quorum.Seconds > sides[i].longest.Seconds {
			sides[i].longest = r.Quorum
		}
	}
	var says []string
	for _, s := range sides {
		says = append(says, fmt.Sprintf("%s cannot reach %s (%s of at most %s)",
			slots.Ranks(s.ranks), slots.Ranks(s.longest.Unreachable), brief(s.longest.Seconds), brief(s.longest.Limit)))
	}
	v.Stuck, v.Sentence = true, "waiting for a quorum: "+strings.Join(says, "; ")
	v.Advice = append(v.Advice, "check the network and the other hosts: the job goes on if they return in time, and ends with ErrNoQuorum otherwise")
	return v, len(sides) > 0
}
