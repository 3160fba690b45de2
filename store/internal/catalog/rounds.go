package catalog

import (
	"slices"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/journal"
)

// Rounds makes removals and replacements final, many at a time. The caller runs one round after the other:
//
//	Begin; wait for Confirmed; DropReplaced; wait for Confirmed; End
//
// The caller may give up either wait, and the round then writes tombstones instead. Later rounds run while the journal is being written,
// so a journal that is slow or full delays only the changes that need a record.
//
// A request gets a ticket for its round, and waits until Final returns true for it. Ticket 0 is always final. Among the tickets that are
// issued in one turn of the catalog, waiting for the highest is enough.
type Rounds struct {
	c             *Catalog
	current, next round
	deferredDrops int // the number of replicas whose drop waits for the confirmation of a new version

	ended      uint64   // the last round that has ended
	written    uint64   // the last round whose changes the journal has
	writing    uint64   // the last round whose changes are being written; 0 while none are
	tombstoned []uint64 // the rounds after written that wrote tombstones for lack of confirmations, in order

	// The ledger's stamps at the start of the rounds in written and writing. All puts up to settled are final.
	settled, settling uint64
}

// A ticket is (the number of a round << needBits) | a need. The need says what the ticket requires besides the end of that round.
const (
	needOwners   = iota // the owners' confirmations, or the tombstones that stand in for them
	needPrevious        // like needOwners, for both this round and the previous one
	needJournal         // all changes of the ledger must be in the journal

	needBits = 2
)

// round is one batch of removals and replacements, and the confirmations that it waits for.
type round struct {
	id              uint64
	stamp           uint64            // the ledger's stamp when the round began
	mutations       []mutation        // the removals that owners have to confirm
	marks           map[*Owner]uint64 // for each of those owners, the Sync that it has to answer
	replaced        []ref             // the replaced objects that are kept until their new versions are confirmed
	wanted          bool
	wroteTombstones bool
}

// mutation is the removal of all versions of a key below version.
type mutation struct{ hash, version uint64 }

func (x *Rounds) init(c *Catalog) {
	x.c, x.current.marks, x.next = c, map[*Owner]uint64{}, round{id: 1, marks: map[*Owner]uint64{}}
}

// Final reports whether the changes that a ticket stands for survive any crash.
func (x *Rounds) Final(ticket uint64) bool {
	return ticket>>needBits <= x.written || x.finalUnwritten(ticket)
}

func (x *Rounds) finalUnwritten(ticket uint64) bool {
	id, need := ticket>>needBits, ticket%(1<<needBits)
	_, buried := slices.BinarySearch(x.tombstoned, id)
	if need == needPrevious && !buried {
		_, buried = slices.BinarySearch(x.tombstoned, id-1)
	}
	return id <= x.ended && need != needJournal && !buried
}

// Next returns a ticket that is final once the ledger's current changes are in the journal.
func (x *Rounds) Next() uint64 { return x.ticket(needJournal) }

func (x *Rounds) ticket(need uint64) uint64 {
	x.next.wanted = true
	return x.next.id<<needBits | need
}

// Due reports whether a round should begin.
func (x *Rounds) Due() bool {
	return x.next.wanted || x.writing == 0 && (x.written < x.ended || x.c.ledger.Dirty())
}

// Begin starts the next round.
func (x *Rounds) Begin() {
	clear(x.current.marks)
	x.current, x.next = x.next, round{id: x.next.id + 1, marks: x.current.marks, mutations: x.current.mutations[:0]}
	x.current.stamp = x.c.ledger.Stamp()
}

// Confirmed reports whether every owner that the current round waits for has answered, is slow, or is gone.
func (x *Rounds) Confirmed() bool {
	for w, sync := range x.current.marks {
		if w.synced < sync && !w.slow && !w.gone {
			return false
		}
	}
	return true
}

// DropReplaced drops the old versions of the round's hard-pinned replacements. They were kept until now, because a crash could have lost
// the new versions.
func (x *Rounds) DropReplaced() {
	c := x.c
	for _, id := range x.current.replaced {
		for rid, r := range c.replicasOf(c.objects.At(id)) {
			if r.state == dropDeferred {
				c.drop(rid)
				x.current.await(c, c.segmentOf(r).owner)
			}
		}
		c.releaseReader(id, 0)
	}
	x.current.replaced = nil
}

