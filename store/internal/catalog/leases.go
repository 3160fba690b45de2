package catalog

// A lease lets its reader use the replicas that were live at its Lookup. So the memory of a dropped replica is
// free once the leases from before the drop have ended. A hot object always has readers, so waiting for
// all of them would keep that memory for good.

// lateLeases counts the leases of an object that cannot name any of its dropped replicas.
type lateLeases struct {
	after uint64 // the number of the last Lookup before the latest drop was confirmed
	count uint32
}

// beingRead reports whether an object has a lease or is being copied. Nothing may evict it then.
func (o *object) beingRead() bool { return o.readers > 0 }

// addReader begins a lease of the current Lookup.
func (c *Catalog) addReader(id ref, o *object) {
	o.readers++
	if o.flags&lingers != 0 {
		late := c.late[id]
		late.count++
		c.late[id] = late
	}
}

// releaseReader ends one lease of an object. lookup is the number of its Lookup, or 0 for a reader within the
// master. It may free the object.
func (c *Catalog) releaseReader(id ref, lookup uint64) {
	o := c.objects.At(id)
	o.readers--
	if o.flags&lingers != 0 {
		if late := c.late[id]; lookup > late.after {
			late.count--
			c.late[id] = late
		}
	}
	if c.mayReadDropped(id, o) {
		return
	}
	if o.state != complete || o.flags&lingers != 0 {
		c.update(id)
	}
}

// linger keeps the memory of a replica that its owner has forgotten, until the present readers are done.
func (c *Catalog) linger(rid ref) {
	id := c.replicas.At(rid).object
	c.setState(rid, dropped)
	c.objects.At(id).flags |= lingers
	c.late[id] = lateLeases{after: c.lookups}
}

// mayReadDropped reports whether a reader of the object may still use one of its dropped replicas.
func (c *Catalog) mayReadDropped(id ref, o *object) bool {
	if o.flags&lingers == 0 {
		return o.readers > 0
	}
	return o.readers > c.late[id].count
}

// releaseDropped frees the dropped replicas of an object, which no reader may use any more.
func (c *Catalog) releaseDropped(id ref, o *object) {
	if o.flags&lingers == 0 {
		return
	}
	o.flags &^= lingers
	delete(c.late, id)
	for rid, r := range c.replicasOf(o) {
		if r.state == dropped {
			c.release(rid)
		}
	}
}
