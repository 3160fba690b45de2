package catalog

import (
	"math"
	"slices"
	"time"

	"github.com/serry-project/serry/store/internal/place"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/space"
)

const (
	// An object is crowded while it has more than hotReaders readers for each replica in memory.
	hotReaders = 4
	// It earns a copy with every getsPerCopy gets that find it crowded. So copies add at most an eighth to the
	// load of its owners, and the ranks of one engine, which read a block once, earn none.
	getsPerCopy = 8
	// New extras are made while all of them take at most 1/extraShare of the pool's memory.
	extraShare = 32
	// The owners' counts of read bytes are halved after each spreadPeriod. A full budget is searched for idle
	// extras at most that often.
	spreadPeriod = time.Second
)

// spreader gives crowded objects extras (see extras.go) on less busy owners.
type spreader struct {
	c     *Catalog
	queue backlog
	bytes uint64 // the sum of all segments' extras.bytes

	nextDecay, nextShed time.Duration
	reads               []uint64 // scratch space, parallel to placer.views
	hosts               []uint64 // scratch space for the hosts that must get no extra
}

// noteGet records a get of an object in memory, with the locations that its reader has been given.
func (x *spreader) noteGet(id ref, o *object, locations []protocol.Location) {
	share := o.size
	if len(locations) > 1 {
		share /= uint64(len(locations))
	}
	for i := range locations {
		x.c.Owners.byNumber[locations[i].Segment].owner.reads += share
	}
	if o.readers == 1 {
		o.hits = 0
	}
	if o.readers <= hotReaders || !x.crowded(o, x.copies(o)) {
		return
	}
	o.hits++
	if o.hits >= getsPerCopy {
		o.hits = 0
		x.queue.push(id, o)
	}
}

// copies returns the lowest number of live and filling replicas in memory, over all stripes of an object.
func (x *spreader) copies(o *object) int {
	least, stripe, n := math.MaxInt, uint32(0), 0
	for _, r := range x.c.replicasOf(o) {
		if r.index != stripe {
			least, stripe, n = min(least, n), r.index, 0
		}
		if r.state <= live && !x.c.segmentOf(r).Disk {
			n++
		}
	}
	return min(least, n)
}

// crowded reports whether an object with so many copies needs another, and could have it.
func (x *spreader) crowded(o *object, copies int) bool {
	return int(o.readers) > hotReaders*copies && copies < min(protocol.MaxReplicas, x.c.placer.owners)
}

// tick lets the owners' past reads fade.
func (x *spreader) tick() {
	if x.c.now < x.nextDecay {
		return
	}
	x.nextDecay = x.c.now + spreadPeriod
	for w := range x.c.Owners.all {
		w.reads /= 2
	}
}

// pump starts as many of the queued copies as may run.
func (x *spreader) pump() {
	if len(x.queue.ready)+len(x.queue.lanes) > 0 {
		x.queue.pump(&x.c.copier, x.spread)
	}
}

// spread starts one more replica of each stripe of a crowded object. Only a copy whose target is busy with
// other extras stays queued. Any other that cannot start is forgotten, and later gets earn it again.
func (x *spreader) spread(id ref) outcome {
	c, o := x.c, x.c.objects.At(id)
	copies := x.copies(o)
	// During a recovery, its replicas may just not have been reported yet.
	if !c.Owners.recovered || !x.crowded(o, copies) {
		return started
	}
	for n := range c.censuses(o) {
		if len(n.taken) > copies {
			continue
		}
		bytes := o.shape().Length(n.stripe)
		if n.answering < int(o.wanted) || !x.withinBudget(bytes) {
			break
		}
		s := x.choose(o, &n, bytes)
		if s == nil {
			break
		}
		if c.copier.fetch(id, n.stripe, s, true) == blocked && c.copier.blocker != nil {
			return blocked
		}
	}
	return started
}

// withinBudget reports whether the budget has room for another extra. If not, it drops those of objects that
// have fewer readers than replicas, so that a later attempt finds room.
func (x *spreader) withinBudget(bytes uint64) bool {
	c, budget := x.c, x.c.placer.capacity/extraShare
	if x.bytes+space.Round(bytes) <= budget {
		return true
	}
	if c.now < x.nextShed || bytes > budget {
		return false
	}
	x.nextShed = c.now + spreadPeriod
	idle := func(o *object) bool { return int(o.readers) < x.copies(o) }
	dropped := 0
	for _, s := range c.placer.segments {
		if s.open() && !s.owner.slow && dropped < scanStep {
			dropped += c.dropExtras(s, idle)
		}
	}
	return false
}

// choose returns the segment for an extra, or nil. The extras of a prompt follow each other.
func (x *spreader) choose(o *object, n *census, bytes uint64) *segment {
	c, p := x.c, &x.c.placer
	x.reads, x.hosts = x.reads[:0], x.hosts[:0]
	if o.wanted > 1 {
		for _, r := range c.inMemoryOf(o, n.stripe) {
			x.hosts = append(x.hosts, c.segmentOf(r).owner.host)
		}
	}
	for i, s := range p.segments {
		x.reads = append(x.reads, s.owner.reads)
		if c.now < s.extras.barredUntil || c.copier.stalled(s) || slices.Contains(x.hosts, s.owner.host) {
			x.reads[i] = place.Barred
		}
	}
	r, busiest := place.Request{Bytes: bytes, Taken: n.taken, Homes: p.homes[:0]}, uint64(0)
	for _, i := range n.taken {
		busiest = max(busiest, p.segments[i].owner.reads)
	}
	homes := new(sites)
	if o.prompt != 0 {
		homes = &c.prompts.home(o.prompt).extras
	}
	for _, number := range homes {
		if s := c.Owners.find(number); s != nil {
			r.Homes = append(r.Homes, s.view)
		}
	}
	i := place.ChooseExtra(p.views, x.reads, busiest, &r)
	if i < 0 {
		return nil
	}
	homes.set(len(n.taken), p.segments[i].number)
	return p.segments[i]
}
