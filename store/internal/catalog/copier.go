package catalog

import (
	"time"

	"github.com/serry-project/serry/store/internal/place"
	"github.com/serry-project/serry/store/internal/protocol"
)

const (
	// An owner runs at most so many fetches into each tier, and starts none beyond so many bytes.
	maxFetches    = 32
	maxFetchBytes = 64 << 20

	fetchPause    = 100 * time.Millisecond // after a fetch has failed
	diskPause     = time.Second            // after a disk has failed
	diskLimitTime = 10 * time.Second       // how long a disk that was full keeps its lower limit
	rescanPeriod  = 30 * time.Second       // while objects lack replicas
)

// copier has owners copy stripes: to restore replicas, to offload them to a disk, and to promote them from one.
type copier struct {
	c                  *Catalog
	restores, offloads queue
	pausedUntil        time.Duration
	cursor             ref // of the scan for objects that need something; 0 without one
	scanned            time.Duration
}

type queue []handle

func (q *queue) push(h handle) { *q = append(*q, h) }

// outcome is that of an attempt to start copies.
type outcome uint8

const (
	started    outcome = iota // or there was nothing to do
	blocked                   // try again later
	impossible                // no segment can take it
)

// load is the running fetches into one tier of an owner.
type load struct {
	fetches int
	bytes   uint64
}

func (s *segment) load() *load {
	if s.Disk {
		return &s.owner.diskLoad
	}
	return &s.owner.memoryLoad
}

func (x *copier) busy() bool { return len(x.restores) > 0 || len(x.offloads) > 0 || x.cursor != 0 }

func (x *copier) notePut(id ref, o *object) {
	if x.writesThrough() {
		x.offloads.push(handle{id, o.version})
		x.pumpOffloads()
	}
}

func (x *copier) writesThrough() bool { return len(x.c.Owners.disks) > 0 && !x.c.policy.OffloadOnEvict }

func (x *copier) noteDiskHit(id ref, o *object) {
	o.hits = min(o.hits, 254) + 1
	if after := x.c.policy.PromoteAfter; after > 0 && int(o.hits) >= min(after, 255) && o.flags&promoted == 0 {
		o.flags |= promoted
		x.restores.push(handle{id, o.version})
		x.pump()
	}
}

// rescan follows a change of the segments, after which other copies may be needed or possible.
func (x *copier) rescan() { x.cursor = 1 }

func (x *copier) scan() {
	c := x.c
	if x.cursor == 0 && c.counts.degraded > 0 && c.now-x.scanned > rescanPeriod && len(c.Owners.mounted) > 1 {
		x.rescan()
	}
	if x.cursor == 0 || len(x.restores) > scanStep {
		return
	}
	for end := min(x.cursor+4*scanStep, c.objects.End()); x.cursor < end; x.cursor++ {
		switch o := c.objects.At(x.cursor); {
		case o.state == partial && !c.ledger.MayHold(o.hash):
			c.discard(x.cursor)
		case o.state == complete:
			if o.flags&degraded != 0 {
				x.restores.push(handle{x.cursor, o.version})
			}
			if o.flags&onDisk == 0 && x.writesThrough() && len(x.offloads) < c.objects.Len() {
				x.offloads.push(handle{x.cursor, o.version})
			}
		}
	}
	if x.cursor >= c.objects.End() {
		x.cursor, x.scanned = 0, c.now
	}
}

// pump starts as many of the queued copies as may run.
func (x *copier) pump() {
	if x.c.Owners.Recovering() {
		return
	}
	for n := 0; n < scanStep && len(x.restores) > 0 && x.c.now >= x.pausedUntil; n++ {
		if h := x.restores[0]; x.c.resolve(h) != nil && x.restore(h.id) == blocked {
			break
		}
		x.restores = x.restores[1:]
	}
	x.pumpOffloads()
}

func (x *copier) pumpOffloads() {
	for n := 0; n < scanStep && len(x.offloads) > 0; n++ {
		if h := x.offloads[0]; x.c.resolve(h) != nil && x.offload(h.id) == blocked {
			break
		}
		x.offloads = x.offloads[1:]
	}
}

// census is the replicas of one stripe.
type census struct {
	taken          []int // memory segments that have it or are getting it, and stay in the pool
	live           int   // of those
	onDisk, toDisk bool
	source         *Owner // has it in memory
}

func (x *copier) census(o *object, stripe uint32) (n census) {
	for _, r := range x.c.replicasOf(o) {
		if r.index > stripe {
			break
		}
		switch s := x.c.segmentOf(r); {
		case r.index != stripe || r.state != live && r.state != filling:
		case s.Disk:
			n.onDisk, n.toDisk = n.onDisk || r.state == live, n.toDisk || r.state == filling
		default:
			if r.state == live {
				n.source = s.owner
			}
			if s.draining > 0 {
				continue
			}
			if n.taken = append(n.taken, s.view); r.state == live {
				n.live++
			}
		}
	}
	return n
}

// restore gives every stripe of an object its replicas in memory.
func (x *copier) restore(id ref) outcome {
	c, o := x.c, x.c.objects.At(id)
	if o.flags&(degraded|promoted) == 0 {
		return started
	}
	t := c.tenants[o.tenant]
	if quota := c.quota(t); quota > 0 && o.flags&degraded == 0 && o.readers == 0 && t.used+o.size > quota {
		if c.evictor.fromTenant(t, t.used+o.size-quota, Demand); o.state != complete || t.used+o.size > quota {
			o.flags &^= promoted
			return impossible
		}
	}
	for stripe := range uint32(o.shape().Stripes()) {
		for result := started; result == started && len(x.census(o, stripe).taken) < int(o.wanted); {
			if result = x.toMemory(id, stripe, nil); result == blocked {
				return blocked
			}
		}
	}
	o.flags, o.hits = o.flags&^promoted, 0
	return started
}

