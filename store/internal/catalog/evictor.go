package catalog

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/serry-project/serry/store/info"
)

// Urgency determines which objects an eviction may take. It rises while a put waits.
type Urgency uint8

// The urgencies.
const (
	background Urgency = iota // unpinned objects that no client is about to read; they are offloaded first if there is a disk
	Demand                    // also soft-pinned ones, if there are no others
	Force                     // also objects that a client has found with Exist, and not read yet
	Desperate                 // also objects that are not on a disk yet
)

const (
	// maxSkips bounds the objects that one eviction passes over.
	maxSkips = 128
	// neededTime is how long restores avoid a segment after an eviction from it, so that they do not take what was freed for puts.
	neededTime = 5 * time.Second
)

// evictor frees space, from the least recently used end of a segment's or a tenant's lists. It never scans the whole index.
// Every eviction of an object ends in evict or evictWhole, and both refuse one that has readers.
type evictor struct {
	c        *Catalog
	active   bool // the pool has passed its high watermark, and is not back below the low one
	demanded bool // a put has reserved space; only then may eviction start, because copies must not cause it
	cursor   ref  // the last object that findEndedPins has visited
}

// sweep holds the parameters and the progress of one eviction from a segment or a tenant.
type sweep struct {
	lists   *[pins]list
	which   int
	disk    bool
	urgency Urgency
	bytes   uint64 // how many bytes to free
	objects int    // the most objects that it may still evict

	segment *segment // if not nil, only this segment lacks room, so objects keep their other replicas
	hole    uint64   // hole and spare are as in shortage
	spare   bool

	freed      uint64
	laps       int  // how many objects it has kept for another lap
	offloading bool // a candidate is on its way to a disk
}

func (e *evictor) batchBytes() uint64 {
	return uint64(float64(e.c.placer.capacity) * min(e.c.policy.EvictionRatio, 0.02))
}

func (e *evictor) objectOf(rid ref) *object { return e.c.objects.At(e.c.replicas.At(rid).object) }

// pinEnded reports whether an object's soft pin has expired. If its last use is unknown, the pin counts from when an owner reported it.
func (e *evictor) pinEnded(o *object) bool {
	since := o.used
	if o.flags&adopted != 0 {
		since = o.leased
	}
	return e.c.now-since > time.Duration(o.pinTime)*time.Second
}

// findEndedPins visits a few objects, and moves those whose soft pin has expired to the end of their lists, where eviction looks. Pins
// differ in length, so the least recently used one need not expire first.
func (e *evictor) findEndedPins() {
	c := e.c
	for n := min(scanStep/4, c.objects.End()-1); n > 0 && c.counts.soft > 0; n-- {
		e.cursor = e.cursor%(c.objects.End()-1) + 1
		o := c.objects.At(e.cursor)
		if o.state != complete || o.pin != info.SoftPin || !e.pinEnded(o) {
			continue
		}
		for rid, r := range c.replicasOf(o) {
			if s := c.segmentOf(r); r.state == live && !e.pinEnded(e.objectOf(s.lists[softPinned].tail)) {
				c.toBack(&s.lists[softPinned], bySegment, rid)
			}
			listed := r.state == live && !c.segmentOf(r).Disk && !r.extra
			if l := &c.tenants[o.tenant].lists[softPinned]; listed && !e.pinEnded(e.objectOf(l.tail)) {
				c.toBack(l, byTenant, rid)
			}
		}
	}
}

// rank returns an object's position in the order of eviction, lowest first. It is math.MaxInt64 for an object that is never evicted.
func (e *evictor) rank(o *object) int64 {
	switch {
	case o.pin == info.NoPin || o.pin == info.SoftPin && e.pinEnded(o):
		return int64(o.used)
	case o.pin == info.SoftPin && !e.c.policy.KeepSoftPinned:
		return int64(o.used) + math.MaxInt64/2
	}
	return math.MaxInt64
}

// oldest returns the rank of the object that a segment would evict next, or math.MaxInt64 if it has nothing to evict.
func (e *evictor) oldest(s *segment) int64 {
	age := int64(math.MaxInt64)
	for i := range hardPinned {
		if rid := s.lists[i].tail; rid != 0 {
			age = min(age, e.rank(e.objectOf(rid)))
		}
	}
	return age
}

// oldestOf returns the segment with the oldest object, or nil.
func (e *evictor) oldestOf(segments []*segment) (found *segment) {
	age := int64(math.MaxInt64)
	for _, s := range segments {
		if a := e.oldest(s); a < age && s.open() && !s.owner.slow {
			found, age = s, a
		}
	}
	return found
}

