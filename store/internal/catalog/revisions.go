package catalog

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/store/internal/protocol"
)

// diskRevisionPeriod is how often a disk stores a revision at most. A copy of it that is older than that is recognized.
const diskRevisionPeriod = 5 * time.Second

// promptWitnesses is how many segments learn of a revision at once. The others do within 200 ms.
const promptWitnesses = 4

// witness is what a segment has been told of the ledger's revisions.
type witness struct {
	told     uint64
	nextTime time.Duration // of a disk: it is told nothing before then
	changed  bool          // a disk has mounted or dropped a piece since, so that a copy of it may have what it must not
	record   uint64        // the revision whose confirmation the journal needs
}

// Stale returns the proof that the master has started from an older copy of its state, or nil. Such a master cannot know what was
// removed. It changes nothing more, and its caller refuses all requests.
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

// tellRevision sends the ledger's revision to at most so many segments. A master that is recovering may yet prove to be stale, and
// must not leave its revisions with anybody.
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
	if w.told = c.ledger.Revision(); s.Disk {
		w.nextTime = c.now + diskRevisionPeriod
	}
	if w.changed {
		w.changed, w.record = false, w.told
	}
	m := x.message(protocol.Revise, s)
	m.Number = w.told
	x.send(s.owner, m)
}
