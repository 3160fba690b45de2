package catalog

import (
	"math"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/space"
)

// Segments and tenants keep one list of live replicas for each kind of pin. These are the indices of the lists.
const (
	unpinned = iota
	softPinned
	hardPinned
	pins
)

func (o *object) list() int { return int(o.pin - info.NoPin) }

func (c *Catalog) segmentOf(r *replica) *segment { return c.Owners.byNumber[r.segment] }

func (c *Catalog) diskBytes(o *object, stripe uint32) uint64 {
	return disk.Footprint(len(c.tenants[o.tenant].name)+int(o.keyBytes), o.shape().Length(stripe))
}

// setState changes a replica's state, and updates the lists and byte counts of its segment and tenant. In state 0 it is in none of them.
func (c *Catalog) setState(rid ref, to replicaState) {
	r := c.replicas.At(rid)
	s := c.segmentOf(r)
	c.account(rid, r, s, false)
	r.state = to
	c.account(rid, r, s, true)
	c.placer.refresh(s)
}

func (c *Catalog) account(rid ref, r *replica, s *segment, add bool) {
	if r.state == 0 {
		return
	}
	o := c.objects.At(r.object)
	t, bytes, sign := c.tenants[o.tenant], o.shape().Length(r.index), uint64(1)
	if !add {
		sign = math.MaxUint64
	}
	enlist := func(l *list, which int) {
		if add {
			c.push(l, which, rid)
		} else {
			c.unlink(l, which, rid)
		}
	}
	if r.state == live {
		enlist(&s.lists[o.list()], bySegment)
	} else {
		enlist(&s.inactive, bySegment)
	}
	if r.state == dropDeferred {
		c.Rounds.deferredDrops += int(sign)
	}
	if s.Disk {
		if r.state < dropping { // a dropped replica counts as free, because the owner deletes it before it runs out of space
			s.diskUsed += sign * c.diskBytes(o, r.index)
		}
		if r.state <= live && o.pin == info.HardPin {
			s.pinned += sign * c.diskBytes(o, r.index)
		}
		return
	}
	s.padding += sign * (space.Round(bytes) - bytes)
	if r.extra {
		c.accountExtra(r, s, space.Round(bytes), sign)
	} else if r.state <= live {
		t.used += sign * bytes
	}
	if r.state == live || r.state == filling && r.extra {
		enlist(c.tenantList(o, r), byTenant)
	}
	switch r.state {
	case reserved, filling:
		s.incoming += int(sign)
	case live:
		enlist(&s.granules[r.offset()/granule], byAddress)
		if o.pin == info.HardPin && !r.extra {
			s.pinned += sign * space.Round(bytes)
		}
	case dropDeferred, dropping, quarantined:
		s.freeing += sign * space.Round(bytes)
	}
}

// tenantList returns the list in which a live replica in memory is linked byTenant.
func (c *Catalog) tenantList(o *object, r *replica) *list {
	if r.extra {
		return &c.segmentOf(r).extras.list
	}
	return &c.tenants[o.tenant].lists[o.list()]
}

// release frees a replica and its space.
func (c *Catalog) release(rid ref) {
	r := c.replicas.At(rid)
	if s := c.segmentOf(r); !s.Disk {
		s.space.Free(r.offset(), c.objects.At(r.object).shape().Length(r.index))
	}
	c.setState(rid, 0)
	c.freeReplica(rid)
}

// drop tells the owner of a replica to forget it. The caller must then call update on the object.
func (c *Catalog) drop(rid ref) {
	r := c.replicas.At(rid)
	s := c.segmentOf(r)
	c.setState(rid, dropping)
	s.witness.changed = s.Disk
	m := c.Owners.message(protocol.Drop, s)
	m.Piece.PieceID = protocol.PieceID{Version: c.objects.At(r.object).version, Index: r.index}
	c.Owners.send(s.owner, m)
	s.owner.drops, s.owner.needSync = append(s.owner.drops, rid), true
}

// piece describes a replica to its owner.
func (c *Catalog) piece(o *object, r *replica) protocol.Piece {
	return protocol.Piece{
		PieceID: protocol.PieceID{Version: o.version, Index: r.index}, Shape: o.shape(), Tenant: c.tenants[o.tenant].name, Key: c.key(o),
		Checksum: r.checksum, Offset: r.offset(), Group: o.group, Replicas: o.wanted, DeviceReplicas: o.onDevices, Pin: o.pin, PinSeconds: o.pinTime,
		Replaces: o.flags&mayHaveOlder != 0 || !c.Rounds.Final(o.round),
	}
}

// publish makes a replica that a client has written readable, and has its owner remember it.
func (c *Catalog) publish(rid ref) {
	r := c.replicas.At(rid)
	c.setState(rid, live)
	s := c.segmentOf(r)
	c.keyLogger.log(s, c.objects.At(r.object))
	m := c.Owners.message(protocol.Add, s)
	m.Piece = c.piece(c.objects.At(r.object), r)
	c.Owners.send(s.owner, m)
}

