package catalog

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
)

// named returns the memory segments with the given names that take objects.
func (c *Catalog) named(names []string) (views []int, err error) {
	for _, name := range names {
		if len(c.placer.byName[name]) == 0 {
			return nil, fmt.Errorf("%w: no client named %.300q has memory that takes objects", protocol.ErrNoSegment, name)
		}
		views = append(views, c.placer.byName[name]...)
	}
	return views, nil
}

// Replicate takes one step of protocol.Replicate.
func (c *Catalog) Replicate(tenant string, key []byte, add, drop []string) (done bool, err error) {
	id, o := c.findByName(tenant, key)
	if o == nil {
		return true, protocol.ErrNotFound
	}
	for _, name := range drop {
		if slices.Contains(add, name) {
			return true, fmt.Errorf("%w: %.300q is both added and dropped", protocol.ErrInvalid, name)
		}
		if !c.hasReplica(o, name, -1, live) {
			return true, fmt.Errorf("%w: %.300q has no replica in memory", protocol.ErrNoSegment, name)
		}
	}
	done, err = c.addReplicas(id, add, len(drop))
	if !done || err != nil {
		return done, err
	}
	for rid, r := range c.replicasOf(o) {
		switch s := c.segmentOf(r); {
		case r.state != live || s.Disk:
		case slices.Contains(drop, s.Name):
			c.drop(rid)
		case r.extra && slices.Contains(add, s.Name):
			c.makeOrdinary(rid)
		}
	}
	o.wanted = uint8(min(max(c.coverage(o, live).memory, 1), protocol.MaxReplicas))
	c.replaceLost(o)
	for stripe := range o.shape().Stripes() {
		c.dropSharingExtras(o, uint32(stripe))
	}
	c.update(id)
	return true, nil
}

// addReplicas starts the copies that Replicate lacks, and reports whether there are none. dropped is the number
// of replicas that Replicate will drop afterwards.
func (c *Catalog) addReplicas(id ref, add []string, dropped int) (done bool, err error) {
	o := c.objects.At(id)
	planned := c.coverage(o, live).memory - dropped
	for i, name := range add {
		if !slices.Contains(add[:i], name) && !c.hasReplica(o, name, -1, live) {
			planned++
		}
	}
	// The copies record the planned number. Otherwise the next master would take them for extras.
	defer func(wanted uint8) { o.wanted = wanted }(o.wanted)
	o.wanted = uint8(min(max(planned, int(o.wanted)), protocol.MaxReplicas))
	done = true
	for _, name := range add {
		only, err := c.named([]string{name})
		if err != nil {
			return true, err
		}
		for stripe := range o.shape().Stripes() {
			if c.hasReplica(o, name, stripe, live) {
				continue
			}
			done = false
			if !c.hasReplica(o, name, stripe, filling) && c.copier.toMemory(id, uint32(stripe), only) == impossible {
				return true, fmt.Errorf("%w in %.300q", protocol.ErrNoSpace, name)
			}
		}
	}
	return done, nil
}

// hasReplica reports whether the named client's memory has a replica of a stripe in the given state. A stripe of -1 matches any.
func (c *Catalog) hasReplica(o *object, name string, stripe int, state replicaState) bool {
	for _, r := range c.replicasOf(o) {
		if s := c.segmentOf(r); r.state == state && !s.Disk && s.Name == name && (stripe < 0 || int(r.index) == stripe) {
			return true
		}
	}
	return false
}

func (c *Catalog) findByName(tenant string, key []byte) (ref, *object) {
	t := c.byName[tenant]
	if t == nil {
		return 0, nil
	}
	return c.current(t.id, &Key{Bytes: key, Hash: ledger.KeyHash(t.hash, key)})
}
