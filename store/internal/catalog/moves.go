package catalog

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
)

// drainStep is how many replicas of a list one step of a drain visits.
const drainStep = 256

// Drain empties memory segments.
type Drain struct {
	DiskOnly bool // copy nothing to other memory
	Moved    int  // replicas that have left the segments

	c        *Catalog
	segments []*segment
	targets  []string
	stuck    int // visits since anything could be done
}

// NewDrain closes the segments with the given names or IDs. Finish must follow at once if Step succeeds, and Cancel otherwise.
func (c *Catalog) NewDrain(names, targets []string) (*Drain, error) {
	d := &Drain{c: c, targets: targets}
	for _, name := range names {
		found := false
		for _, s := range c.Owners.mounted {
			if s.Name == name || s.ID.String() == name {
				if found = true; !s.Disk {
					d.segments = append(d.segments, s)
				}
			}
		}
		if !found {
			return nil, fmt.Errorf("%w: %.300q", protocol.ErrNoSegment, name)
		}
	}
	d.close(1)
	if _, err := c.named(targets); err != nil {
		d.Cancel()
		return nil, err
	}
	return d, nil
}

func (d *Drain) close(n int) {
	for _, s := range d.segments {
		s.draining += n
	}
	d.c.placer.rebuild()
}

// Cancel opens the segments again.
func (d *Drain) Cancel() { d.close(-1) }

// Finish tells the owners, so that the segments stay closed under a later master.
func (d *Drain) Finish() {
	for _, s := range d.segments {
		d.c.Owners.send(s.owner, d.c.Owners.message(protocol.Drained, s))
	}
}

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

// Step starts some copies, and drops what has been copied.
func (d *Drain) Step() (done bool, err error) {
	only, err := d.c.named(d.targets)
	if err != nil {
		return true, err
	}
	left, incoming := 0, 0
	for _, s := range d.segments {
		if d.c.Owners.find(s.number) != s {
			return true, fmt.Errorf("%w: %q left the pool during the drain, so some objects may not have been moved; drain it again if it returns",
				protocol.ErrNoSegment, s.Name)
		}
		for i := range s.lists {
			l := &s.lists[i]
			for n := min(l.len, drainStep); n > 0 && l.len > 0; n-- {
				rid := l.tail
				if d.c.toFront(l, bySegment, rid); d.vacate(rid, only) == impossible {
					d.stuck++
				} else {
					d.stuck = 0
				}
			}
			left += l.len
		}
		incoming += s.incoming
	}
	if left > 0 && d.stuck >= pins*left {
		err = fmt.Errorf("%w for the only replica of %d stripes; add memory or a disk", protocol.ErrNoSpace, left)
	}
	return err != nil || left+incoming == 0, err
}

func (d *Drain) vacate(rid ref, only []int) outcome {
	c := d.c
	id, stripe := c.replicas.At(rid).object, c.replicas.At(rid).index
	o := c.objects.At(id)
	n := c.census(o, stripe)
	switch {
	case d.DiskOnly && !n.onDisk:
		return c.copier.offload(id)
	case d.DiskOnly:
	case len(n.taken) > n.live, n.live < int(o.wanted) && c.copier.toMemory(id, stripe, only) != impossible:
		return blocked
	case n.live == 0 && !n.onDisk:
		return c.copier.offload(id)
	}
	c.drop(rid)
	c.update(id)
	d.Moved++
	return started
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
			if done = false; !c.hasReplica(o, name, stripe, filling) && c.copier.toMemory(id, uint32(stripe), only) == impossible {
				return true, fmt.Errorf("%w in %.300q", protocol.ErrNoSpace, name)
			}
		}
	}
	if !done {
		return false, nil
	}
	for rid, r := range c.replicasOf(o) {
		if s := c.segmentOf(r); r.state == live && !s.Disk && slices.Contains(drop, s.Name) {
			c.drop(rid)
		}
	}
	o.wanted = uint8(min(max(c.coverage(o, live).memory, 1), protocol.MaxReplicas))
	c.update(id)
	return true, nil
}

// hasReplica reports whether the memory of a client has a stripe, or with -1 any.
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