// coverage counts those replicas of an object that are in a given state.
type coverage struct {
	stripes   int // the number of stripes that have at least one
	memory    int // the lowest number in memory, over all stripes, without extras
	devices   int // the lowest number on block devices, over all stripes
	anyMemory bool
	anyExtra  bool
	disk      bool // every stripe is on a disk
}

func (c *Catalog) coverage(o *object, state replicaState) coverage {
	x, onDisk := coverage{memory: math.MaxInt, devices: math.MaxInt}, 0
	for rid := o.replicas; rid != 0; {
		memory, extra, disk, devices := 0, 0, 0, 0
		for stripe := c.replicas.At(rid).index; rid != 0 && c.replicas.At(rid).index == stripe; rid = c.replicas.At(rid).next {
			if r := c.replicas.At(rid); r.state == state && c.segmentOf(r).Disk {
				disk = 1
				if c.segmentOf(r).Device {
					devices++
				}
			} else if r.state == state && r.extra {
				extra, x.anyExtra = 1, true
			} else if r.state == state {
				memory++
			}
		}
		x.stripes, onDisk = x.stripes+min(memory+extra+disk, 1), onDisk+disk
		x.memory, x.devices, x.anyMemory = min(x.memory, memory), min(x.devices, devices), x.anyMemory || memory > 0
	}
	stripes := o.shape().Stripes()
	x.disk = onDisk == stripes
	if x.stripes < stripes {
		x.memory = 0
	}
	return x
}

// count adds an object to the pool's totals if n is 1, or subtracts it if n is -1.
func (c *Catalog) count(o *object, n int64) {
	if o.state != complete {
		return
	}
	c.counts.objects += n
	c.counts.bytes += n * int64(o.size)
	c.tenants[o.tenant].objects += n
	if o.flags&(degraded|offDevices) != 0 {
		c.counts.degraded += n
	}
	switch o.pin {
	case info.SoftPin:
		c.counts.soft += n
	case info.HardPin:
		c.counts.hard += n
	}
}

// update recomputes an object's state, and frees the replicas that are no longer needed. It may free the object too. Call it after every
// change of the object's replicas or readers.
func (c *Catalog) update(id ref) {
	o := c.objects.At(id)
	if o.stored() {
		c.classify(id, o)
	}
	if !c.mayReadDropped(id, o) {
		c.releaseDropped(id, o)
	}
	if o.readers == 0 && o.state == dead && o.replicas == 0 {
		c.freeObject(id)
	}
}

func (c *Catalog) classify(id ref, o *object) {
	x := c.coverage(o, live)
	if x.anyExtra && x.memory < int(o.wanted) {
		c.replaceLost(o)
		x = c.coverage(o, live)
	}
	if x.stripes == 0 {
		c.retire(id, dropping)
		return
	}
	defer c.announce(o, o.tiers())
	c.count(o, -1)
	o.state = partial
	if x.stripes == o.shape().Stripes() {
		o.state = complete
	}
	o.set(inMemory, x.memory > 0)
	o.set(onDisk, x.disk)
	o.set(offDevices, x.devices < int(o.onDevices))
	o.set(degraded, o.state == complete && x.memory < int(o.wanted) && (x.anyMemory || o.pin == info.HardPin))
	c.count(o, 1)
	if o.flags&degraded != 0 {
		c.copier.restores.push(id, o)
	}
}

// retire hides an object for good, and drops its replicas, or defers that if the state to asks for it. The caller must then call update.
func (c *Catalog) retire(id ref, to replicaState) {
	o := c.objects.At(id)
	defer c.announce(o, o.tiers())
	c.count(o, -1)
	c.groups.leave(&c.index, id)
	o.state = dead
	for rid, r := range c.replicasOf(o) {
		switch {
		case r.state != live && r.state != filling:
		case to == dropDeferred:
			c.setState(rid, dropDeferred)
		default:
			c.drop(rid)
		}
	}
}

// discard drops all replicas of an object.
func (c *Catalog) discard(id ref) {
	c.retire(id, dropping)
	c.update(id)
}

// touch marks an object and its group as used now, and moves their replicas to the front of the LRU lists.
func (c *Catalog) touch(id ref) {
	if c.objects.At(id).used != c.now {
		c.beginLap(id, 0)
	}
}

// beginLap moves an object and its group to the front of the LRU lists, for the given lap since their use.
func (c *Catalog) beginLap(id ref, lap int) {
	for at := id; ; {
		o := c.objects.At(at)
		o.usage = o.usage.uses() | usage(lap<<useBits)
		o.used, o.flags = c.now, o.flags&^adopted
		for rid, r := range c.replicasOf(o) {
			if s := c.segmentOf(r); r.state == live {
				c.toFront(&s.lists[o.list()], bySegment, rid)
				if !s.Disk {
					c.toFront(c.tenantList(o, r), byTenant, rid)
				}
			}
		}
		at = o.peers.next
		if at == 0 || at == id {
			return
		}
	}
}
