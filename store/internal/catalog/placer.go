package catalog

import (
	"cmp"
	"math"
	"slices"

	"github.com/serry-project/serry/store/internal/place"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/space"
)

// placer keeps views of the segments for package place, and allocates replicas in the segments that place chooses.
type placer struct {
	c        *Catalog
	segments []*segment
	views    []place.Segment // parallel to segments
	byName   map[string][]int
	largest  uint64
	owners   int    // the number of owners that accept objects
	others   uint64 // the memory of all those owners except the largest

	capacity, available, unpinned uint64 // sums over the segments that accept objects

	diskViews        []place.Segment // parallel to Owners.disks; chooseDisk fills them anew
	diskCapacity     uint64          // the sum of their sizes
	clock, diskClock place.Clock
	rebuilds         int

	request place.Request
	homes   [protocol.MaxReplicas]int // backs Request.Homes
	draws   uint64
}

// rebuild recomputes all views and sums. Call it when a segment is added, removed, opened or closed.
func (p *placer) rebuild() {
	p.segments, p.views, p.byName, p.largest = nil, nil, map[string][]int{}, 0
	p.capacity, p.available, p.unpinned = 0, 0, 0
	p.rebuilds++
	owners, most, names := map[*Owner]uint64{}, uint64(0), map[string]int{}
	for _, s := range p.c.Owners.mounted {
		if s.Disk {
			continue
		}
		s.view, s.available = len(p.views), 0
		names[s.Name] = cmp.Or(names[s.Name], len(names)+1)
		v := place.Segment{Owner: s.owner.number, Host: s.owner.host, Name: names[s.Name], Size: s.Size / space.Align * space.Align, Closed: !s.open()}
		p.segments, p.views = append(p.segments, s), append(p.views, v)
		if !v.Closed {
			p.byName[s.Name], p.largest, p.capacity = append(p.byName[s.Name], s.view), max(p.largest, v.Size), p.capacity+v.Size
			owners[s.owner] += v.Size
			most = max(most, owners[s.owner])
		}
		p.refresh(s)
	}
	p.owners, p.others = len(owners), p.capacity-most
}

// need returns the total bytes of an object's replicas. It leaves out replicas for which the pool has too few or too small owners.
func (p *placer) need(size uint64, replicas uint8) uint64 {
	return size + min(size*uint64(min(int(replicas), max(p.owners, 1))-1), p.others)
}

// refresh updates the view of a segment. Call it after every change of the segment.
func (p *placer) refresh(s *segment) {
	if s.Disk || s.state == leaving {
		return
	}
	v := &p.views[s.view]
	available, unpinned := s.space.FreeBytes()+s.freeing+s.extras.bytes, v.Size-s.pinned
	if !v.Closed {
		p.available, p.unpinned = p.available+available-s.available, p.unpinned+unpinned-v.Unpinned
	}
	v.NeededUntil, v.Free, v.Lead = int64(s.neededUntil), s.space.FreeBytes(), s.lead
	s.available, v.Largest, v.Unpinned, v.Slow = available, s.space.Largest(), unpinned, s.owner.slow
}

// totals returns the bytes of all memory, of what is free, being freed or held by extras, and of what is not hard-pinned.
func (p *placer) totals() (capacity, available, unpinned uint64) {
	return p.capacity, p.available, p.unpinned
}

// prepare sets the preferred and avoided segments for the next calls of place.
func (p *placer) prepare(cl *Client, o *protocol.PutOptions) {
	r := &p.request
	r.Preferred, r.Avoid = r.Preferred[:0], r.Avoid[:0]
	for _, name := range o.Preferred {
		r.Preferred = append(r.Preferred, p.byName[name]...)
	}
	if p.c.policy.PreferLocal {
		r.Preferred, r.Local = append(r.Preferred, p.byName[cl.name]...), p.localTo(cl)
	}
	for _, number := range o.Avoid {
		if s := p.c.Owners.find(uint32(number)); s != nil && !s.Disk && !slices.Contains(r.Avoid, s.view) {
			for _, same := range s.owner.segments { // the writer cannot reach the owner's other segments either
				if !same.Disk {
					r.Avoid = append(r.Avoid, same.view)
				}
			}
		}
	}
}