// toMemory starts one more replica of a stripe, in one of the given segments if there are any.
func (x *copier) toMemory(id ref, stripe uint32, only []int) outcome {
	c, o := x.c, x.c.objects.At(id)
	request := place.Request{Bytes: o.shape().Length(stripe), Taken: x.census(o, stripe).taken, Only: only}
	s, fits := c.placer.choose(&request)
	if fits {
		return x.fetch(id, stripe, s)
	}
	if s == nil {
		return impossible
	}
	o.readers++ // it must not make room for itself
	defer func() { o.readers-- }()
	if c.evictor.makeRoom(s, request.Bytes, Demand) {
		return blocked
	}
	return impossible
}

// offload copies the stripes of an object to disks.
func (x *copier) offload(id ref) outcome {
	c, o := x.c, x.c.objects.At(id)
	if o.flags&onDisk != 0 {
		return started
	}
	if o.state != complete {
		return impossible
	}
	for stripe := range uint32(o.shape().Stripes()) {
		n := x.census(o, stripe)
		if n.onDisk || n.toDisk {
			continue
		}
		bytes := c.diskBytes(o, stripe)
		s := x.chooseDisk(n.source, bytes)
		switch {
		case s == nil || o.size > s.diskLimit*uint64(len(c.Owners.disks)):
			return impossible
		case c.Rounds.show(o) != 0 || s.load().full(): // a disk gets only what no older version can outlive
			return blocked
		case s.diskUsed+bytes > s.diskLimit:
			o.readers++
			c.evictor.fromDisk(s, s.diskUsed+bytes-s.diskLimit)
			if o.readers--; s.diskUsed+bytes > s.diskLimit && s.load().fetches == 0 {
				return impossible
			}
		}
		if s.diskUsed+bytes > s.diskLimit || x.fetch(id, stripe, s) == blocked {
			return blocked
		}
	}
	return started
}

// chooseDisk prefers a disk with room, then that of the owner who has the stripe, then the least busy one.
func (x *copier) chooseDisk(source *Owner, bytes uint64) (found *segment) {
	best := 0
	for _, s := range x.c.Owners.disks {
		if x.c.now > s.limitedUntil {
			s.diskLimit = s.Size
		}
		if !s.open() || s.owner.slow || x.c.now < s.pausedUntil || s.diskLimit < bytes {
			continue
		}
		score := 1 + maxFetches - s.load().fetches
		if s.owner == source {
			score += 2 * maxFetches
		}
		if s.diskUsed+bytes <= s.diskLimit {
			score += 4 * maxFetches
		}
		if score > best {
			found, best = s, score
		}
	}
	return found
}

func (l *load) full() bool { return l.fetches >= maxFetches || l.bytes >= maxFetchBytes }

// fetch has the owner of a segment with room copy a stripe into it.
func (x *copier) fetch(id ref, stripe uint32, s *segment) outcome {
	c, o := x.c, x.c.objects.At(id)
	piece := protocol.PieceID{Version: o.version, Index: stripe}
	if _, ending := s.fetches[piece]; ending || s.load().full() || s.owner.slow {
		return blocked
	}
	rid, r := c.placer.allocate(id, stripe, s, filling)
	m := c.Owners.message(protocol.Fetch, s)
	m.Sources = m.Sources[:0]
	for _, source := range c.replicasOf(o) {
		if source.index == stripe && source.state == live {
			m.Sources, r.checksum = append(m.Sources, c.location(source)), source.checksum
		}
	}
	m.Piece = c.piece(o, r)
	c.Owners.send(s.owner, m)
	o.readers++
	s.fetches[piece] = rid
	s.load().fetches++
	s.load().bytes += m.Piece.Bytes()
	return started
}

// endFetch returns the object of a fetch, whose reader the caller must release.
func (x *copier) endFetch(s *segment, piece protocol.PieceID) ref {
	id := x.c.replicas.At(s.fetches[piece]).object
	delete(s.fetches, piece)
	s.load().fetches--
	s.load().bytes -= x.c.objects.At(id).shape().Length(piece.Index)
	return id
}

func (x *copier) fetched(s *segment, piece protocol.PieceID, status protocol.Status) {
	c, rid := x.c, s.fetches[piece]
	if rid == 0 {
		return
	}
	id := x.endFetch(s, piece)
	o := c.objects.At(id)
	switch {
	case c.replicas.At(rid).state != filling:
	case status != protocol.OK:
		c.release(rid)
		x.failed(handle{id, o.version}, s, piece, status)
	default:
		if s.Disk {
			c.counters.Offloads++
		} else if x.census(o, piece.Index).source == nil {
			c.counters.Promotions++
		} else {
			c.counters.Restores++
		}
		c.publish(rid)
	}
	o.readers--
	c.update(id)
	x.pump()
}

func (x *copier) failed(h handle, s *segment, piece protocol.PieceID, status protocol.Status) {
	c := x.c
	switch {
	case status == protocol.Corrupt:
		for _, r := range c.replicasOf(c.objects.At(h.id)) {
			if r.index == piece.Index && r.state == live {
				c.Suspect(r.segment, piece)
			}
		}
	case s.Disk && status == protocol.NoSpace: // its file system is full, so its capacity is lowered
		s.diskLimit, s.limitedUntil = min(s.diskLimit, s.diskUsed-s.diskUsed/32), c.now+diskLimitTime
	case s.Disk:
		s.pausedUntil = c.now + diskPause
	}
	if !s.Disk {
		x.pausedUntil = c.now + fetchPause
		x.restores.push(h)
	} else if x.writesThrough() {
		x.offloads.push(h)
	}
}
