package catalog

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/place"
	"github.com/serry-project/serry/store/internal/protocol"
)

// drainStep is how many replicas one step of a drain visits.
const drainStep = maxBatchedFetches + 256

// Drain empties segments: hard pins first, then soft pins, then the rest, each from the most recently used. So a drain that is cut
// short has saved what matters most.
//
// It first uses only free space, and waits for more, because the replacement of an owner often joins a moment after that one began to
// leave. After that it evicts the least recently used objects, whether they are in the targets or in its own segments.
type Drain struct {
	Moved   int // replicas that have left the segments
	Evicted int // objects that the pool has lost to make room

	c            *Catalog
	segments     []*segment
	options      DrainOptions
	evictFrom    time.Duration
	evictedBytes uint64
	stuck        int    // the number of replicas that were skipped, because no segment could take them
	starved      bool   // the last step stopped at a replica that waits for free space
	marks        []Mark // one after each Drained command; nil until the segments are empty

	only   []int // the memory segments of options.Targets, as indices into placer.views
	window []ref // the replicas that the current step visits
}

// DrainOptions modify a drain.
type DrainOptions struct {
	Targets   []string      // unless it is empty, only the clients with these names take objects
	SpaceWait time.Duration // how long to wait for free space before evicting
	Leaving   bool          // the owner is leaving, so wait even if no segment could take the objects yet
	DiskOnly  bool          // empty only the memory, and only onto disks
	PinsOnly  bool          // move only the hard-pinned objects
}

// NewDrain closes the segments with the given names or IDs to new objects, and begins to drain them. Unless Step succeeds, the caller must
// call Cancel.
func (c *Catalog) NewDrain(names []string, options DrainOptions) (*Drain, error) {
	d := &Drain{c: c, options: options, evictFrom: c.now + options.SpaceWait}
	for _, name := range names {
		found := false
		for _, s := range c.Owners.mounted {
			if s.Name != name && s.ID.String() != name {
				continue
			}
			found = true
			if !(s.Disk && options.DiskOnly) && !slices.Contains(d.segments, s) {
				d.segments = append(d.segments, s)
			}
		}
		if !found {
			return nil, fmt.Errorf("%w: %.300q", protocol.ErrNoSegment, name)
		}
		for _, s := range c.Owners.Away() {
			if s.Disk && s.Name == name {
				return nil, fmt.Errorf("%w: the disk %s of %.300q is away, so its objects cannot be moved; bring it back or forget it, or "+
					"name the other segments by their IDs", protocol.ErrNoSegment, s.ID, name)
			}
		}
	}
	d.close(1)
	if err := d.findTargets(); err != nil {
		d.Cancel()
		return nil, err
	}
	d.rewind()
	return d, nil
}

func (d *Drain) close(n int) {
	for _, s := range d.segments {
		s.draining += n
	}
	d.c.placer.rebuild()
}

// Cancel opens the segments again, unless their owners have been told that they are drained.
func (d *Drain) Cancel() {
	if d.marks == nil {
		d.close(-1)
	}
}

func (d *Drain) findTargets() error {
	d.only = d.only[:0]
	for _, name := range d.options.Targets {
		memory := d.c.placer.byName[name]
		if len(memory) == 0 && !slices.ContainsFunc(d.c.Owners.disks, func(s *segment) bool { return s.Name == name && s.open() }) {
			return fmt.Errorf("%w: no client named %.300q has memory or a disk that takes objects", protocol.ErrNoSegment, name)
		}
		d.only = append(d.only, memory...)
	}
	return nil
}

// rewind makes the next step start again from the most recently used replicas.
func (d *Drain) rewind() {
	d.stuck = 0
	for _, s := range d.segments {
		for i := range s.lists {
			s.lists[i].cursor = 0
		}
	}
}

// Step starts some copies, and drops what has been copied. It succeeds only when the owners have confirmed that the segments are
// drained, so that those stay empty and closed under a later master.
func (d *Drain) Step() (done bool, err error) {
	if d.marks != nil {
		return d.confirmed()
	}
	if err := d.findTargets(); err != nil {
		return true, err
	}
	for _, s := range d.segments {
		if d.c.Owners.find(s.number) != s {
			return true, d.departed(s)
		}
	}
	d.visit()
	left, changing := 0, false
	for _, s := range d.segments {
		for _, pin := range d.pins() {
			left += s.lists[pin].len
		}
		filling := s.incoming+len(s.fetches) > 0 && !d.options.PinsOnly // a closing client waits for no writer
		changing = changing || filling || s.state != ready
	}
	switch {
	case left == 0 && !changing:
		d.finish()
		return d.confirmed()
	case left > 0 && d.stuck >= left:
		return true, d.noSpace()
	case len(d.window) == 0:
		d.rewind()
	}
	return false, nil
}

func (d *Drain) finish() {
	x := &d.c.Owners
	d.marks = make([]Mark, 0, len(d.segments))
	for _, s := range d.segments {
		x.send(s.owner, x.message(protocol.Drained, s))
		d.marks = append(d.marks, Mark{s.owner, x.mark(s.owner), true})
	}
}