// background keeps some memory free, so that puts need not wait. The argument limits the number of objects that it evicts.
func (e *evictor) background(objects int) {
	p := &e.c.policy
	for objects > 0 {
		capacity, available, _ := e.c.placer.totals()
		used, low := float64(capacity-available), max(p.HighWatermark-p.EvictionRatio, 0)*float64(capacity)
		e.active = e.demanded && used > p.HighWatermark*float64(capacity) || e.active && used > low
		if !e.active {
			e.demanded = false
			return
		}
		x := sweep{bytes: uint64(used-low) + 1, objects: min(objects, 16)}
		if s := e.oldestOf(e.c.placer.segments); s != nil {
			x.lists, s.neededUntil = &s.lists, e.c.now+neededTime
			e.run(&x)
		}
		objects -= 16 - x.laps*3/4 // a lap is cheaper than an eviction
		if x.freed == 0 && x.laps == 0 {
			e.active = x.offloading
			return
		}
	}
}

// makeRoom evicts from a memory segment, and reports whether space is being freed there.
func (e *evictor) makeRoom(short shortage, u Urgency) bool {
	s := short.segment
	if s.freeing >= short.bytes {
		return !s.owner.slow
	}
	s.neededUntil = e.c.now + neededTime
	x := sweep{lists: &s.lists, urgency: u, bytes: short.bytes - s.freeing, objects: scanStep, segment: s, hole: short.hole, spare: short.spare}
	if u >= Force { // free extra space, so that the next puts do not wait as long
		x.bytes = max(x.bytes, e.batchBytes())
	}
	e.run(&x)
	return !s.owner.slow && (s.freeing > 0 || x.offloading)
}

func (e *evictor) fromTenant(t *tenant, bytes uint64, u Urgency, spare bool) {
	if t.unsorted && !e.c.Owners.mountingMemory() {
		e.c.sortLists(&t.lists, byTenant)
		t.unsorted = false
	}
	e.run(&sweep{lists: &t.lists, which: byTenant, urgency: u, bytes: bytes, objects: scanStep, spare: spare})
}

func (e *evictor) fromDisk(s *segment, bytes uint64) {
	e.run(&sweep{lists: &s.lists, disk: true, urgency: Force, bytes: bytes, objects: scanStep})
}

// dropOldest removes one object from all tiers, and reports whether there was one.
func (e *evictor) dropOldest() bool {
	for range maxSkips {
		s := e.oldestOf(e.c.Owners.mounted)
		if s == nil || e.c.policy.NoEviction {
			return false
		}
		id := e.c.replicas.At(cmp.Or(s.lists[unpinned].tail, s.lists[softPinned].tail)).object
		if e.evictWhole(id) {
			return true
		}
		e.c.beginLap(id, 0) // it is being read, so it counts as used now
	}
	return false
}

// evictWhole removes an object from all tiers unless it is leased, and reports whether it did.
func (e *evictor) evictWhole(id ref) bool {
	if e.c.objects.At(id).beingRead() {
		return false
	}
	e.c.counters.Evictions++
	e.c.discard(id)
	return true
}

// run carries out a sweep. Under Policy.NoEviction it frees only the memory of objects that are on a disk.
func (e *evictor) run(x *sweep) {
	if e.c.policy.NoEviction && x.disk {
		return
	}
	x.spare = x.spare || e.c.policy.NoEviction
	e.pass(x, false)
	if x.urgency >= Demand && !e.c.policy.KeepSoftPinned && (x.lists[unpinned].len == 0 || x.urgency >= Force && !x.offloading) {
		e.pass(x, true)
	}
}

// pass makes one pass of a sweep. It evicts unpinned objects and those whose soft pin has expired, or soft-pinned ones if soft is set.
func (e *evictor) pass(x *sweep, soft bool) {
	c := e.c
	var passed [pins]ref // for each list, the last replica that was skipped and left in place
	next := func(list int) ref {
		if passed[list] != 0 && c.replicas.At(passed[list]).state == live {
			return c.replicas.At(passed[list]).links[x.which].prev
		}
		return x.lists[list].tail
	}
	for skips := 0; x.freed < x.bytes && x.objects > 0 && skips < maxSkips; {
		list, rid := unpinned, next(unpinned)
		if s := next(softPinned); soft || s != 0 && e.pinEnded(e.objectOf(s)) && (rid == 0 || e.objectOf(s).used < e.objectOf(rid).used) {
			list, rid = softPinned, s
		}
		if rid == 0 {
			return
		}
		id, o := c.replicas.At(rid).object, e.objectOf(rid)
		switch {
		case x.urgency == background && float64(o.size) > float64(c.placer.capacity)*(1-c.policy.HighWatermark+c.policy.EvictionRatio):
			return // evicting it would free far more than needed; leave it to a put that needs the space
		case !e.redundant(x, o) && e.awaitsDisk(x, id, o):
			passed[list], x.offloading = rid, true
			skips++
		case e.inUse(x, o):
			c.toFront(&x.lists[list], x.which, rid)
			skips++
		case e.spared(x, o):
			passed[list] = rid
			skips++
		case x.laps < scanStep && e.loses(x, o) && c.reuse.earnsLap(o):
			c.beginLap(id, o.usage.laps()+1)
			x.laps++
			if x.urgency == background { // another segment may have older objects now
				x.objects--
			}
		case x.hole <= o.shape().Length(c.replicas.At(rid).index):
			e.take(x, id)
		case !e.clearHole(x, rid, soft):
			passed[list], x.offloading = rid, true
			skips += maxSkips / 8
		}
	}
}

