package elastic

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/serry-project/serry/ep/route"
)

// ErrNoRoom matches the error of Drain if the other ranks cannot do without this one.
var ErrNoRoom = errors.New("elastic: the other ranks lack the room for a drain")

// Drain asks the other ranks to take over this rank's experts, so that none drops below Config.Replicas. It
// neither communicates nor waits. Call it after each Sync, and go on with the steps until it reports done.
// Then finish the steps in flight, and call World.Leave. No step fails or is repeated for that.
//
// With Config.LoadSlot, or with Config.Load and a Config.Replicas of 1, the others need only the room for one
// replica of each expert. If all ranks drain, nothing is copied, and all are done after the same Sync.
//
// An error matches ErrNoRoom, and the rank still serves. The request ends with that, unless Drain is called
// again after the next Sync. It then succeeds once there is room.
func (m *Manager) Drain() (done bool, err error) {
	d := &m.drain
	d.asked, d.called, d.told = true, true, d.refusal != nil
	return d.done, d.refusal
}

// drainRequest is the state of this rank's own drain.
type drainRequest struct {
	asked   bool
	called  bool // Drain was called since the last Sync
	told    bool // its last call returned the refusal
	granted bool
	done    bool
	refusal error
}

// beforeSync ends a request that the program has given up.
func (d *drainRequest) beforeSync() {
	if d.told && !d.called {
		*d = drainRequest{}
	}
}

// settle records the answer of a roster. busy tells whether a plan is still running.
func (d *drainRequest) settle(r roster, rank int, busy bool) {
	d.granted, d.done, d.refusal = r[rank].leaving, r.released(rank), nil
	switch {
	case !d.asked || d.done:
	case !d.granted:
		d.refusal = cmp.Or(r.roomWithout(rank), ErrNoRoom)
	case !busy:
		d.refusal = fmt.Errorf("%w: %d experts of rank %d have found no free slot; add slots or ranks",
			ErrNoRoom, len(r[rank].replicas), rank)
	}
}

// logChange logs the start and the end of a drain. The program gets a refusal as an error.
func (d *drainRequest) logChange(before drainRequest, log *slog.Logger) {
	switch {
	case d.done && !before.done:
		log.Info("the drain is done, and this rank may leave")
	case d.granted && !before.granted:
		log.Info("draining: the other ranks are copying this rank's experts")
	}
}

// draining returns the ranks that ask for a drain.
func (r roster) draining() (ranks route.Ranks) {
	for rank, m := range r {
		if m.draining {
			ranks.Add(rank)
		}
	}
	return ranks
}

// grantDrains sets member.leaving for as many draining ranks as the others have room for. Those that were
// leaving already come first.
func (r roster) grantDrains() {
	var earlier, later []int
	for _, rank := range r.draining().Slots() {
		switch m := &r[rank]; {
		case !m.leaving:
			later = append(later, rank)
		case len(m.replicas) > 0: // otherwise it has been told to leave
			earlier, m.leaving = append(earlier, rank), false
		}
	}
	for _, rank := range append(earlier, later...) {
		r[rank].leaving = r.roomWithout(rank) == nil
	}
}

// keptInDrain returns how many replicas of each expert the granted drains leave.
func (r roster) keptInDrain() int {
	m, staying := &r[r.first()], r.without(func(m member) bool { return m.leaving })
	if r.acceptsOne() && staying.totalSlots() < m.minReplicas*m.experts {
		return 1
	}
	return m.minReplicas
}

// roomWithout returns an error if the ranks that stay cannot do without one more.
func (r roster) roomWithout(rank int) error {
	ranks, slots, minRanks := 0, 0, 1
	for other, m := range r {
		if m.id != 0 && !m.leaving && other != rank {
			ranks, slots, minRanks = ranks+1, slots+m.slots, max(minRanks, m.minRanks)
		}
	}
	m, replicas := &r[rank], r[rank].minReplicas
	if r.acceptsOne() {
		replicas = 1
	}
	switch need := replicas * m.experts; {
	case ranks < minRanks:
		return fmt.Errorf("%w: without rank %d the world would be below its least size "+
			"(SERRY_MIN_SIZE, or the MIN of --nnodes); add a rank first", ErrNoRoom, rank)
	case slots < m.experts && replicas == 1 && len(m.replicas) > 0:
		return fmt.Errorf("%w: without rank %d they have %d slots for %d experts; add slots or ranks", ErrNoRoom, rank, slots, m.experts)
	case slots < need && len(m.replicas) > 0:
		return fmt.Errorf("%w: without rank %d they can hold %d experts, but %d replicas of %d experts "+
			"need %d; add slots or ranks", ErrNoRoom, rank, slots, replicas, m.experts, need)
	}
	return nil
}

// released reports whether a rank's drain is done.
func (r roster) released(rank int) bool {
	anyStays := slices.ContainsFunc(r, func(m member) bool { return m.id != 0 && !m.draining })
	return r[rank].draining && (!anyStays || r[rank].leaving && len(r[rank].replicas) == 0)
}

// departures returns the ranks whose last process to go was drained, and the ranks that must not go.
func (r roster) departures() (drained, needed route.Ranks) {
	var wereNeeded route.Ranks
	for _, m := range r {
		drained, wereNeeded = drained.Or(m.drained), wereNeeded.Or(m.needed)
	}
	for rank, m := range r {
		if wereNeeded.Has(rank) && m.version == 0 { // it has failed, and may have been replaced
			drained.Del(rank)
		}
		if r.released(rank) {
			drained.Add(rank)
		} else if m.id != 0 {
			needed.Add(rank)
		}
	}
	return drained, needed
}