func (d *Drain) confirmed() (done bool, err error) {
	for i, m := range d.marks {
		switch reached, final := m.Reached(); {
		case !final:
			return false, nil
		case !reached:
			return true, d.departed(d.segments[i])
		}
	}
	return true, nil
}

func (d *Drain) departed(s *segment) error {
	return fmt.Errorf("%w: %q left the pool during the drain, so some objects may not have been moved; drain it again if it returns",
		protocol.ErrNoSegment, s.Name)
}

func (d *Drain) noSpace() error {
	return fmt.Errorf("%w: %s; add another owner with memory or a disk", protocol.ErrNoSpace, d.summary())
}

// Unfinished returns the error of a drain whose time has run out.
func (d *Drain) Unfinished() error {
	switch {
	case d.starved:
		return d.noSpace()
	case d.marks != nil:
		return &protocol.RemoteError{Status: protocol.Unavailable, Text: "the segments are empty, but their owner has not confirmed the drain in time; drain them again"}
	}
	return &protocol.RemoteError{Status: protocol.Unavailable, Text: "the drain has run out of time: " + d.summary() + "; give it longer"}
}

// summary describes what remains in the segments, and what was moved and evicted.
func (d *Drain) summary() string {
	var memory, disks, pinned int
	for _, s := range d.segments {
		pinned += s.lists[hardPinned].len
		if s.Disk {
			disks += s.copies()
		} else {
			memory += s.copies()
		}
	}
	return fmt.Sprintf("%d stripes stay in memory and %d on disks, of which %d are hard-pinned; %d were moved, and %s were evicted",
		memory, disks, pinned, d.Moved, d.Evictions())
}

// Evictions describes the number and size of the objects that the drain has evicted.
func (d *Drain) Evictions() string {
	return fmt.Sprintf("%d objects (%s)", d.Evicted, bytesize.Text(int64(d.evictedBytes)))
}

// pins returns the lists that the drain empties, in order.
func (d *Drain) pins() []int {
	if d.options.PinsOnly {
		return []int{hardPinned}
	}
	return []int{hardPinned, softPinned, unpinned}
}

// fillWindow fills d.window with the next replicas after the lists' cursors. It merges the lists of all segments by pin and last use.
func (d *Drain) fillWindow() {
	c, next := d.c, make([]ref, len(d.segments))
	d.window = d.window[:0]
	for _, pin := range d.pins() {
		for i, s := range d.segments {
			next[i] = c.after(&s.lists[pin], bySegment, s.lists[pin].cursor)
		}
		for len(d.window) < drainStep {
			newest := -1
			for i, rid := range next {
				if rid != 0 && (newest < 0 || c.usedAt(rid) > c.usedAt(next[newest])) {
					newest = i
				}
			}
			if newest < 0 {
				break
			}
			d.window = append(d.window, next[newest])
			next[newest] = c.replicas.At(next[newest]).links[bySegment].next
		}
	}
}

// visit vacates the replicas of the next window. It stops at one that waits for free space, so that less important ones do not take that
// space.
func (d *Drain) visit() {
	c := d.c
	d.fillWindow()
	d.starved = false
	for _, rid := range d.window {
		r := c.replicas.At(rid)
		if r.state != live { // it was evicted meanwhile
			continue
		}
		s, o, before := c.segmentOf(r), c.objects.At(r.object), c.counts
		l := &s.lists[o.list()]
		result := d.vacate(rid)
		if lost := before.objects - c.counts.objects; lost > 0 {
			d.Evicted, d.evictedBytes = d.Evicted+int(lost), d.evictedBytes+uint64(before.bytes-c.counts.bytes)
			s.drainEvictions += lost
			c.counters.DrainEvictions += uint64(lost)
		}
		switch {
		case d.starved:
			return
		case result == impossible && r.state == live && rid == c.after(l, bySegment, l.cursor):
			l.cursor = rid
			d.stuck++
		}
	}
}

// vacate takes the next step towards dropping a replica. It returns impossible if that needs more space than the pool has.
func (d *Drain) vacate(rid ref) outcome {
	c, r := d.c, d.c.replicas.At(rid)
	id, o := r.object, c.objects.At(r.object)
	n := c.census(o, r.index)
	result := started
	if d.savePin(r, &n) {
		return blocked
	}
	switch {
	case !d.options.DiskOnly:
		result = d.replace(rid, &n)
	case !n.onDisk:
		result = max(c.copier.offloadStripes(id), blocked)
	}
	if result == started && r.state == live {
		c.drop(rid)
		c.update(id)
		if o.state == complete { // it may have lost its copy on a disk
			c.copier.wantOffload(id, o)
		}
		d.Moved++
	}
	return result
}

// savePin copies a hard pin of a leaving owner to that owner's own disk, and reports whether to wait for that.
// If all owners stop in turn, the pins would otherwise gather at the last one, which has no room for them.
func (d *Drain) savePin(r *replica, n *census) bool {
	c := d.c
	s, o := c.segmentOf(r), c.objects.At(r.object)
	unsaved := o.pin == info.HardPin && !n.onDisk && !n.toDisk
	lastChance := d.options.DiskOnly || d.options.Leaving && n.live == 0
	if s.Disk || !unsaved || !lastChance {
		return false
	}
	own := c.placer.chooseDisk(o, n, diskFilter{names: []string{s.Name}, roomFirst: true})
	return c.copier.toDisk(r.object, n, own) < stalled
}

