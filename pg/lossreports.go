package pg

import "sync/atomic"

// lossReports records what one group has told the program about losses, which limits what Group.Resume acknowledges. It stores
// epochs. Any goroutine may use it.
type lossReports struct {
	world *lossReports // of the world's group, which points to itself

	collective maxEpoch      // the loss with which the last collective failed; 0 once another one is issued, or a joiner is admitted
	message    maxEpoch      // the newest loss with which a send or receive failed
	admitted   atomic.Uint64 // the last admission, or else the group's first epoch in this process
	seen       maxEpoch      // the newest view that the program may have seen in any group; kept only in world
}

// reportedEpoch returns the epoch up to which Resume acknowledges losses.
func (r *lossReports) reportedEpoch() uint64 {
	epoch := r.collective.Load()
	if epoch == 0 {
		epoch = r.world.collective.Load()
	}
	if epoch == 0 {
		epoch = max(r.world.admitted.Load(), r.world.seen.Load())
	}
	return max(epoch, r.message.Load())
}

// collectiveFailed records the error of a collective.
func (r *lossReports) collectiveFailed(err error) {
	if e, ok := err.(*RankLost); ok {
		r.collective.raise(e.Epoch)
		r.world.seen.raise(e.Epoch)
	}
}

// collectiveIssued records that the program has gone on from the last failure.
func (r *lossReports) collectiveIssued() {
	if r.collective.Load() != 0 {
		r.collective.Store(0)
	}
}

// messageFailed records the error of a send or receive.
func (r *lossReports) messageFailed(err error) {
	epoch := lossEpoch(err)
	r.message.raise(epoch)
	r.world.seen.raise(epoch)
}

// onAdmission records an epoch in which a rank was admitted. All members wait in a Boundary, with no operation in flight. They forget
// the last failure, since the joiner does not know of it.
func (r *lossReports) onAdmission(epoch uint64) {
	r.admitted.Store(epoch)
	r.collective.Store(0)
}

// maxEpoch is an epoch that only rises.
type maxEpoch struct{ atomic.Uint64 }

func (m *maxEpoch) raise(epoch uint64) {
	for old := m.Load(); old < epoch && !m.CompareAndSwap(old, epoch); {
		old = m.Load()
	}
}
