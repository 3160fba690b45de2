package catalog

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/store/internal/protocol"
)

// diskRevisionPeriod is the minimum time between two revisions that a disk stores. A backup of the disk is recognized as outdated if it is
// older than that.
const diskRevisionPeriod = 5 * time.Second

// promptWitnesses is how many segments are sent a new revision at once. The others get it within 200 ms.
const promptWitnesses = 4

// witness tracks which of the ledger's revisions a segment has been sent.
type witness struct {
	told     uint64
	nextTime time.Duration // for a disk: the earliest time at which it gets the next revision
	changed  bool          // the disk has mounted or dropped a piece since its last revision, so a backup may have removed values
	record   uint64        // the revision whose confirmation must be written to the journal at once
}

// Stale returns an error if the master has found that it started from an older copy of its state, and otherwise nil. Such a master cannot
// know what was removed. It makes no further changes, and its caller refuses all requests.
func (x *Owners) Stale() error { return x.stale }

func (x *Owners) foundStale(w *Owner, segment string) {
	if x.stale == nil {
		x.stale = fmt.Errorf("%w: the client %.300q on %s has seen a revision that this state lacks. Removed values could return, so the master serves nobody, "+
			"and leaves all objects as they are. Restart it with the newest copy of its state directory or etcd. If this state is the newest, that "+
			"client has joined a master with an older copy: stop it, delete its disk directory, and restart the master. If the newest is lost, delete "+
			"the state and the disk directories to start an empty pool", protocol.ErrStale, segment, w.hostname)
		for _, s := range x.mounted {
			x.send(s.owner, &protocol.Message{Op: protocol.Halted, Segment: s.ID})
		}
	}
}

// tellRevision sends the ledger's revision to at most limit segments. A recovering master sends none, because its state may yet prove to be
// stale.
func (x *Owners) tellRevision(limit int) {
	for _, s := range x.mounted[:min(limit, len(x.mounted))] {
		x.tell(s)
	}
}

func (x *Owners) tell(s *segment) {
	c, w := x.c, &s.witness
	if x.Recovering() || s.state != ready || s.owner.slow || c.now < w.nextTime {
		return
	}
	if w.told == c.ledger.Revision() {
		if w.changed {
			c.ledger.Revise()
		}
		return
	}
	w.told = c.ledger.Revision()
	if s.Disk {
		w.nextTime = c.now + diskRevisionPeriod
	}
	if w.changed {
		w.changed, w.record = false, w.told
	}
	m := x.message(protocol.Revise, s)
	m.Number = w.told
	x.send(s.owner, m)
}