// End ends the round. If it returns changes, the caller must write them to the journal and call Written. Until then, End returns no more
// changes.
func (x *Rounds) End() []journal.Change {
	for w, sync := range x.current.marks {
		if w.synced < sync {
			x.c.Owners.setSlow(w, true)
			x.current.writeTombstones(x.c)
		}
	}
	x.current.mutations = x.current.mutations[:0]
	x.ended = x.current.id
	if x.current.wroteTombstones {
		x.tombstoned = append(x.tombstoned, x.ended)
	}
	if x.writing != 0 {
		return nil
	}
	x.writing, x.settling = x.ended, x.current.stamp
	changes := x.c.ledger.Changes()
	if len(changes) == 0 {
		x.Written(nil, nil)
	}
	return changes
}

// Written records the result of writing changes to the journal. After an error, a later End returns them again.
func (x *Rounds) Written(changes []journal.Change, err error) {
	x.c.ledger.Written(changes, err)
	if err == nil {
		x.written, x.settled = x.writing, x.settling
		x.tombstoned = slices.DeleteFunc(x.tombstoned, func(id uint64) bool { return id <= x.written })
		x.c.Owners.acceptMounts()
	}
	x.writing = 0
}

func (r *round) await(c *Catalog, w *Owner) { r.marks[w] = c.Owners.mark(w) }

// writeTombstones writes tombstones for the round's mutations, so that they no longer depend on confirmations.
func (r *round) writeTombstones(c *Catalog) {
	for _, m := range r.mutations {
		c.ledger.AddTombstone(m.hash, m.version)
		r.wroteTombstones = true
	}
	r.mutations = r.mutations[:0]
}

// tombstonePending writes tombstones for all unconfirmed mutations. It is called when a segment leaves, which may not have dropped its pieces.
func (x *Rounds) tombstonePending() {
	x.current.writeTombstones(x.c)
	x.next.writeTombstones(x.c)
}

// supersedeMode says how supersede treats the old versions of a key.
type supersedeMode uint8

const (
	removing  supersedeMode = iota
	replacing               // a hard-pinned old version is kept until the owners have confirmed the new one
	pinning                 // the new version is hard-pinned, so any old version is kept that long
	wiping                  // absent segments get the wipe instead of a tombstone
)

// supersede removes all versions of a key below version. It returns the ticket that makes this final, or 0 if it already is. It frees no
// object.
func (x *Rounds) supersede(tenant uint16, k *Key, version uint64, how supersedeMode) uint64 {
	c, needed := x.c, false
	c.ledger.NoteChange(k.Hash)
	for id := *c.bucket(k.Hash); id != 0; id = c.objects.At(id).chain {
		o := c.objects.At(id)
		if o.state == writing || o.version >= version || !c.is(o, tenant, k) {
			continue
		}
		if o.state == complete && (how == pinning || how == replacing && o.pin == info.HardPin) {
			c.retire(id, dropDeferred)
			o.readers++
			x.next.replaced = append(x.next.replaced, id)
		} else if o.state != dead {
			c.retire(id, dropping) // it has a live replica, so it stays allocated until the drop is confirmed
		}
		for _, r := range c.replicasOf(o) {
			if r.state == dropDeferred || r.state == dropping {
				x.next.await(c, c.segmentOf(r).owner)
				needed = true
			}
		}
	}
	switch {
	case how != wiping && c.ledger.MayHold(k.Hash):
		c.ledger.AddTombstone(k.Hash, version)
		return x.Next()
	case needed:
		x.next.mutations = append(x.next.mutations, mutation{k.Hash, version})
		return x.ticket(needOwners)
	}
	return 0
}

// show returns the ticket to wait for before a client may learn of an object, or 0. If an earlier master may have left older versions, it
// removes them first.
func (x *Rounds) show(o *object) uint64 {
	if o.flags&mayHaveOlder != 0 {
		o.flags &^= mayHaveOlder
		o.round = x.supersede(o.tenant, &Key{Bytes: x.c.key(o), Hash: o.hash}, o.version, removing)
	}
	// Always return a ticket of the next round, so that the caller can combine the tickets of a request with max.
	switch id := o.round >> needBits; {
	case x.Final(o.round):
		return 0
	case id == x.next.id:
		return o.round
	case id > x.ended && o.round%(1<<needBits) == needOwners:
		return x.ticket(needPrevious)
	}
	return x.Next()
}
