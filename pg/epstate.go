package pg

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/pg/internal/experts"
)

// epState is what a group keeps on behalf of package ep, which reaches it through epPort. Any goroutine may use it.
type epState struct {
	outOfStep   atomic.Bool                   // see epPort.Refuse
	purpose     atomic.Pointer[string]        // of a private group: "dispatch", "combine" or "session"
	uncombined  atomic.Int32                  // the steps of an ep.Buffer that are between dispatch and combine
	hosts       atomic.Pointer[[]uint64]      // see firstHosts
	joinerState atomic.Pointer[func() []byte] // returns the state that a joiner inherits with the group
	inherited   []byte                        // the state that this process inherited as a joiner; it never changes
	experts     atomic.Pointer[experts.Table] // see expertTable

	needs          atomic.Pointer[func(active, leaving Set) bool] // see epPort.SetNeeds
	afterAdmission atomic.Pointer[func(context.Context)]          // see epPort.AfterAdmission
}

// expertTable returns the experts that each rank must have loaded. The caller must not change it.
func (s *epState) expertTable() experts.Table {
	if t := s.experts.Load(); t != nil {
		return *t
	}
	return nil
}

// firstHosts returns, by rank, the host of the first process that had each rank of the group, or 0 if the rank was vacant then. It is
// equal on all members, whatever they have learned of losses, and changes only when the world grows. The caller must not change it.
func (s *epState) firstHosts() []uint64 {
	if hosts := s.hosts.Load(); hosts != nil {
		return *hosts
	}
	return nil
}

// noteHosts extends firstHosts to all of the group's ranks below the view's size.
func (s *epState) noteHosts(worldRanks []int, v *fault.View) {
	hosts := slices.Clip(s.firstHosts())
	for _, rank := range worldRanks[len(hosts):] {
		if rank >= v.Size {
			break
		}
		host := uint64(0)
		if i, ok := slices.BinarySearchFunc(v.Members, rank, func(m fault.Member, rank int) int { return m.Slot - rank }); ok {
			host = v.Members[i].Host
		}
		hosts = append(hosts, host)
	}
	s.hosts.Store(&hosts)
}
