package catalog

import (
	"math"
	"time"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/place"
	"github.com/serry-project/serry/store/internal/protocol"
)

const (
	// An owner gets no new fetch into a tier while this many fetches, or this many bytes, are in flight there.
	maxFetches    = 32
	maxFetchBytes = 64 << 20
	// maxBatchedFetches replaces maxFetches for memory whose owner fetches in batches.
	maxBatchedFetches = 512
	// A disk for which more than maxQueuedBytes wait passes its prompts on to others.
	maxQueuedBytes = 4 << 30

	fetchPause    = 100 * time.Millisecond // the pause of all restores after a fetch into memory has failed
	diskPause     = time.Second            // how long a disk gets no fetches after one has failed
	diskLimitTime = 10 * time.Second       // how long a disk that was full keeps its lower limit
	retryPeriod   = 100 * time.Millisecond // how often the copies that could not start are retried
	stallTime     = 5 * time.Second        // a tier gets no more fetches if none has ended for this long
)

// copier directs the owners to copy stripes: to restore lost replicas, to offload stripes to a disk, and to promote them from a disk to
// memory.
type copier struct {
	c                  *Catalog
	restores, offloads backlog
	devices            backlog
	pausedUntil        time.Duration
	retried            time.Duration
	cursor             ref      // the next object of the scan that rescan starts; 0 if no scan is running
	blocker            *segment // the target whose running fetches have blocked the last copy
}

func (x *copier) init(c *Catalog) {
	x.c, x.restores.member, x.offloads.member, x.devices.member = c, toRestore, toOffload, toDevices
}

// load counts the running fetches into one tier of an owner.
type load struct {
	fetches int
	bytes   uint64
	queued  uint64 // the bytes of the objects that wait in lanes
	batched bool
	moved   time.Duration // the last progress: when the first fetch began, or the latest one ended
}

func (l *load) full() bool {
	return l.fetches >= maxBatchedFetches || l.fetches >= maxFetches && !l.batched || l.bytes >= maxFetchBytes
}

// stalled reports whether a segment should get no copies now, because it is slow, has just failed, or makes no progress.
func (x *copier) stalled(s *segment) bool {
	return s.owner.slow || x.c.now < s.pausedUntil || s.load().fetches > 0 && x.c.now-s.load().moved > stallTime
}

func (s *segment) load() *load {
	if s.Disk {
		return &s.owner.diskLoad
	}
	return &s.owner.memoryLoad
}

// loadOf is like load, but returns that of the extras if extra is set.
func (s *segment) loadOf(extra bool) *load {
	if extra {
		return &s.owner.extraLoad
	}
	return s.load()
}

func (x *copier) busy() bool {
	return len(x.restores.ready) > 0 || len(x.offloads.ready) > 0 || len(x.devices.ready) > 0 || x.cursor != 0
}

func (x *copier) notePut(id ref, o *object) {
	x.wantOffload(id, o)
	x.pumpDisks()
}

// pumpDisks starts queued copies to disks. Replicas on block devices go first, because one of those makes an offload unnecessary.
func (x *copier) pumpDisks() {
	x.devices.pump(x, x.toDevices)
	x.offloads.pump(x, x.offload)
}

func (x *copier) wantOffload(id ref, o *object) {
	if o.onDevices > 0 {
		x.devices.push(id, o)
	}
	if o.flags&onDisk == 0 && x.writesThrough() {
		x.offloads.push(id, o)
	}
}

func (x *copier) writesThrough() bool { return len(x.c.Owners.disks) > 0 && !x.c.policy.OffloadOnEvict }

func (x *copier) noteDiskHit(id ref, o *object) {
	o.hits = min(o.hits, 254) + 1
	if after := x.c.policy.PromoteAfter; after > 0 && int(o.hits) >= min(after, 255) && o.flags&promoted == 0 {
		o.flags |= promoted
		x.restores.push(id, o)
		x.pump()
	}
}