// follow completes a request with a random draw, and with the homes of an object's prompt in one tier.
func (p *placer) follow(o *object, r *place.Request, disk bool) {
	p.draws++
	r.Draw, r.Homes, r.Batch = p.draws*0xd1342543de82ef95, p.homes[:0], 0
	if o.prompt == 0 {
		return
	}
	h := p.c.prompts.home(o.prompt)
	r.Batch = max(h.bytes, r.Bytes)
	for _, number := range h.sites(disk) {
		if s := p.c.Owners.find(number); s != nil && !slices.Contains(r.Taken, s.view) {
			r.Homes = append(r.Homes, s.view)
		}
	}
}

// settle makes a segment the home for one replica of an object's prompt.
func (p *placer) settle(o *object, s *segment, replica int) {
	if o.prompt == 0 {
		return
	}
	h := p.c.prompts.home(o.prompt)
	if former := p.c.Owners.find(h.memory[0]); former != nil && !s.Disk && replica == 0 {
		h.spilled = h.spilled || former.owner != s.owner
	}
	h.sites(s.Disk).set(replica, s.number)
}

// choose returns the memory for a replica of o, or nil. If fits is false, that segment can evict something,
// or is already freeing space.
func (p *placer) choose(o *object, r *place.Request) (s *segment, fits bool) {
	r.Clock = p.clock
	p.follow(o, r, false)
	i, fits := place.Choose(p.views, p.largest, r)
	if i >= 0 && !fits {
		views := slices.Clone(p.views)
		for n, s := range p.segments {
			views[n].Oldest = p.c.evictor.oldest(s)
			if views[n].Oldest == math.MaxInt64 && s.freeing == 0 {
				views[n].Unpinned = 0
			}
		}
		i, fits = place.Choose(views, p.largest, r)
	}
	if i < 0 {
		return nil, false
	}
	if fits {
		p.settle(o, p.segments[i], len(r.Taken))
	}
	return p.segments[i], fits
}

// diskFilter narrows the choice of a disk.
type diskFilter struct {
	newDevice bool     // only a block device that lacks the stripe
	names     []string // unless empty, only the disks of these clients
	roomFirst bool     // free room outranks the shares
}

func (f *diskFilter) admits(s *segment, n *census) bool {
	if f.newDevice && (!s.Device || slices.Contains(n.devices, s)) {
		return false
	}
	return s.open() && (len(f.names) == 0 || slices.Contains(f.names, s.Name))
}

// chooseDisk returns the disk for a stripe, or nil. A disk that can evict counts as having room. So every
// disk gets its share of the writes, and all keep their objects for about equally long.
func (p *placer) chooseDisk(o *object, n *census, f diskFilter) *segment {
	c, largest := p.c, uint64(0)
	p.diskViews, p.diskCapacity = p.diskViews[:0], 0
	for i, s := range c.Owners.disks {
		if c.now > s.limitedUntil {
			s.diskLimit = s.Size
		}
		v := place.Segment{
			Owner: uint64(s.number), Size: s.diskShare(), Unpinned: s.diskShare(), Lead: s.lead,
			Oldest: c.evictor.oldest(s), Closed: !f.admits(s, n), Slow: c.copier.stalled(s),
			Busy: s.load().full(), Swamped: s.load().queued > maxQueuedBytes,
			// By address, because each tier has its own Owner.
			Remote: n.source == nil || string(s.owner.address) != string(n.source.address),
		}
		v.Free = s.diskLimit - min(s.diskUsed, s.diskLimit)
		if !f.roomFirst && !c.policy.NoEviction && s.lists[unpinned].len > 0 {
			v.Free = v.Size
		}
		if s.open() && !v.Slow {
			p.diskCapacity += v.Size
		}
		v.Largest, s.view, largest = v.Free, i, max(largest, v.Size)
		p.diskViews = append(p.diskViews, v)
	}
	r := place.Request{Bytes: c.diskBytes(o, n.stripe), Clock: p.diskClock}
	p.follow(o, &r, true)
	r.Batch = max(r.Batch, r.Bytes)
	i, _ := place.Choose(p.diskViews, largest, &r)
	if i < 0 {
		return nil
	}
	p.settle(o, c.Owners.disks[i], len(n.devices))
	return c.Owners.disks[i]
}

