package pg

import (
	"slices"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/slots"
)

// epochRecord summarizes one epoch of a group. The collectives.Version itself is not kept, because it keeps the shared memory of its
// members mapped, even of dead ones.
type epochRecord struct {
	epoch, cut uint64 // cut is the last operation before this epoch
	active     Set
	fail       string    // if not empty, the group has failed for this reason
	loss       *RankLost // the error to report in a Raise group, or nil
	allLeft    bool      // all lost ranks called Leave, so messages between the others continue
	admits     bool      // joiners enter the group in this epoch, so the unreported losses before it merge into one
}

func newEpochRecord(v *collectives.Version) epochRecord {
	return epochRecord{epoch: v.Epoch, cut: v.From, active: v.Active, fail: v.Fail}
}

// lossLog follows the epochs of a group on behalf of its callers. Ranks learn of epochs at different times, but must all report the same
// losses at the same points of the program. So an epoch passes through up to three stages, always in order:
//
//  1. It is in the backlog: installed by the event loop, but without effect on operations yet.
//  2. It is applied: the operations after its cut have failed, if they must.
//  3. Its loss, if it has one to report, is pending until the program acknowledges it. No operation is issued meanwhile.
//
// An admission merges the pending losses into one, which the joiners inherit. A group therefore never has more of them than it has
// ranks, however long it is idle.
//
// pipeline.applyEpochs decides when an epoch is applied. The log belongs to the holder of the progress lock.
type lossLog struct {
	version  *collectives.Version // the newest that was added
	backlog  []epochRecord        // oldest first
	applied  epochRecord
	previous epochRecord // applied before that
	pending  []*RankLost // oldest first
	failed   error       // see failure

	lostAt map[int]uint64 // by group rank: the last applied epoch that lost it
}

func (l *lossLog) init(v *collectives.Version) { l.version, l.applied = v, newEpochRecord(v) }

// inherit makes a joiner start with the loss that is pending on the members.
func (l *lossLog) inherit(e *RankLost) { l.pending = []*RankLost{e} }

// newest returns the last version that was added. New operations start in it.
func (l *lossLog) newest() *collectives.Version { return l.version }

// add appends the version that follows newest to the backlog.
func (l *lossLog) add(v *collectives.Version, t epochRecord) {
	l.version = v
	l.backlog = append(l.backlog, t)
}

func (l *lossLog) hasBacklog() bool          { return len(l.backlog) > 0 }
func (l *lossLog) allBacklog() []epochRecord { return l.backlog }

// nextEpoch returns the oldest epoch of the backlog, which must not be empty.
func (l *lossLog) nextEpoch() uint64 { return l.backlog[0].epoch }

// takeNext removes the oldest entry of the backlog, which must not be empty.
func (l *lossLog) takeNext() epochRecord {
	t := l.backlog[0]
	l.backlog = slices.Delete(l.backlog, 0, 1)
	return t
}

// backlogCuts reports whether operation seq lies after a cut in the backlog.
func (l *lossLog) backlogCuts(seq uint64) bool {
	return slices.ContainsFunc(l.backlog, func(t epochRecord) bool { return seq > t.cut })
}

// apply makes t the applied epoch, and records its failure or loss.
func (l *lossLog) apply(group uint64, t epochRecord) {
	l.previous, l.applied = l.applied, t
	if t.admits && len(l.pending) > 1 {
		l.pending = []*RankLost{mergeLosses(l.pending)}
	}
	switch {
	case t.fail != "":
		l.failed = &GroupFailed{group, t.epoch, t.fail}
	case t.loss != nil:
		l.pending = append(l.pending, t.loss)
		if l.lostAt == nil {
			l.lostAt = map[int]uint64{}
		}
		for _, r := range t.loss.Lost {
			l.lostAt[r] = t.epoch
		}
	}
}

// mergeLosses returns one loss that stands for the given ones, which are in the order of their epochs. It has all of their ranks, and
// the epoch and the reason of the last. It returns nil if there are none.
func mergeLosses(losses []*RankLost) *RankLost {
	if len(losses) == 0 {
		return nil
	}
	last := losses[len(losses)-1]
	if len(losses) == 1 {
		return last
	}
	var lost, worldRanks Set
	for _, e := range losses {
		lost, worldRanks = lost.Or(slots.Of(e.Lost...)), worldRanks.Or(slots.Of(e.Slots...))
	}
	return &RankLost{Lost: lost.Slots(), Slots: worldRanks.Slots(), Epoch: last.Epoch, Why: "the last of several losses: " + last.Why}
}

// epoch returns the last applied epoch.
func (l *lossLog) epoch() uint64 { return l.applied.epoch }

// lastApplied returns the last two applied epochs.
func (l *lossLog) lastApplied() (last, before epochRecord) { return l.applied, l.previous }

// lastAppliedIsPending reports whether the last applied epoch has a loss that is not acknowledged.
func (l *lossLog) lastAppliedIsPending() bool {
	n := len(l.pending)
	return n > 0 && l.pending[n-1].Epoch == l.applied.epoch
}

// failure returns the agreed *GroupFailed, or nil. After it no operation is issued, but those up to the cut still complete.
func (l *lossLog) failure() error { return l.failed }

func (l *lossLog) hasPending() bool        { return len(l.pending) > 0 }
func (l *lossLog) allPending() []*RankLost { return l.pending }

// oldestPending returns the loss that the next operation reports, or nil.
func (l *lossLog) oldestPending() *RankLost {
	if len(l.pending) == 0 {
		return nil
	}
	return l.pending[0]
}

// acknowledge removes the pending losses that match.
func (l *lossLog) acknowledge(match func(*RankLost) bool) {
	l.pending = slices.DeleteFunc(l.pending, match)
}