// rescan retries all waiting copies, and starts a scan of all objects. Call it when the set of segments has changed, since other copies may
// be needed or possible then.
func (x *copier) rescan() {
	x.cursor = 1
	x.restores.wake()
	x.offloads.wake()
	x.devices.wake()
}

// scan retries some of the copies that could not start, and takes one step of the scan that rescan has started.
func (x *copier) scan() {
	c := x.c
	if c.now-x.retried >= retryPeriod {
		x.retried = c.now
		x.restores.retry()
		x.offloads.retry()
		x.devices.retry()
	}
	if x.cursor == 0 || len(c.Owners.leaving) > 0 {
		return
	}
	for end := min(x.cursor+4*scanStep, c.objects.End()); x.cursor < end; x.cursor++ {
		switch o := c.objects.At(x.cursor); {
		case o.state == partial && !c.ledger.MayHold(o.hash):
			c.discard(x.cursor)
		case o.state == complete:
			x.wantOffload(x.cursor, o)
		}
	}
	if x.cursor >= c.objects.End() {
		x.cursor = 0
	}
}

// pump starts as many of the queued copies as may run.
func (x *copier) pump() {
	if x.c.Owners.Recovering() {
		return
	}
	if x.c.now >= x.pausedUntil && x.c.Owners.recovered { // during a recovery, a missing replica may just not have been reported yet
		x.restores.pump(x, x.restore)
	}
	x.pumpDisks()
	x.c.spreader.pump()
}

// restore starts the copies that give every stripe of an object its wanted replicas in memory. It never evicts the last replica of another
// object.
func (x *copier) restore(id ref) (result outcome) {
	c, o := x.c, x.c.objects.At(id)
	if o.flags&(degraded|promoted) == 0 {
		return started
	}
	if x.withinQuota(o) {
		for n := range c.censuses(o) {
			attempt := started
			for attempt == started && len(n.taken) < int(o.wanted) {
				attempt = x.restoreStripe(id, &n)
			}
			if attempt == blocked {
				return blocked
			}
			result = max(result, attempt)
		}
	} else {
		result = impossible
	}
	o.flags, o.hits = o.flags&^promoted, 0
	if o.flags&degraded == 0 {
		return started // a failed promotion is not retried; later gets request it again
	}
	return result
}

// withinQuota reports whether an object's tenant has room in its quota for one more replica. For a promotion it first evicts to make room.
func (x *copier) withinQuota(o *object) bool {
	t := x.c.tenants[o.tenant]
	quota := x.c.quota(t)
	if quota == 0 || o.pin == info.HardPin || o.readers > 0 && o.flags&promoted != 0 {
		return true
	}
	if t.used+o.size > quota && o.flags&promoted != 0 {
		o.readers++ // keeps the eviction from choosing this object
		x.c.evictor.fromTenant(t, t.used+o.size-quota, Demand, true)
		o.readers--
	}
	return t.used+o.size <= quota
}

// restoreStripe starts one more replica of a stripe, and adds it to the census.
//
// An ordinary object gets only free memory that puts do not need. One that is hard-pinned, or is read from a disk, also displaces
// replicas that are not the last of their objects.
func (x *copier) restoreStripe(id ref, n *census) outcome {
	c, o := x.c, x.c.objects.At(id)
	if !n.readable {
		return stalled
	}
	request := place.Request{Bytes: o.shape().Length(n.stripe), Taken: n.taken, FreeOnly: true, Now: math.MaxInt64}
	urgent := o.pin == info.HardPin || o.flags&promoted != 0
	if capacity, available, _ := c.placer.totals(); !urgent {
		request.Now = int64(c.now)
		if float64(capacity-available+request.Bytes) > c.policy.HighWatermark*float64(capacity) {
			return impossible
		}
	}
	s, fits := c.placer.choose(o, &request)
	if !fits && c.yieldExtras(&request, request.Bytes, true) == afterDrops {
		return blocked
	}
	if urgent && (!fits || s.owner.slow) {
		request.FreeOnly = false
		s, fits = c.placer.choose(o, &request)
	}
	result := x.copyTo(id, n.stripe, shortage{segment: s, bytes: request.Bytes, spare: true}, fits)
	if result == started {
		n.taken = append(n.taken, s.view)
	}
	return result
}