// loses reports whether the pool would lose an object if the sweep evicted it.
func (e *evictor) loses(x *sweep, o *object) bool {
	if x.disk {
		return o.flags&inMemory == 0
	}
	return o.flags&onDisk == 0 && !e.redundant(x, o)
}

// redundant reports whether the sweep can drop just o's replicas in x.segment, because each of those stripes is also in other memory.
func (e *evictor) redundant(x *sweep, o *object) bool {
	if x.segment == nil || o.wanted == 1 || e.c.policy.NoEviction {
		return false
	}
	for n := range e.c.censuses(o) {
		if n.answering < 2 && slices.Contains(n.taken, x.segment.view) {
			return false
		}
	}
	return true
}

// spared reports whether the sweep must skip an object, because x.spare is set and it would lose its last readable replica.
func (e *evictor) spared(x *sweep, o *object) bool {
	return x.spare && !e.redundant(x, o) && !e.onAnsweringDisks(o)
}

func (e *evictor) onAnsweringDisks(o *object) bool {
	for _, r := range e.c.replicasOf(o) {
		if s := e.c.segmentOf(r); r.state == live && s.Disk && s.owner.slow {
			return false
		}
	}
	return o.flags&onDisk != 0
}

// take evicts an object with its group, or only its replicas in the sweep's segment if it has others.
func (e *evictor) take(x *sweep, id ref) {
	c, o := e.c, e.c.objects.At(id)
	if !e.redundant(x, o) {
		e.evictGroup(x, id)
		return
	}
	for rid, r := range c.replicasOf(o) {
		if r.state == live && r.segment == x.segment.number {
			c.drop(rid)
			x.freed += o.shape().Length(r.index)
		}
	}
	x.objects--
	c.counters.ReplicaEvictions++
	c.update(id)
}

func (e *evictor) inUse(x *sweep, o *object) bool {
	return o.beingRead() || x.urgency < Force && o.flags&promised != 0 && o.leased > e.c.now
}

// awaitsDisk reports whether an object must stay in memory until it has been offloaded to a disk. It starts that offload.
func (e *evictor) awaitsDisk(x *sweep, id ref, o *object) bool {
	return !x.disk && x.urgency < Desperate && o.flags&onDisk == 0 && e.c.copier.offload(id) < stalled
}

func (e *evictor) evictGroup(x *sweep, id ref) {
	var members []ref
	for at := e.c.objects.At(id).peers.next; at != 0 && at != id; at = e.c.objects.At(at).peers.next {
		members = append(members, at)
	}
	e.evict(x, id)
	for _, member := range members {
		if o := e.c.objects.At(member); o.state == complete && o.pin != info.HardPin && o.readers == 0 && !e.awaitsDisk(x, member, o) &&
			(!x.spare || e.onAnsweringDisks(o)) {
			e.evict(x, member)
		}
	}
}

// evict drops an object's replicas in the sweep's tier. If that leaves the object incomplete, it discards the whole object.
// It leaves a leased object alone.
func (e *evictor) evict(x *sweep, id ref) {
	c := e.c
	o, before := c.objects.At(id), x.freed
	if o.beingRead() {
		return
	}
	for rid, r := range c.replicasOf(o) {
		s := c.segmentOf(r)
		if r.state != live || s.Disk != x.disk {
			continue
		}
		c.drop(rid)
		if x.disk && x.lists == &s.lists {
			x.freed += c.diskBytes(o, r.index)
		} else if x.which == byTenant && !r.extra || x.lists == &s.lists {
			x.freed += o.shape().Length(r.index)
		}
	}
	x.objects--
	if x.disk {
		c.counters.DiskEvictions++
	} else if o.flags&inMemory != 0 || x.freed > before {
		c.counters.Evictions, c.counters.EvictedBytes, o.hits = c.counters.Evictions+1, c.counters.EvictedBytes+o.size, 0
	}
	c.update(id)
	if o.state != complete {
		c.reuse.noteEviction(o, c.counts.objects)
	}
	if o.state == partial {
		c.discard(id)
	}
}
