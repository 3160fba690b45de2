package catalog

import (
	"cmp"
	"math"
	"slices"

	"github.com/serry-project/serry/store/internal/place"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/space"
)

// placer keeps a view of the memory segments for package place, and allocates replicas in the segments that place chooses.
type placer struct {
	c        *Catalog
	segments []*segment
	views    []place.Segment // parallel to segments
	byName   map[string][]int
	largest  uint64
	owners   int    // the number of owners that accept objects
	others   uint64 // the memory of all those owners except the largest

	capacity, available, unpinned uint64 // sums over the segments that accept objects

	request place.Request
	draws   uint64
}

// rebuild recomputes all views and sums. Call it when a segment is added, removed, opened or closed.
func (p *placer) rebuild() {
	p.segments, p.views, p.byName, p.largest = nil, nil, map[string][]int{}, 0
	p.capacity, p.available, p.unpinned = 0, 0, 0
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
	available, unpinned := s.space.FreeBytes()+s.freeing, v.Size-s.pinned
	if !v.Closed {
		p.available, p.unpinned = p.available+available-s.available, p.unpinned+unpinned-v.Unpinned
	}
	v.NeededUntil = int64(s.neededUntil)
	s.available, v.Largest, v.Unpinned, v.Slow = available, s.space.Largest(), unpinned, s.owner.slow
}

// totals returns the bytes of all memory, of what is free or being freed, and of what is not hard-pinned.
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
		r.Preferred = append(r.Preferred, p.byName[cl.name]...)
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

// choose returns the segment for a replica, or nil. If fits is false, that segment can evict something, or is already freeing space.
func (p *placer) choose(r *place.Request) (s *segment, fits bool) {
	p.draws++
	r.Draw = p.draws * 0xd1342543de82ef95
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
	return p.segments[i], fits
}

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
			s, fits := p.choose(r)
			if len(r.Taken) > 0 && (s == nil || s.owner.slow || slices.Contains(r.Avoid, s.view)) {
				break // the copier adds the missing replica later
			}
			if !fits {
				return shortage{segment: s, bytes: min(r.Bytes+uint64(stripe)*uint64(o.stripe), protocol.MaxStripe)}, false
			}
			p.allocate(id, uint32(stripe), s, reserved)
			r.Taken = append(r.Taken, s.view)
		}
	}
	return shortage{}, true
}

// allocate adds a replica in a segment that has room for it.
func (p *placer) allocate(id ref, stripe uint32, s *segment, state replicaState) (ref, *replica) {
	rid, r := p.c.newReplica(id, stripe)
	r.segment = s.number
	if !s.Disk {
		r.unit = uint32(s.space.Allocate(p.c.objects.At(id).shape().Length(stripe)) / space.Align)
	}
	p.c.setState(rid, state)
	return rid, r
}