// toMemory starts one more replica of a stripe for Replicate. If only is not empty, the replica goes to one of those segments. It evicts
// like a put.
func (x *copier) toMemory(id ref, stripe uint32, only []int) outcome {
	c, o := x.c, x.c.objects.At(id)
	n := c.census(o, stripe)
	if !n.readable {
		return stalled
	}
	request := place.Request{Bytes: o.shape().Length(stripe), Taken: n.taken, Only: only}
	s, fits := c.placer.choose(o, &request)
	if !fits && c.yieldExtras(&request, request.Bytes, true) != noYield {
		return blocked
	}
	return x.copyTo(id, stripe, shortage{segment: s, bytes: request.Bytes}, fits)
}

// copyTo starts a fetch into the segment that the placer has chosen, or the eviction that must come first.
func (x *copier) copyTo(id ref, stripe uint32, short shortage, fits bool) outcome {
	switch {
	case short.segment == nil:
		return impossible
	case x.stalled(short.segment):
		return stalled
	case fits:
		return x.fetch(id, stripe, short.segment, false)
	}
	o := x.c.objects.At(id)
	o.readers++ // keeps the eviction from choosing this object
	defer func() { o.readers-- }()
	short.hole = short.bytes // unlike a put, a copy cannot fall back to smaller stripes
	if x.c.evictor.makeRoom(short, Demand) {
		return blocked
	}
	return impossible
}

// offload copies the stripes of an object to disks.
func (x *copier) offload(id ref) outcome {
	if x.c.objects.At(id).flags&onDisk != 0 {
		return started
	}
	return x.offloadStripes(id)
}

// offloadStripes copies to disks those stripes of an object that are on no disk, or only on a draining one.
func (x *copier) offloadStripes(id ref) outcome {
	c, o := x.c, x.c.objects.At(id)
	if o.state != complete || len(c.Owners.disks) == 0 {
		return impossible
	}
	for n := range c.censuses(o) {
		if n.onDisk || n.toDisk {
			continue
		}
		result := x.toDisk(id, &n, c.placer.chooseDisk(o, &n, diskFilter{}))
		if result == impossible {
			result = x.toDisk(id, &n, c.placer.chooseDisk(o, &n, diskFilter{roomFirst: true}))
		}
		if result != started {
			return result
		}
	}
	return started
}

// diskSpace returns the capacity of all disks.
func (x *copier) diskSpace() (bytes uint64) {
	for _, s := range x.c.Owners.disks {
		bytes += s.diskLimit
	}
	return bytes
}

// toDisk starts the copy of a stripe to the disk that chooseDisk has returned, and evicts from that disk if it must.
func (x *copier) toDisk(id ref, n *census, s *segment) outcome {
	c, o := x.c, x.c.objects.At(id)
	bytes := c.diskBytes(o, n.stripe)
	switch {
	case s == nil || o.size > x.diskSpace():
		return impossible
	case !n.readable || x.stalled(s):
		return stalled
	case c.Rounds.show(o) != 0: // a disk gets an object only once the removal of its older versions is final
		return unsettled
	case s.load().full():
		x.blocker = s
		return blocked
	case s.diskUsed+bytes > s.diskLimit:
		o.readers++
		c.evictor.fromDisk(s, s.diskUsed+bytes-s.diskLimit)
		o.readers--
		if s.diskUsed+bytes > s.diskLimit && s.load().fetches == 0 {
			return impossible
		}
	}
	if s.diskUsed+bytes > s.diskLimit {
		return blocked
	}
	return x.fetch(id, n.stripe, s, false)
}