// replace starts the copy that takes the place of a replica. It returns started if none is needed any more.
func (d *Drain) replace(rid ref, n *census) outcome {
	c, r := d.c, d.c.replicas.At(rid)
	s, id, o := c.segmentOf(r), r.object, c.objects.At(r.object)
	survives, lacking, arriving := n.live > 0 || n.onDisk, n.live < int(o.wanted), len(n.taken) > n.live
	sameTier, otherTier := d.toMemory, d.toDisk
	if s.Disk {
		lacking, arriving = !n.onDisk || s.Device && len(n.devices) < int(o.onDevices), n.toDisk
		sameTier, otherTier = otherTier, sameTier
	}
	switch {
	case arriving, !survives && (n.toDisk || len(n.taken) > 0):
		return blocked
	case !lacking, survives && d.options.PinsOnly:
		return started
	}
	same, other := sameTier(id, n, false), noTarget
	if same != copying && !survives {
		other = otherTier(id, n, false)
	}
	switch {
	case same == copying || other == copying:
		return blocked
	case survives && (o.pin != info.HardPin || s.Disk || same == noTarget): // do not evict another object just for an extra copy
		return started
	case c.now < d.evictFrom && (d.options.Leaving || same != noTarget || other != noTarget):
		d.starved = true
		return blocked
	}
	same = sameTier(id, n, true)
	if same != copying && !survives {
		other = otherTier(id, n, true)
	}
	switch {
	case same == copying || other == copying:
		return blocked
	case survives:
		return started
	case same != onlyNewer && other != onlyNewer:
		return impossible
	}
	if !c.evictor.evictWhole(id) {
		return blocked
	}
	return started
}

// attempt is the result of looking for room in one tier.
type attempt uint8

const (
	copying   attempt = iota // the copy is running, or will start once other copies or an eviction have ended
	noTarget                 // no segment could hold the stripe
	noRoom                   // no space is free, or none can be freed
	onlyNewer                // room could be made only by evicting objects that should outlast this one
)

func attemptOf(result outcome) attempt {
	if result == impossible {
		return noRoom
	}
	return copying
}

// toMemory copies a stripe to the memory of a target.
func (d *Drain) toMemory(id ref, n *census, evict bool) attempt {
	c, o := d.c, d.c.objects.At(id)
	if len(d.options.Targets) > 0 && len(d.only) == 0 {
		return noTarget
	}
	request := place.Request{Bytes: o.shape().Length(n.stripe), Taken: n.taken, Only: d.only}
	s, fits := c.placer.choose(o, &request)
	crowds := !evict && d.crowds(o, request.Bytes)
	switch {
	case !fits && !crowds && c.yieldExtras(&request, request.Bytes, true) != noYield:
		return copying
	case s == nil:
		return noTarget
	case crowds, !evict && !fits:
		return noRoom
	case !fits && s.freeing < request.Bytes && c.evictor.outlasts(s, o):
		return onlyNewer
	case !n.readable:
		return copying
	}
	return attemptOf(c.copier.copyTo(id, n.stripe, shortage{segment: s, bytes: request.Bytes}, fits))
}

// crowds reports whether a copy would take the memory that eviction keeps free for puts, so that the next ones would evict for it.
func (d *Drain) crowds(o *object, bytes uint64) bool {
	p := &d.c.policy
	capacity, available, _ := d.c.placer.totals()
	return o.pin != info.HardPin && !p.NoEviction && float64(capacity-available+bytes) > (p.HighWatermark-p.EvictionRatio)*float64(capacity)
}

// toDisk copies a stripe to the disk of a target. It prefers a block device if the object lacks device replicas.
func (d *Drain) toDisk(id ref, n *census, evict bool) attempt {
	c, o := d.c, d.c.objects.At(id)
	bytes := c.diskBytes(o, n.stripe)
	filter := diskFilter{newDevice: len(n.devices) < int(o.onDevices), names: d.options.Targets, roomFirst: true}
	s := c.placer.chooseDisk(o, n, filter)
	if s == nil && !n.onDisk {
		filter.newDevice = false
		s = c.placer.chooseDisk(o, n, filter)
	}
	switch {
	case s == nil:
		return noTarget
	case s.diskUsed+bytes <= s.diskLimit:
	case !evict:
		return noRoom
	case c.evictor.outlasts(s, o):
		return onlyNewer
	}
	return attemptOf(c.copier.toDisk(id, n, s))
}

// outlasts reports whether everything that segment s could evict should be kept longer than o, so that o should be evicted instead.
// Nothing outlasts a leased object.
func (e *evictor) outlasts(s *segment, o *object) bool {
	oldest, evictable := e.oldest(s), !e.c.policy.NoEviction && !o.beingRead()
	return evictable && oldest != math.MaxInt64 && oldest > e.rank(o)
}
