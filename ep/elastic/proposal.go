package elastic

import (
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/internal/base/bug"
)

// stage is what the ranks do once a proposal is in service.
type stage uint8

const (
	unaffected stage = iota // only the shares have changed, and the workers go on
	repair                  // a new plan restores the replicas, with the fewest copies
	resume                  // the last plan goes on
	finished                // the last plan has ended, and one that balances the load may follow
)

// proposal is the next arrangement, which each rank computes in the background.
type proposal struct {
	*arrangement
	differs bool // it routes otherwise than the one in service
	next    stage
	retires bool // the ranks give up the replicas that it lacks
	stalled bool // the last plan goes on, but has gained neither a replica nor a slot
	examine bool // a rank has asked for the loads to be examined
}

// preparation holds a proposal once it has been computed. One that is no longer needed is just dropped.
type preparation struct{ atomic.Pointer[proposal] }

func prepare(compute func() proposal) *preparation {
	p := new(preparation)
	go func() {
		defer bug.Caught()
		p.Store(new(compute()))
	}()
	return p
}

// survey is what all ranks have told each other in one Sync.
type survey struct {
	roster        roster
	checksums     checksums
	loads, recent []int64 // recent is nil unless a rank is slow
	regrouped     bool    // the ranks, or their requests for a drain, have changed
	examine       bool
}

// propose computes the arrangement that follows the present one.
//
// Ranks give up replicas only when every rank holds its whole target, and no rank has joined or left since the plan was made. Until then,
// all complete replicas are in service. After the ranks have changed, a first plan restores the replicas with the fewest copies, and a
// second one balances the load. Ranks whose Config.Arrays are full give up surplus replicas earlier, and go on with the plan for as long
// as that makes room. If a layer's copies would delay its missing experts, the first plan leaves them to the second.
func (s survey) propose(present *arrangement, primaryOnly bool) proposal {
	r, p := slices.Clone(s.roster), proposal{next: resume, retires: true, examine: s.examine}
	crowded := false
	switch {
	case s.regrouped:
		p.next, p.retires = repair, false
	case r.any(paused):
		r.makeRoomForMissing()
	case r.any(failed):
		p.next, p.retires = repair, false
	case r.any(full):
		r.dropSurplus()
		crowded = true
	default:
		r.keepTargets()
		p.next = finished
	}
	p.arrangement = arrange(r, primaryOnly)
	p.stalled = p.next == resume && p.sameReplicas(present)
	if p.stalled && crowded {
		p.next, p.stalled = finished, false
	}
	p.preferHosts(s.loads)
	p.share(present, s.recent)
	p.differs = !p.same(present)
	return p
}

// proposeShares computes an arrangement that differs from the present one only in its speeds and shares.
func proposeShares(present *arrangement, speeds []int, recent []int64) proposal {
	p := proposal{arrangement: present.clone()}
	p.speeds = speeds
	p.share(present, recent)
	p.differs = !p.same(present)
	return p
}