// fetch tells the owner of a segment to copy a stripe into it. The segment must have room.
func (x *copier) fetch(id ref, stripe uint32, s *segment, extra bool) outcome {
	c, o, load := x.c, x.c.objects.At(id), s.loadOf(extra)
	piece := protocol.PieceID{Version: o.version, Index: stripe}
	if load.full() {
		x.blocker = s
		return blocked
	}
	if _, ending := s.fetches[piece]; ending {
		return blocked
	}
	c.Rounds.show(o) // so that the copy does not inherit a Piece.Replaces that has long been settled
	rid, r := c.placer.allocate(id, stripe, s, filling, extra)
	c.keyLogger.log(s, o)
	m := c.Owners.message(protocol.Fetch, s)
	m.Sources = m.Sources[:0]
	for _, source := range c.replicasOf(o) {
		if source.index == stripe && source.state == live && c.segmentOf(source).state != leaving {
			m.Sources, r.checksum = append(m.Sources, c.location(source)), source.checksum
		}
	}
	if extra && len(m.Sources) > 1 {
		// The owner reads the first of the nearest. All sources are busy, so a prompt's blocks take them in turn.
		first := (o.version + uint64(stripe)) % uint64(len(m.Sources))
		m.Sources[0], m.Sources[first] = m.Sources[first], m.Sources[0]
	}
	m.Piece = c.piece(o, r)
	c.Owners.send(s.owner, m)
	o.readers++
	s.fetches[piece] = rid
	if load.fetches == 0 {
		load.moved = c.now
	}
	load.fetches++
	load.bytes += m.Piece.Bytes()
	return started
}

// endFetch removes a fetch from its segment, and returns its object. The caller must decrement that object's readers.
func (x *copier) endFetch(s *segment, piece protocol.PieceID) ref {
	r := x.c.replicas.At(s.fetches[piece])
	id, load := r.object, s.loadOf(r.extra)
	delete(s.fetches, piece)
	load.fetches--
	load.moved = x.c.now
	load.bytes -= x.c.objects.At(id).shape().Length(piece.Index)
	return id
}

func (x *copier) fetched(s *segment, piece protocol.PieceID, status protocol.Status) {
	c, rid := x.c, s.fetches[piece]
	if rid == 0 {
		return
	}
	id := x.endFetch(s, piece)
	o, extra := c.objects.At(id), c.replicas.At(rid).extra
	switch {
	case c.replicas.At(rid).state != filling:
	case status != protocol.OK:
		c.release(rid)
		x.failed(id, s, piece, status, extra)
	case extra:
		c.counters.ExtrasMade++
		c.setState(rid, live)
	default:
		if s.Disk {
			c.counters.Offloads++
		} else if c.census(o, piece.Index).source == nil {
			c.counters.Promotions++
		} else {
			c.counters.Restores++
		}
		c.setState(rid, live)
		c.keepAge(rid)
	}
	o.readers--
	c.update(id)
	x.pump()
}

func (x *copier) failed(id ref, s *segment, piece protocol.PieceID, status protocol.Status, extra bool) {
	c, o := x.c, x.c.objects.At(id)
	switch {
	case status == protocol.Corrupt:
		for _, r := range c.replicasOf(o) {
			if r.index == piece.Index && r.state == live {
				c.Suspect(r.segment, piece)
			}
		}
	case s.Disk && status == protocol.NoSpace: // its file system is full, so lower its capacity for a while
		s.diskLimit, s.limitedUntil = min(s.diskLimit, s.diskUsed-s.diskUsed/32), c.now+diskLimitTime
	case s.Disk:
		s.pausedUntil = c.now + diskPause
	}
	switch {
	case extra:
		s.extras.barredUntil = c.now + barTime
	case !s.Disk:
		x.pausedUntil = c.now + fetchPause
		x.restores.push(id, o)
	default:
		x.wantOffload(id, o)
	}
}
