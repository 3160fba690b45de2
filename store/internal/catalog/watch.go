package catalog

import (
	"slices"

	"github.com/serry-project/serry/internal/base/storeport"
)

// watchStep is how many objects one Scan visits.
const watchStep = 512

// Watch reports to an observer in which tiers (memory, disk) each key can be read. Scan and the notifications of later changes both
// describe a key's current state, so they can be interleaved in any way.
type Watch struct {
	c       *Catalog
	observe storeport.Observer
	cursor  ref
	end     ref // objects beyond it were made after the watch began
}

// NewWatch begins a watch. The caller must call End.
func (c *Catalog) NewWatch(observe storeport.Observer) *Watch {
	w := &Watch{c: c, observe: observe, cursor: 1, end: c.objects.End()}
	for _, t := range c.tenants {
		if t != nil {
			observe(storeport.Change{Kind: storeport.Cleared, Tenant: t.name})
		}
	}
	c.watches = append(c.watches, w)
	return w
}

// Scan reports the next few existing objects to the observer. It returns true after the last one.
func (w *Watch) Scan() (done bool) {
	end := min(w.end, w.c.objects.End())
	for stop := min(w.cursor+watchStep, end); w.cursor < stop; w.cursor++ {
		o := w.c.objects.At(w.cursor)
		w.report(storeport.Stored, o, o.tiers())
	}
	return w.cursor >= end
}

// End ends the watch.
func (w *Watch) End() {
	w.c.watches = slices.DeleteFunc(w.c.watches, func(other *Watch) bool { return other == w })
}

func (w *Watch) report(kind storeport.Kind, o *object, tiers flags) {
	for _, tier := range [...]flags{inMemory, onDisk} {
		if tiers&tier != 0 {
			w.observe(storeport.Change{Kind: kind, Disk: tier == onDisk, Tenant: w.c.tenants[o.tenant].name, Key: w.c.key(o)})
		}
	}
}

// tiers returns where an object can be read. One whose stripes are divided between memory and disks counts as on disk.
func (o *object) tiers() flags {
	switch {
	case o.state != complete:
		return 0
	case o.flags&inMemory == 0:
		return onDisk
	}
	return o.flags & (inMemory | onDisk)
}

// announce notifies the watches if an object's tiers differ from before. After a removal from one tier it reports the other tier again,
// because Dynamo's router ignores tiers and would forget the key.
func (c *Catalog) announce(o *object, before flags) {
	if len(c.watches) == 0 || o.tiers() == before {
		return
	}
	now, k := o.tiers(), Key{Bytes: c.key(o), Hash: o.hash}
	for id := *c.bucket(o.hash); id != 0; id = c.objects.At(id).chain { // during a recovery, two versions can be complete
		if other := c.objects.At(id); other != o && c.is(other, o.tenant, &k) {
			now |= other.tiers()
		}
	}
	for _, w := range c.watches {
		w.report(storeport.Removed, o, before&^now)
		w.report(storeport.Stored, o, now)
	}
}
