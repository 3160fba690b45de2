package status

import (
	"fmt"
	"math"
)

// Straggler is a rank that steadily holds up others, although the job goes on.
type Straggler struct {
	Rank  int     `json:"rank"`
	Share float64 `json:"share"` // the largest share of its time that another rank loses to it
}

func (s Straggler) String() string {
	return fmt.Sprintf("rank %d is a straggler: other ranks spend up to %.0f%% of their time waiting for it", s.Rank, 100*s.Share)
}

// stragglerShare is the least share of its time that a rank must lose to a straggler.
const stragglerShare = 0.2

// stragglers finds the ranks that slow others down. The time that rank A loses to rank B is the time that A waits for B, but at most the
// amount by which A's total waiting exceeds B's. That excludes a rank that only passes a delay on, and ranks that wait for each other's
// data.
//
// If most ranks qualify, none is a straggler: the few that wait have less to do.
func stragglers(members []*Rank) (found []Straggler) {
	for _, r := range members {
		lost := 0.0
		for _, waiter := range members {
			lost = max(lost, min(waiter.WaitShareFor[r.Rank], waiter.WaitShare-r.WaitShare))
		}
		lost = math.Round(100*lost) / 100
		if lost >= stragglerShare {
			found = append(found, Straggler{r.Rank, lost})
		}
	}
	if 2*len(found) > len(members) {
		return nil
	}
	return found
}
