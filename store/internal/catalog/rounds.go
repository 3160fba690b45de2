package catalog

import (
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/journal"
)

// Rounds makes removals and replacements final, many at a time. The caller runs one round after the other:
//
//	Begin; wait for Confirmed; ReleaseDoomed; wait for Confirmed; Changes; write them to the journal; End
//
// It may give up either wait. The round then leaves tombstones.
type Rounds struct {
	c             *Catalog
	settled       uint64
	current, next round
	doomed        int // replicas
}

type round struct {
	id        uint64
	mutations []mutation        // that owners have to confirm
	marks     map[*Owner]uint64 // the Sync that each of those has to answer
	doomed    []ref             // objects
	wanted    bool
}

// mutation removes the versions of a key below one.
type mutation struct{ hash, version uint64 }

func (x *Rounds) init(c *Catalog) {
	x.c, x.current.marks, x.next = c, map[*Owner]uint64{}, round{id: 1, marks: map[*Owner]uint64{}}
}

// Settled returns the last round that is final.
func (x *Rounds) Settled() uint64 { return x.settled }

// Next returns the round that will write the ledger's present changes.
func (x *Rounds) Next() uint64 {
	x.next.wanted = true
	return x.next.id
}

// Due reports whether a round should begin.
func (x *Rounds) Due() bool { return x.next.wanted || x.c.ledger.Dirty() }

// Begin starts the next round.
func (x *Rounds) Begin() {
	clear(x.current.marks)
	x.current, x.next = x.next, round{id: x.next.id + 1, marks: x.current.marks, mutations: x.current.mutations[:0]}
}

// Confirmed reports whether the round waits for no owner that is expected to answer.
func (x *Rounds) Confirmed() bool {
	for w, sync := range x.current.marks {
		if w.synced < sync && !w.slow && !w.gone {
			return false
		}
	}
	return true
}

// ReleaseDoomed drops the hard-pinned objects that were replaced. Until now, a crash could have lost their successors.
func (x *Rounds) ReleaseDoomed() {
	c := x.c
	for _, id := range x.current.doomed {
		for rid, r := range c.replicasOf(c.objects.At(id)) {
			if r.state == doomed {
				c.drop(rid)
				x.current.await(c, c.segmentOf(r).owner)
			}
		}
		c.unread(id)
	}
	x.current.doomed = nil
}

// Changes ends the waiting, and returns what the journal must have before End.
func (x *Rounds) Changes() []journal.Change {
	for w, sync := range x.current.marks {
		if w.synced < sync {
			x.c.Owners.setSlow(w, true)
			x.current.bury(x.c)
		}
	}
	x.current.mutations = x.current.mutations[:0]
	return x.c.ledger.Changes()
}

// End takes the outcome of writing the changes. After an error, the next round settles this one too.
func (x *Rounds) End(changes []journal.Change, err error) {
	if x.c.ledger.Written(changes, err); err == nil {
		x.settled = x.current.id
		x.c.Owners.acceptMounts()
	}
}

func (r *round) await(c *Catalog, w *Owner) { r.marks[w] = c.Owners.mark(w) }

func (r *round) bury(c *Catalog) {
	for _, m := range r.mutations {
		c.ledger.Bury(m.hash, m.version)
	}
	r.mutations = r.mutations[:0]
}

// buryAll leaves tombstones for all open mutations, because a segment has left that may not have dropped its pieces.
func (x *Rounds) buryAll() {
	x.current.bury(x.c)
	x.next.bury(x.c)
}

// How supersede treats the old versions.
type manner uint8

const (
	removing  manner = iota
	replacing        // a hard-pinned one stays with its owners until they know the new one
	pinning          // any does
	wiping           // absent segments get the wipe instead of a tombstone
)

// supersede removes the versions of a key below one. It returns the round that makes this final, or 0 if it is. It frees no object.
func (x *Rounds) supersede(tenant uint16, k *Key, version uint64, how manner) uint64 {
	c, needed := x.c, false
	for id := *c.bucket(k.Hash); id != 0; id = c.objects.At(id).chain {
		o := c.objects.At(id)
		if o.version >= version || !c.is(o, tenant, k) {
			continue
		}
		if o.state == complete && (how == pinning || how == replacing && o.pin == info.HardPin) {
			c.retire(id, doomed)
			o.readers++
			x.next.doomed = append(x.next.doomed, id)
		} else if o.state != dead {
			c.retire(id, dropping) // it has a live replica, so it is not freed before that is dropped
		}
		for _, r := range c.replicasOf(o) {
			if r.state == doomed || r.state == dropping {
				x.next.await(c, c.segmentOf(r).owner)
				needed = true
			}
		}
	}
	switch {
	case how != wiping && c.ledger.MayHold(k.Hash):
		c.ledger.Bury(k.Hash, version)
	case needed:
		x.next.mutations = append(x.next.mutations, mutation{k.Hash, version})
	default:
		return 0
	}
	return x.Next()
}

// show returns the round to wait for before a client may learn of an object, or 0.
func (x *Rounds) show(o *object) uint64 {
	if o.flags&doubtful != 0 {
		o.flags &^= doubtful
		o.round = x.supersede(o.tenant, &Key{Bytes: x.c.key(o), Hash: o.hash}, o.version, removing)
	}
	if o.round > x.settled {
		return o.round
	}
	return 0
}
