package ledger

import (
	"slices"
	"strconv"

	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/protocol"
)

// Revisions expose a state or a disk that was restored from an older copy. Every write of the journal ends with a new revision, which
// is a version. Segments are told revisions that are durable, and name the last one when they mount. One that this state never had
// proves that the state is an older copy. A disk that names a lower one than it has confirmed is an older copy itself.

const (
	// A new master skips a random number of versions up to this one. So two masters that start from copies of one state are very
	// unlikely to use the same versions, even if nobody notices.
	maxSkip = 1 << 40
	// maxGaps is for how many starts of a master the state remembers which revisions were skipped.
	maxGaps = 256
)

// gap is a range of numbers, without its first and with its last.
type gap [2]uint64

func (g gap) contains(n uint64) bool { return g[0] < n && n <= g[1] }

type revisions struct {
	durable, writing uint64
	wanted           bool  // a new one, even without other changes
	gaps             []gap // between the last revision of a master and the start of the next
	skipped          gap   // the versions that this master has skipped
}

// start continues a stored state, in which all versions are at most reserved. It returns the version before this master's first.
func (r *revisions) start(stored []byte, reserved uint64) (next uint64, err error) {
	if r.durable = reserved; stored != nil { // format 1 has no revision
		r.durable, err = strconv.ParseUint(string(stored), 10, 64)
	}
	next = reserved + 1 + fork.Rand.Uint64N(maxSkip)
	r.skipped, r.gaps = gap{reserved, next}, append(r.gaps[max(len(r.gaps)-maxGaps+1, 0):], gap{r.durable, next})
	return next, err
}

// seal appends the record of a new revision to changes.
func (r *revisions) seal(changes []journal.Change, revision uint64) []journal.Change {
	r.writing, r.wanted = revision, false
	return append(changes, journal.Change{Name: revisionName, Value: strconv.AppendUint(nil, revision, 10)})
}

// Revision returns the last revision that is durable.
func (l *Ledger) Revision() uint64 { return l.revisions.durable }

// Revise asks for a new revision.
func (l *Ledger) Revise() { l.revisions.wanted = true }

// LacksRevision reports whether a segment of a pool names a revision that proves this state to be an older copy.
func (l *Ledger) LacksRevision(pool protocol.ID, revision uint64) bool {
	return pool == l.Pool && (revision > l.next || slices.ContainsFunc(l.revisions.gaps, func(g gap) bool { return g.contains(revision) }))
}

// LacksVersion reports the same of the version of a piece.
func (l *Ledger) LacksVersion(version uint64) bool {
	return version > l.next || l.revisions.skipped.contains(version)
}

// Confirm records that a disk has stored a revision. With write, that goes to the journal now, and otherwise with the disk's next record.
func (l *Ledger) Confirm(s *Segment, revision uint64, write bool) {
	if s.revision = revision; write {
		l.writeSegment(s)
	}
}

// Outdated reports whether a disk of a pool names a lower revision than it has confirmed.
func (l *Ledger) Outdated(id, pool protocol.ID, revision uint64) bool {
	s := l.segments[id]
	return s != nil && pool == l.Pool && revision < s.revision
}