// diskShare returns the size by which a disk's share goes: the space that hard pins leave.
func (s *segment) diskShare() uint64 { return s.diskLimit - min(s.pinned, s.diskLimit) }

// shortage says how many bytes must be evicted from which segment to make room for a replica.
type shortage struct {
	segment *segment
	bytes   uint64
	hole    uint64 // unless 0, the freed ranges must have this size, because the free space is fragmented
	spare   bool   // no object may lose its last replica
}

// place reserves the replicas of a new object, in the largest stripes that fit. need is the bytes of all replicas. If fewer is set, a
// stripe gets only those replicas that fit without an eviction, and at least one.
func (p *placer) place(id ref, need uint64, fewer bool) (short shortage, placed bool) {
	o := p.c.objects.At(id)
	for stripe := range place.Stripes(o.size, protocol.MaxStripe, protocol.MaxStripes) {
		o.stripe = uint32(stripe)
		short, placed = p.placeStripes(id, o, fewer)
		if placed {
			return short, true
		}
		for rid := range p.c.replicasOf(o) {
			p.c.release(rid)
		}
		var free uint64
		for i, s := range p.segments {
			if !p.views[i].Closed {
				free += s.space.FreeBytes()
			}
		}
		if short.segment != nil && free < need { // smaller stripes would not fit either
			short.bytes = min(max(stripe, need-free), protocol.MaxStripe)
			return short, false
		}
	}
	if short.segment != nil && short.segment.available >= uint64(o.stripe) {
		short.hole = uint64(o.stripe)
	}
	return short, false
}

func (p *placer) placeStripes(id ref, o *object, fewer bool) (shortage, bool) {
	r := &p.request
	for stripe := o.shape().Stripes() - 1; stripe >= 0; stripe-- {
		r.Bytes, r.Taken = o.shape().Length(uint32(stripe)), r.Taken[:0]
		for len(r.Taken) < min(int(o.wanted), max(p.owners, 1)) {
			r.FreeOnly, r.Now = fewer && len(r.Taken) > 0, math.MaxInt64
			s, fits := p.choose(o, r)
			if len(r.Taken) > 0 && (s == nil || s.owner.slow || slices.Contains(r.Avoid, s.view)) {
				break // the copier adds the missing replica later
			}
			if !fits {
				return shortage{segment: s, bytes: min(r.Bytes+uint64(stripe)*uint64(o.stripe), protocol.MaxStripe)}, false
			}
			p.allocate(id, uint32(stripe), s, reserved, false)
			r.Taken = append(r.Taken, s.view)
		}
	}
	return shortage{}, true
}

// allocate adds a replica in a segment that has room for it.
func (p *placer) allocate(id ref, stripe uint32, s *segment, state replicaState, extra bool) (ref, *replica) {
	rid, r := p.c.newReplica(id, stripe)
	o := p.c.objects.At(id)
	r.segment, r.extra = s.number, extra
	if !s.Disk {
		r.unit = uint32(s.space.Allocate(o.shape().Length(stripe)) / space.Align)
		if !extra { // it must not change where prompts go
			s.lead.Add(&p.clock, o.shape().Length(stripe), s.Size, p.capacity)
		}
	} else {
		s.lead.Add(&p.diskClock, p.c.diskBytes(o, stripe), s.diskShare(), p.diskCapacity)
	}
	p.c.setState(rid, state)
	return rid, r
}
