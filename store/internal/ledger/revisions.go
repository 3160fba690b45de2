package ledger

import (
	"slices"
	"strconv"

	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/protocol"
)

// Revisions detect a master's state or a disk that was restored from an older copy. Every write to the journal ends with a new revision,
// which is drawn from the same sequence as versions. The master sends durable revisions to the segments, and a segment reports its last one
// when it mounts. If the master's state never had that revision, the state is an older copy. If a disk reports a lower revision than it has
// confirmed before, the disk is an older copy.

const (
	// A new master skips a random number of versions, up to maxSkip. So two masters that start from copies of one state are very unlikely
	// to use the same versions, even if the copy is never detected.
	maxSkip = 1 << 40
	// maxGaps is the number of master restarts for which the state remembers the skipped revisions.
	maxGaps = 256
)

// gap is the range of numbers n with gap[0] < n <= gap[1].
type gap [2]uint64

func (g gap) contains(n uint64) bool { return g[0] < n && n <= g[1] }

// revisions tracks the last durable revision, the one being written, and the ranges that this state has never used.
type revisions struct {
	durable, writing uint64
	wanted           bool  // write a new revision even if nothing else has changed
	gaps             []gap // the numbers between each master's last revision and the next master's start
	skipped          gap   // the versions that this master has skipped
}

// start resumes from a stored revision. No version of the stored state exceeds reserved. It returns the version before this master's first.
func (r *revisions) start(stored []byte, reserved uint64) (next uint64, err error) {
	r.durable = reserved
	if stored != nil { // format 1 has no revision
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

// Revise makes the next Changes write a new revision, even if nothing else has changed.
func (l *Ledger) Revise() { l.revisions.wanted = true }

// LacksRevision reports whether a segment of this pool has seen a revision that this state never had, which proves the state an older copy.
func (l *Ledger) LacksRevision(pool protocol.ID, revision uint64) bool {
	return pool == l.Pool && (revision > l.next || slices.ContainsFunc(l.revisions.gaps, func(g gap) bool { return g.contains(revision) }))
}

// LacksVersion is like LacksRevision for the version of a piece.
func (l *Ledger) LacksVersion(version uint64) bool {
	return version > l.next || l.revisions.skipped.contains(version)
}

// Confirm records that a disk has stored a revision. If write is set, it writes the disk's journal record now. Otherwise the revision goes
// into the next such write.
func (l *Ledger) Confirm(s *Segment, revision uint64, write bool) {
	s.revision = revision
	if write {
		l.writeSegment(s)
	}
}

// Outdated reports whether a disk of this pool mounts with a lower revision than it has confirmed before, which proves the disk an older
// copy.
func (l *Ledger) Outdated(id, pool protocol.ID, revision uint64) bool {
	s := l.segments[id]
	return s != nil && pool == l.Pool && revision < s.revision
}
