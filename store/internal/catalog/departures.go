package catalog

import (
	"slices"

	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
)

// A segment that leaves may have millions of replicas, so they are taken out of the index a few at a time (purged). Until that is done, the
// segment belongs to a dummy owner that never answers, and the ledger assumes that it may hold any key. A request first purges the objects
// that it names.

// nowhere is the Sink of that dummy owner. It discards all commands.
type nowhere struct{}

func (nowhere) Send(*protocol.Message) {}
func (nowhere) Flush()                 {}
func (nowhere) Close()                 {}

// leave begins to take a segment out of the index. withdrawn is true if its owner has unmounted it. Withdrawn memory is gone for good, and
// nothing is saved to a withdrawn disk. For a segment that may return, the ledger learns which keys it may hold.
func (x *Owners) leave(s *segment, withdrawn bool) {
	c, w, gone := x.c, s.owner, withdrawn && !s.Disk
	x.endReport(s)
	for i, rid := range w.drops {
		if rid != 0 && c.replicas.At(rid).segment == s.number {
			w.drops[i] = 0
		}
	}
	var fetched []ref
	for piece := range s.fetches {
		fetched = append(fetched, c.copier.endFetch(s, piece))
	}
	var filter ledger.Filter
	switch {
	case gone || s.state < opening:
	case !withdrawn && c.ledger.MayBeSavedTo(s.Segment):
		filter = c.ledger.OwnerFilter(s.Segment)
	default:
		s.keys = ledger.NewFilter(s.inactive.len + s.copies())
	}
	s.state, s.owner = leaving, &Owner{sink: nowhere{}, slow: true, silent: true, gone: true}
	is := func(other *segment) bool { return other == s }
	x.leaving, x.mounted, x.disks = append(x.leaving, s), slices.DeleteFunc(x.mounted, is), slices.DeleteFunc(x.disks, is)
	delete(x.byID, s.ID)
	delete(w.segments, s.ID)
	c.placer.rebuild()
	if gone {
		x.forget(s.Segment, true)
	} else {
		var wipes []ledger.Wipe
		for _, wipe := range c.wipes {
			wipes = append(wipes, wipe.record)
		}
		c.ledger.Left(s.Segment, filter, wipes, c.now)
		c.Rounds.tombstonePending()
	}
	if s.Device { // recreate its replicas on the other devices
		c.copier.rescan()
	}
	for _, id := range fetched {
		o := c.objects.At(id)
		o.readers--
		if s.Disk && o.state == complete {
			c.copier.wantOffload(id, o)
		}
		c.purge(id)
	}
	x.purgeSome()
}

// purgeSome purges a bounded number of replicas, and finishes the departure of each segment that has none left.
func (x *Owners) purgeSome() {
	c := x.c
	for budget := x.purgeStep; len(x.leaving) > 0; {
		s := x.leaving[0]
		for _, l := range []*list{&s.inactive, &s.lists[hardPinned], &s.lists[softPinned], &s.lists[unpinned]} {
			for l.head != 0 {
				if budget <= 0 {
					return
				}
				budget -= c.purge(c.replicas.At(l.head).object)
			}
		}
		x.byNumber[s.number], x.leaving = nil, slices.Delete(x.leaving, 0, 1)
		if s.keys != nil {
			c.ledger.Narrow(s.Segment, s.keys)
		}
	}
}

// purge frees the replicas that an object has in segments that are leaving, and returns their number. It may free the object.
func (c *Catalog) purge(id ref) (freed int) {
	o := c.objects.At(id)
	for at := &o.replicas; *at != 0; {
		rid, r := *at, c.replicas.At(*at)
		s := c.segmentOf(r)
		if s.state != leaving {
			at = &r.next
			continue
		}
		if s.keys != nil {
			s.keys.Add(o.hash)
		}
		c.setState(rid, 0)
		*at, freed = r.next, freed+1
		c.replicas.Free(rid)
	}
	c.update(id)
	return freed
}

// current is like find, but first purges the object, so that it has no replica in a segment that has left. Requests must use it.
func (c *Catalog) current(tenant uint16, k *Key) (ref, *object) {
	id, o := c.find(tenant, k)
	if o != nil && len(c.Owners.leaving) > 0 {
		c.purge(id)
		return c.find(tenant, k)
	}
	return id, o
}
